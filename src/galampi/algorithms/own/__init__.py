"""A learner of the user, `learner.preset = "module:Name"`. `base.py` has the class that users subclass."""
