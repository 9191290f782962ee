"""The parts that commands share: the parser, options for the settings of a job, and types of arguments."""

import argparse
from collections.abc import Sequence
from functools import cache, partial
from operator import attrgetter
from pathlib import Path
from typing import Any, NoReturn, get_args, get_origin

from galampi.errors import UserError, shorten
from galampi.job import (
    EnvironmentSettings,
    Job,
    resolve_presets,
    setting_fields,
    setting_to_toml,
)
from galampi.job.mistakes import literals
from galampi.job.settings import ATARI_FIELDS, Reference
from galampi.runtime.paths import absolute_path, resolve_folder

JOB_HELP = "job file, or the name of a job that `galampi jobs` lists [default settings]"
_IMAGES = "ppo for large images"
_COMMON = (
    *("environment.id", "environment.kwargs", "environment.num_envs", "total_env_steps", "max_time_s", "seed"),
    *("learner.learning_rate", "learner.gamma", "network.hidden_sizes", "network.recurrent", "gossip.method"),
    "evaluation.every_env_steps",
)
_METAVARS: dict[Any, str] = {bool: "true|false", int: "N", float: "X", str: "TEXT", dict: "TABLE", tuple: "LIST"}


class Parser(argparse.ArgumentParser):
    """Parser that raises its errors, so that rank 0 alone prints them."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(allow_abbrev=False, **settings)
        self.register("type", Path, _path)
        self.register("type", int, _integer)

    @property
    def actions(self) -> list[argparse.Action]:
        """All arguments, in the order in which they were added."""
        return self._actions

    def accept_other_spellings(self) -> None:
        """Take dashes for underscores in the names of options, and the reverse."""
        for option, action in list(self._option_string_actions.items()):
            for spelling in (option.replace("_", "-"), f"--{option[2:].replace('-', '_')}"):
                self._option_string_actions.setdefault(spelling, action)

    def error(self, message: str) -> NoReturn:
        """Raise the error that argparse would print."""
        raise UserError(f"{self.prog.removeprefix('galampi ')}: {message}")


def add_settings(parser: Parser) -> None:
    """Add an option for every setting of a job: the common ones first, then the others by section."""
    about = "Settings replace those of the job file. Defaults are in brackets; docs/reference/settings.md has limits."
    groups = {"common": parser.add_argument_group("common settings", about)}
    fields, defaults = dict(setting_fields()), describe_defaults()
    for key in dict.fromkeys([*_COMMON, *fields]):
        section, _, name = key.rpartition(".")
        title = "common" if key in _COMMON else f"[{section}]" if section else "the whole job"
        if section == "environment" and name in ATARI_FIELDS:
            title += ", for Atari games only"
        if title not in groups:
            groups[title] = parser.add_argument_group(f"settings of {title}")
        field = fields[key]
        references = ["module:Name"] * (Reference in get_args(field.annotation))
        choices = "|".join([*(str(each).lower() for each in literals(field.annotation) if each != ""), *references])
        metavar = _METAVARS.get(get_origin(field.annotation) or field.annotation, choices)
        text = str(field.description).removesuffix(".").removesuffix(" (Atari)")
        text += f" [{defaults[key]}]" if defaults[key] else ""
        groups[title].add_argument(f"--{key}", metavar=metavar, help=text.replace("%", "%%"))


@cache
def describe_defaults() -> dict[str, str]:
    """Return the default of each setting as text; of each preset, if they differ."""
    plain, presets, texts = Job(), _jobs_by_preset(), {}
    for key, _ in setting_fields():
        section, _, name = key.rpartition(".")
        jobs = presets.get(section, {}) if name != "preset" else {}
        values = {preset: setting_to_toml(key, attrgetter(key)(job)) for preset, job in jobs.items()}
        for variant in (_IMAGES, "ppo-soap", "ppo-1.0"):
            if values.get(variant) == values.get("ppo"):
                values.pop(variant, None)
        by_preset = ", ".join(f"{preset}: {value}" for preset, value in values.items())
        texts[key] = (
            by_preset
            if len(set(values.values())) > 1
            else values.get("ppo", setting_to_toml(key, attrgetter(key)(plain)))
        )
    return texts


def _jobs_by_preset() -> dict[str, dict[str, Job]]:
    """Return the default job of each preset, by the section that has the preset."""

    def resolve(preset: str, *, has_large_images: bool = False) -> Job:
        job = Job.model_validate({"learner": {"preset": preset}})
        return resolve_presets(job, has_large_images=has_large_images, num_simulators=job.environment.num_envs)

    return {
        "environment": {"mnih": Job(), "machado": Job(environment=EnvironmentSettings(preset="machado"))},
        "learner": {
            **{preset: resolve(preset) for preset in ("ppo", "ppo-soap", "ppo-1.0")},
            _IMAGES: resolve("ppo", has_large_images=True),
            "a2c": resolve("a2c"),
        },
    }


def settings_given(arguments: argparse.Namespace) -> dict[str, str]:
    """Return the settings given on the command line; a relative folder is relative to the working folder."""
    given = {key: value for key, _ in setting_fields() if (value := getattr(arguments, key)) is not None}
    return {
        key: resolve_folder(value) if value and key.endswith(("_folder", "transitions_from")) else value
        for key, value in given.items()
    }


def non_empty(text: str) -> str:
    """Return a text that is not empty: an empty one comes from a shell variable that is not set."""
    if not text:
        raise argparse.ArgumentTypeError("is empty")
    return text


def rank(text: str) -> int | None:
    """Return a rank, or None for the mean of all ranks."""
    return None if text == "mean" else _integer(text, 0, "a rank or 'mean'")


def checkpoint(text: str) -> int | str:
    """Return the update of a kept checkpoint, or `best`."""
    return text if text == "best" else _integer(text, 1, "a whole number of at least 1, or 'best'")


def _path(text: str) -> Path:
    """Return an absolute path, because the code of an environment may change the working folder."""
    if not text:
        raise argparse.ArgumentTypeError("is empty; must be a path")
    return absolute_path(text)


def _integer(text: str, minimum: int | None = None, allowed: str = "") -> int:
    """Return a whole number, which may be written as 1e3."""
    try:
        value = int(text) if text.isdecimal() else float(text)
    except ValueError:
        value = 0.5
    if value != value // 1 or (minimum is not None and value < minimum):
        allowed = allowed or "a whole number" + (f" of at least {minimum}" if minimum is not None else "")
        raise argparse.ArgumentTypeError(f"is {shorten(repr(text))}; must be {allowed}")
    return int(value)


positive, whole = partial(_integer, minimum=1), partial(_integer, minimum=0)
"""Types of arguments: whole numbers of at least 1, and of at least 0."""


def find_runs(folders: Sequence[Path], consequence: str) -> tuple[list[Path], list[Path]]:
    """Return the runs in run and sweep folders as two lists: begun, and not begun.

    If some runs have not begun, print their number and the `consequence`.
    """
    from galampi.launch.sweep_folder import run_folders, runs_among
    from galampi.results.run_folder import has_begun

    begun: list[Path] = []
    to_come: list[Path] = []
    for folder in runs_among(folders):
        runs = run_folders(folder)
        there = [run for run in runs if run == folder or has_begun(run)]
        if runs and not there:
            raise UserError(f"{folder}: none of its {len(runs)} runs has begun")
        begun += there
        to_come += [run for run in runs if run not in there]
    if not begun:
        raise UserError(f"{folders[0]}: no run here")
    if to_come:
        print(f"{len(to_come)} of {len(begun) + len(to_come)} runs have not begun{consequence}", flush=True)
    return begun, to_come
