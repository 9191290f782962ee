"""The parts that commands share: the parser, options for the settings of a job, and types of arguments."""

import argparse
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, get_args, get_origin

from pydantic.fields import FieldInfo

from galampi.cli.setting_help import EVERYDAY, describe_defaults, describe_meaning, group_settings
from galampi.errors import UserError, shorten
from galampi.job import setting_fields
from galampi.job.mistakes import literals
from galampi.job.settings import Reference, member_types
from galampi.runtime.paths import absolute_path, resolve_folder

JOB_HELP = "job file, or the name of a job that `galampi jobs` lists [default settings]"
_ABOUT_SETTINGS = "A setting on the command line replaces that of the job file. Defaults are in brackets."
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


def add_settings(parser: Parser, *, explains_all: bool = False) -> None:
    """Add an option for every setting of a job. The help explains the everyday ones, and only names the others."""
    fields = dict(setting_fields())
    if not explains_all:
        parser.add_argument("--help-settings", action=_ExplainSettings, help="explain every setting of a job and exit")
    for title, keys in group_settings().items():
        is_explained = explains_all or title == EVERYDAY
        about = _ABOUT_SETTINGS if title == EVERYDAY else None if is_explained else ", ".join(f"--{x}" for x in keys)
        group = parser.add_argument_group(title if is_explained else f"{title} (see --help-settings)", about)
        for key in keys:
            text = _explain(key, fields[key]) if is_explained else argparse.SUPPRESS
            group.add_argument(f"--{key}", metavar=_metavar(fields[key]), help=text)


class _ExplainSettings(argparse.Action):
    """The option --help-settings."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings | {"dest": argparse.SUPPRESS, "default": argparse.SUPPRESS, "nargs": 0})

    def __call__(self, parser: argparse.ArgumentParser, *_: Any, **__: Any) -> None:
        add_settings(full := Parser(usage=argparse.SUPPRESS, add_help=False), explains_all=True)
        full.print_help()
        parser.exit()


def _explain(key: str, field: FieldInfo) -> str:
    text, default = describe_meaning(field).removesuffix("."), describe_defaults()[key]
    return (f"{text} [{default}]" if default else text).replace("%", "%%")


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
