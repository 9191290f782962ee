"""The order and the defaults in which the help and the manual present the settings of a job."""

import re
from collections import defaultdict
from collections.abc import Mapping
from functools import cache
from operator import attrgetter
from typing import get_args

from pydantic.fields import FieldInfo

from galampi.job import EnvironmentSettings, Job, resolve_presets, setting_fields, setting_to_toml
from galampi.job.replay import ON_POLICY_ONLY, REPLAY_ONLY
from galampi.job.settings import ATARI_FIELDS, LearnerSettings

EVERYDAY = "everyday settings"
_EVERYDAY_KEYS = (
    "environment.id",
    "environment.kwargs",
    "environment.max_episode_steps",
    "environment.num_envs",
    "environment.template_folder",
    "environment.controller",
    "total_env_steps",
    "max_time_s",
    "seed",
    "learner.preset",
    "learner.gamma",
    "evaluation.every_env_steps",
)
_KEYS_FOR_EARLIER_RELEASES = (
    "learner.min_value_lambda",
    "learner.warm_up_messages",
    "learner.centralize_gradients",
    "learner.variance_epsilon",
    "learner.normalize_small_images",
    "learner.amplify_faint_images",
    "learner.initial_bias_std",
    "learner.min_advantage_std",
    "learner.cut_last_rollout",
)
"""Settings that let a stored run continue as its release trained it. A new job has no reason to change them."""
_PROBLEMS = {
    "continuous actions": {"is_continuous": True, "has_large_images": False},
    "discrete actions": {"is_continuous": False, "has_large_images": False},
    "large images": {"is_continuous": False, "has_large_images": True},
}
"""Kinds of problems that have defaults of their own. The others are described as exceptions to the first."""


def group_settings() -> dict[str, list[str]]:
    """Return the keys of all settings by the title of their group, from everyday ones to those that few jobs need."""
    learner, environment = "learner.{}".format, "environment.{}".format
    special = {
        "only for the replay learner": [*map(learner, REPLAY_ONLY)],
        "only for PPO and A2C": [*map(learner, ON_POLICY_ONLY)],
        "only for Atari games": [*map(environment, ATARI_FIELDS), "learner.end_return_on_life_loss"],
        "only for runs of earlier releases": [*_KEYS_FOR_EARLIER_RELEASES],
    }
    # A key of several groups belongs to the last.
    scopes = {key: scope for scope, keys in special.items() for key in keys}
    groups: dict[str, list[str]] = defaultdict(list)
    for key in (key for key, _ in setting_fields() if key not in _EVERYDAY_KEYS):
        section = key.rpartition(".")[0]
        groups[scopes.get(key, f"in [{section}]" if section else "of the whole job")].append(key)
    order = [*(scope for scope in groups if scope not in special), *special]
    return {EVERYDAY: [*_EVERYDAY_KEYS]} | {f"settings {scope}": groups[scope] for scope in order}


def describe_meaning(field: FieldInfo) -> str:
    """Return the description of a setting in one line, without the mark that the title of its group replaces."""
    return re.sub(r" \((Atari|replay)\)\.$", ".", " ".join(str(field.description).split()))


@cache
def describe_defaults() -> dict[str, str]:
    """Return the default of each setting as text; by preset and by kind of problem, where these differ."""
    plain, by_section, texts = {"": {"": Job()}}, _default_jobs(), {}
    for key, _ in setting_fields():
        section, _, name = key.rpartition(".")
        presets = plain if name == "preset" else by_section.get(section, plain)
        if section == "learner" and name in ON_POLICY_ONLY:
            presets = {preset: jobs for preset, jobs in presets.items() if preset != "replay"}
        by_text = _names_by_value({preset: _describe_default(key, jobs) for preset, jobs in presets.items()})
        usual = max(by_text, key=lambda text: len(by_text[text]))
        if len(by_text) > 1 and len(by_text[usual]) > 2:
            del by_text[usual]
            by_text[usual] = ["otherwise"]
        named = "; ".join(f"{', '.join(names)}: {text}" for text, names in by_text.items())
        texts[key] = named if len(by_text) > 1 else usual
    return texts


def _describe_default(key: str, jobs: Mapping[str, Job]) -> str:
    """Return a setting's value in the first job, and in brackets the problems whose jobs have another."""
    values = {problem: setting_to_toml(key, attrgetter(key)(job)) for problem, job in jobs.items()}
    (usual, _), *others = _names_by_value(values).items()
    exceptions = ", ".join(f"{value} for {' or '.join(problems)}" for value, problems in others)
    return f"{usual} ({exceptions})" if others else usual


def _names_by_value(values: Mapping[str, str]) -> dict[str, list[str]]:
    return {value: [name for name in values if values[name] == value] for value in values.values()}


def _default_jobs() -> dict[str, dict[str, dict[str, Job]]]:
    """Return the default job by the section that has presets, by preset, and by kind of problem."""

    def presets(section: type[EnvironmentSettings | LearnerSettings]) -> list[str]:
        return [name for name in get_args(section.model_fields["preset"].annotation) if name != "auto"]

    def by_problem(job: Job) -> dict[str, Job]:
        num_simulators = job.environment.num_envs
        return {name: resolve_presets(job, num_simulators=num_simulators, **kind) for name, kind in _PROBLEMS.items()}

    return {
        "environment": {
            name: {"": Job.model_validate({"environment": {"preset": name}})} for name in presets(EnvironmentSettings)
        },
        "learner": {
            name: by_problem(Job.model_validate({"learner": {"preset": name}})) for name in presets(LearnerSettings)
        },
    }
