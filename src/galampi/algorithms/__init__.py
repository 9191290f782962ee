"""The learners, one in each folder. `PRESETS` in `job/learner_settings.py` lists them, and `build` creates one.

The `__init__.py` of a folder names the class of its settings as `SETTINGS`, and imports no torch.
"""
