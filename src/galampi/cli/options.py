"""The parts that commands share: the parser, the options and the help for settings, and types of arguments.

The tables of settings in the manual have the same order and defaults as the help.
"""

import argparse
import copy
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import cache, partial
from operator import attrgetter
from pathlib import Path
from typing import Any, NoReturn, get_args, get_origin

from pydantic.fields import FieldInfo

from galampi.errors import UserError, shorten
from galampi.job import EnvironmentSettings, Job, find_job, load_job, resolve_presets, setting_fields, setting_to_toml
from galampi.job.environment_settings import ATARI_FIELDS
from galampi.job.error_messages import literals
from galampi.job.learner_settings import PRESETS, LearnerSettings, settings_class
from galampi.job.section import Reference, member_types
from galampi.job.shipped_files import DEFAULT_JOB
from galampi.runtime.paths import absolute_path, resolve_folder

JOB_HELP = f"job file, or the name of a job that `galampi jobs` lists [{DEFAULT_JOB.stem}]"
_HELP_SETTINGS = "--help-settings"
_ABOUT_SETTINGS = (
    "A setting on the command line replaces that of the job file. Defaults are in brackets. The settings in [learner] "
    "are those of {}; with another JOB or --learner.preset, the help shows those of its learner."
)
_METAVARS: dict[Any, str] = {bool: "true|false", int: "N", float: "X", str: "TEXT", dict: "TABLE", tuple: "LIST"}
_EVERYDAY = "everyday settings"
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


class Parser(argparse.ArgumentParser):
    """Parser that raises its errors, so that rank 0 alone prints them."""

    takes_settings = False
    _words: Sequence[str] = ()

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

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse as argparse does. Any `--learner.NAME` or `--gossip.NAME` is an option: it may be the user's own."""
        self._words = list(args or ())
        for option in (word.partition("=")[0] for word in self._words if self.takes_settings):
            if re.fullmatch(r"--(learner|gossip)\.[\w-]+", option) and option not in self._option_string_actions:
                self.add_argument(option, help=argparse.SUPPRESS)
        return super().parse_known_args(args, namespace)

    def format_help(self) -> str:
        """Return the help, with the settings of the learner that the rest of the command line chooses."""
        if not self.takes_settings:
            return super().format_help()
        explains_all = any(word.replace("_", "-") == _HELP_SETTINGS for word in self._words)
        settings = _describe_settings(self._find_learner(), explains_all=explains_all)
        if explains_all:
            return settings.format_help()
        options = copy.copy(self)
        options.takes_settings, options.epilog, settings.epilog = False, None, self.epilog
        return f"{options.format_help()}\n{settings.format_help()}"

    def _find_learner(self) -> type[LearnerSettings]:
        """Return the settings of the learner of JOB or --learner.preset. Other mistakes do not prevent the help."""
        words = [word for word in self._words if not re.fullmatch("-h|--help([-_]settings)?", word)]
        try:
            arguments = vars(super().parse_known_args(words)[0])
        except UserError:
            arguments = {}
        preset = arguments.get("learner.preset")
        path = find_job(arguments["job"]) if arguments.get("job") else DEFAULT_JOB
        job = load_job(path if path.is_file() else None, {"learner.preset": preset} if preset else {})
        return job.learner.with_own_settings(job)

    def error(self, message: str) -> NoReturn:
        """Raise the error that argparse would print."""
        raise UserError(f"{self.prog.removeprefix('galampi ')}: {message}")


def add_settings(parser: Parser) -> None:
    """Add an option for every setting of a job. The help explains the everyday ones, and only names the others."""
    parser.takes_settings = True
    parser.add_argument(_HELP_SETTINGS, action="help", help="explain every setting of a job and exit")
    for key, _ in setting_fields():
        parser.add_argument(f"--{key}", help=argparse.SUPPRESS)


def _describe_settings(learner: type[LearnerSettings], *, explains_all: bool) -> Parser:
    """Return a parser whose help has the settings of a job with some learner."""
    parser, fields = Parser(usage=argparse.SUPPRESS, add_help=False), dict(setting_fields(learner))
    for title, keys in group_settings(learner).items():
        if not (explains_all or title == _EVERYDAY):
            parser.add_argument_group(f"{title} (see {_HELP_SETTINGS})", ", ".join(f"--{key}" for key in keys))
            continue
        group = parser.add_argument_group(title, _ABOUT_SETTINGS.format(learner.title) if title == _EVERYDAY else None)
        for key in keys:
            text, default = describe_meaning(key, learner).removesuffix("."), describe_defaults(learner)[key]
            text = (f"{text} [{default}]" if default else text).replace("%", "%%")
            group.add_argument(f"--{key}", metavar=_metavar(fields[key]) or "VALUE", help=text)
    return parser


def _metavar(field: FieldInfo) -> str:
    """Return the placeholder of a setting's value, such as N|auto."""
    annotation = field.annotation
    if metavar := _METAVARS.get(get_origin(annotation) or annotation):
        return metavar
    numbers = [_METAVARS[kind] for kind in (int, float) if kind in member_types(annotation)]
    choices = [str(each).lower() for each in literals(annotation) if each != ""]
    return "|".join([*numbers, *choices, *["module:Name"] * (Reference in get_args(annotation))])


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
    return {_EVERYDAY: everyday} | {f"settings {scope}": groups[scope] for scope in order if groups[scope]}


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


def settings_given(arguments: argparse.Namespace) -> dict[str, str]:
    """Return the settings given on the command line; a relative folder is relative to the working folder."""
    keys = {*dict(setting_fields()), *(key for key in vars(arguments) if key.startswith(("learner.", "gossip.")))}
    given = {key: value for key, value in vars(arguments).items() if key in keys and value is not None}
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
    """Return the update of a kept checkpoint, `best` or `newest`."""
    return text if text in ("best", "newest") else _integer(text, 1, "a whole number of at least 1, 'best' or 'newest'")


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
    """Return the runs in the folders of runs, sweeps and experiments as two lists: begun, and not begun.

    If some runs have not begun, print their number and the `consequence`.
    """
    from galampi.launch.plans.runs_folder import expand_experiments
    from galampi.launch.sweep_folder import run_folders, runs_among
    from galampi.results.run_folder import has_begun

    begun: list[Path] = []
    to_come: list[Path] = []
    for folder in runs_among(expand_experiments(folders)):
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
