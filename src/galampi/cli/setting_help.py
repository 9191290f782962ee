"""The order and the defaults in which the help and the manual present the settings of a job."""

import re
from collections import defaultdict
from collections.abc import Mapping
from functools import cache
from operator import attrgetter
from typing import get_args

from galampi.job import EnvironmentSettings, Job, resolve_presets, setting_fields, setting_to_toml
from galampi.job.learner_settings import PRESETS, LearnerSettings, settings_class
from galampi.job.settings import ATARI_FIELDS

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
    "evaluation.every_env_steps",
)
_PROBLEMS = {
    "continuous actions": {"is_continuous": True, "has_large_images": False},
    "discrete actions": {"is_continuous": False, "has_large_images": False},
    "large images": {"is_continuous": False, "has_large_images": True},
}
"""Kinds of problems that have defaults of their own. The others are described as exceptions to the first."""


def group_settings(learner: type[LearnerSettings]) -> dict[str, list[str]]:
    """Return the keys of a job with some learner by the title of their group, from everyday ones to rare ones."""
    keys = [key for key, _ in setting_fields(learner)]
    everyday = [*_EVERYDAY_KEYS, *(f"learner.{name}" for name in learner.everyday)]
    special = {
        "only for Atari games": [*(f"environment.{name}" for name in ATARI_FIELDS), "learner.end_return_on_life_loss"],
        "only for runs of earlier releases": [f"learner.{name}" for name in learner.outdated],
    }
    scopes = {key: scope for scope, keys in special.items() for key in keys}
    groups: dict[str, list[str]] = defaultdict(list)
    for key in (key for key in keys if key not in everyday):
        section = key.rpartition(".")[0]
        groups[scopes.get(key, f"in [{section}]" if section else "of the whole job")].append(key)
    order = [*(scope for scope in groups if scope not in special), *special]
    return {EVERYDAY: everyday} | {f"settings {scope}": groups[scope] for scope in order if groups[scope]}


def describe_meaning(key: str, learner: type[LearnerSettings]) -> str:
    """Return the description of a setting in one line. A field that only changes a default has that of its base."""
    bases = (each for each in learner.__mro__ if issubclass(each, LearnerSettings))
    fields = (dict(setting_fields(each)).get(key) for each in bases)
    text = next((field.description for field in fields if field and field.description), "")
    return re.sub(r" \(Atari\)\.$", ".", " ".join(text.split()))


@cache
def describe_defaults(learner: type[LearnerSettings]) -> dict[str, str]:
    """Return the default of each setting as text; by preset and by kind of problem, where these differ."""
    by_section, texts = _default_jobs(learner), {}
    for key, field in setting_fields(learner):
        section, _, name = key.rpartition(".")
        if name == "preset" or not by_section.get(section):
            texts[key] = (
                "" if field.is_required() else setting_to_toml(key, field.get_default(call_default_factory=True))
            )
            continue
        by_text = _names_by_value(
            {preset: _describe_default(key, jobs) for preset, jobs in by_section[section].items()}
        )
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


def _default_jobs(learner: type[LearnerSettings]) -> dict[str, dict[str, dict[str, Job]]]:
    """Return the default job by the section that has presets, by preset, and by kind of problem."""

    def by_problem(job: Job) -> dict[str, Job]:
        num_simulators = job.environment.num_envs
        return {name: resolve_presets(job, num_simulators=num_simulators, **kind) for name, kind in _PROBLEMS.items()}

    of_environment = get_args(EnvironmentSettings.model_fields["preset"].annotation)
    of_learner = [name for name in PRESETS if name != "auto" and settings_class({"preset": name}) is learner]
    return {
        "environment": {name: {"": Job.model_validate({"environment": {"preset": name}})} for name in of_environment},
        "learner": {name: by_problem(Job.model_validate({"learner": {"preset": name}})) for name in of_learner},
    }
