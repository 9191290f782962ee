"""The rules under which Atari scores are measured: their description, and their change for an evaluation."""

from typing import Any

from galampi.job.environment_settings import ATARI_FIELDS, EnvironmentSettings
from galampi.job.parsing import parse_job
from galampi.job.settings import Job

_SETTING_NAMES = {"frameskip": "frame_skip", "max_num_frames_per_episode": "max_episode_frames"}
"""Settings by the names of ale-py's arguments, where these differ."""


def for_evaluation(job: Job, kwargs: dict[str, Any], source: str) -> Job:
    """Return the job with other arguments of its environment. For an Atari game they may name its settings too."""
    if not job.environment.is_atari:
        return job.with_environment_kwargs(kwargs)
    named = {_SETTING_NAMES.get(key, key): value for key, value in kwargs.items()}
    given = {key: named.pop(key) for key in ATARI_FIELDS if key in named}
    checked = parse_job("", "", {"environment": given}, source).environment
    keys = [*given, *(EnvironmentSettings.presets["machado"] if "preset" in given else ())]
    return job.with_environment(**{key: getattr(checked, key) for key in keys}).with_environment_kwargs(named)


def describe_score(environment: EnvironmentSettings) -> str:
    """Return a description of the returns, with the protocol of an Atari game."""
    if not environment.is_atari:
        return "sum of rewards as the wrappers give them" if environment.wrappers else "sum of unscaled rewards"
    score = "score of full games as their wrappers make it" if environment.wrappers else "raw score of full games"
    sticky = environment.repeat_action_probability
    actions = f"{100 * sticky:g}% sticky actions" if sticky else "no sticky actions"
    start = "no-op starts" if environment.max_noops > 1 else "no no-ops"
    return f"{score}, {actions}, frame skip {environment.frame_skip}, {start}"
