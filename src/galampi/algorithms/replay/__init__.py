"""The replay learner, a variant of TD3. It is off-policy: it keeps every transition and learns from it many times."""
