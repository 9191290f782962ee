"""A learner of the user, `learner.preset = "module:Name"`. `base.py` has the class that users subclass."""

from galampi.learners.own.settings import OwnSettings

SETTINGS = OwnSettings
