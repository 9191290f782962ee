"""The replay learner, which keeps every transition and learns from it many times."""

from galampi.algorithms.replay.settings import ReplaySettings

SETTINGS = ReplaySettings
