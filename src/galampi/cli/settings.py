"""The parts that commands share: the parser, options for the settings of a job, and types of arguments."""

import argparse
import copy
import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, get_args, get_origin

from pydantic.fields import FieldInfo

from galampi.cli.setting_help import EVERYDAY, describe_defaults, describe_meaning, group_settings
from galampi.errors import UserError, shorten
from galampi.job import find_job, load_job, setting_fields
from galampi.job.learner_settings import LearnerSettings
from galampi.job.mistakes import literals
from galampi.job.section import Reference, member_types
from galampi.runtime.paths import absolute_path, resolve_folder

JOB_HELP = "job file, or the name of a job that `galampi jobs` lists [default settings]"
_HELP_SETTINGS = "--help-settings"
_ABOUT_SETTINGS = (
    "A setting on the command line replaces that of the job file. Defaults are in brackets. The settings in [learner] "
    "are those of {}; with another JOB or --learner.preset, the help shows those of its learner."
)
_METAVARS: dict[Any, str] = {bool: "true|false", int: "N", float: "X", str: "TEXT", dict: "TABLE", tuple: "LIST"}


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
        path = arguments.get("job") and find_job(arguments["job"])
        job = load_job(path if path and path.is_file() else None, {"learner.preset": preset} if preset else {})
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
        if not (explains_all or title == EVERYDAY):
            parser.add_argument_group(f"{title} (see {_HELP_SETTINGS})", ", ".join(f"--{key}" for key in keys))
            continue
        group = parser.add_argument_group(title, _ABOUT_SETTINGS.format(learner.title) if title == EVERYDAY else None)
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
