"""The learners, one in each folder. `PRESETS` in `job/learner_settings.py` lists them, and `build` creates one."""
