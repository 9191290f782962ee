"""The replay learner, which keeps every transition and learns from it many times."""

from galampi.learners.replay.settings import ReplaySettings

SETTINGS = ReplaySettings
