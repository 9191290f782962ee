"""The model learner, which fits a model of the plant and trains the policy by gradients through that model."""

from galampi.learners.model.settings import ModelSettings

SETTINGS = ModelSettings
