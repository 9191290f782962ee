"""The replay learner, which keeps every transition and learns from it many times."""
