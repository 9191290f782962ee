"""Jobs as TOML text: read a job file, lay overrides over it, and write a job.

An override is an option of the command line, or a value from Python, that replaces a setting of the job file.
"""

import json
import os
import re
import tomllib
import unicodedata
from collections.abc import Iterator, Mapping
from datetime import date, time
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import tomli_w
from pydantic import ValidationError

from galampi.errors import JobError, explain_os_errors, shorten
from galampi.job.earlier_releases import JOB_VERSION, PRINTED_WITHOUT_EFFECT, read_as_released, read_as_swept
from galampi.job.environment_settings import ATARI_FIELDS
from galampi.job.error_messages import (
    describe_validation_error,
    find_foreign,
    find_refusals,
    find_unused_settings,
    switch_learner,
)
from galampi.job.learner_settings import describe_refusal, settings_class
from galampi.job.setting_keys import flatten, setting_fields
from galampi.job.settings import Job
from galampi.job.shipped_files import JOBS, find_job
from galampi.job.user_modules import named_modules
from galampi.runtime.paths import expand_path, resolve_folder

SUBMITTED_JOBS = "submitted*.toml"
"""Pattern of the job files that `submit` writes into the folder of a run."""
_MAX_BYTES = 1 << 20
_TOO_LARGE = "larger than 1 MiB, the limit for a job"
_MAX_LEVELS = 32
_TOO_DEEP = f"nested more than {_MAX_LEVELS} levels deep"
_STRING_OR_COMMENT = re.compile(
    r'''"""(?:[^"\\]|\\.|"(?!""))*+"{0,5}|"(?:[^"\\\n]|\\.)*+"?|'''  # In double quotes.
    r"'''(?:[^']|'(?!''))*+'{0,5}|'[^'\n]*+'?|#[^\n]*",
    re.DOTALL,
)


def load_job(
    path: Path | str | None = None,
    overrides: Mapping[str, Any] = MappingProxyType({}),
    given_by: str = "command line",
    swept: Mapping[str, Any] = MappingProxyType({}),
) -> Job:
    """Read a job file and apply overrides.

    Args:
        path: TOML file; as text also the name of a shipped job; None for a job of the overrides alone.
        overrides: Values by dotted key, as Python values or as the text of TOML values. A table for a section changes
            only the settings it names.
        given_by: Source of the overrides, for errors.
        swept: Values that override the overrides, as these override the file.

    Raises:
        JobError: The file cannot be read or is empty, or a key or value is not allowed, or a setting does nothing.
    """
    source, folder, tree, is_stored = "job", Path(), {}, False
    if path is not None:
        path = find_job(path) if isinstance(path, str) else path
        source, folder, tree = str(path), path.parent, to_toml(read_toml(path), str(path))
        if not flatten(tree):
            raise JobError(f"{path}: has no settings; a job file must at least state environment.id")
        is_stored = read_as_swept(path, tree) or path.match(SUBMITTED_JOBS)
    text = _read_text(tree, source, is_stored=is_stored)
    is_generic = folder == JOBS and not any(named_modules(_validate(tree, source)))
    job = _override(text, overrides, given_by)
    if swept:
        job = _override(text, swept, given_by)
    for name in ("template_folder", "scratch_folder"):
        if given := getattr(job.environment, name):
            job = job.with_environment(**{name: resolve_folder(given, folder)})
    if given := getattr(job.learner, "transitions_from", ""):
        job = job.with_learner(transitions_from=resolve_folder(given, folder))
    if names := {module.partition(".")[0] for _, module in named_modules(job)}:
        # Modules that options add to a shipped job are the user's, unless only the shipped jobs have one of them.
        if is_generic and not any((JOBS / f"{name}.py").exists() and not Path(f"{name}.py").exists() for name in names):
            folder = Path()
        # An absolute modules_folder replaces the folder of the job file.
        return job.model_copy(update={"modules_folder": str((folder / expand_path(job.modules_folder)).resolve())})
    return job


def parse_job(
    text: str, source: str, overrides: Mapping[str, Any] = MappingProxyType({}), given_by: str = "command line"
) -> Job:
    """Build a Job from TOML text; `source` names the text in errors, and `given_by` the overrides.

    A text with a `version` counts as a stored job, so it may have settings that do nothing.
    """
    tree = to_toml(_parse_toml(text, source), source)
    return _override(_read_text(tree, source, is_stored=True), overrides, given_by)


class _Text(NamedTuple):
    """The tables of a job file or of a stored job."""

    tree: dict[str, Any]
    source: str
    has_version: bool  # Whether galampi has written the text, which then states the values of its presets.
    excused: set[str]  # Settings that may do nothing, because the user has not written them.


def _read_text(tree: dict[str, Any], source: str, *, is_stored: bool) -> _Text:
    """Add the settings that the version of a text implies. A stored job must open, whatever its release accepted."""
    stated = _settings_in(tree)
    if not read_as_released(tree, source):
        return _Text(tree, source, False, set())
    own = set() if is_stored else {key for key, value in stated.items() if value != PRINTED_WITHOUT_EFFECT.get(key)}
    return _Text(tree, source, True, _settings_in(tree).keys() - own)


def _settings_in(tree: dict[str, Any]) -> dict[str, Any]:
    tables = {section: table for section, table in tree.items() if isinstance(table, dict)}
    return {f"{section}.{name}": value for section, table in tables.items() for name, value in table.items()}


def _override(text: _Text, overrides: Mapping[str, Any], given_by: str) -> Job:
    """Apply overrides to the tables of a text, and return their job.

    A setting that does nothing must have its default. If an override turns a feature off, the text's settings of that
    feature are dropped.
    """
    tree, source, has_version, excused = text
    # Validated before the overrides are applied, so that an error names the right source.
    job = without_overrides = _validate(tree, source)
    overridden = dict(flatten_overrides(overrides))
    if overridden:
        if has_version and "environment.preset" in overridden:
            # A stored job states the values of its own preset, which would hide those of the new one.
            for name in ATARI_FIELDS:
                tree.get("environment", {}).pop(name, None)
        table = tree.get("learner", {})
        for name, values in job.learner.follow_ups.items():
            table |= values if has_version and f"learner.{name}" in overridden else {}
        tree["learner"] = switch_learner(table, job.learner, overridden.get("learner.preset", job.learner.preset))
        if (method := overridden.get("gossip.method", job.gossip.method)) != job.gossip.method:
            # A built-in method has none of the settings of a user's, and any other method has other traits.
            for name in job.gossip.own_settings if ":" not in str(method) else ["traits"]:
                tree.get("gossip", {}).pop(name, None)
        for key, value in overridden.items():
            _apply_override(tree, key, value, given_by)
        job = _validate(tree, given_by)
    if refusal := describe_refusal(job):
        raise JobError(f"{given_by if overridden else source}: {refusal}")
    for name, refusal in find_refusals(tree.get("learner")).items():
        is_overridden = f"learner.{name}" in overridden or name in without_overrides.learner.modules
        if is_overridden or f"learner.{name}" not in excused:  # Jobs of 1.2.0 state the settings of all learners.
            raise JobError(f"{given_by if is_overridden else source}: {refusal}")
    for key, reason in find_unused_settings(job).items():
        is_overridden = any(f"{each}.".startswith(f"{key}.") for each in overridden)
        if key in excused and not is_overridden:
            continue
        is_of_text = not is_overridden and key in find_unused_settings(without_overrides)
        # Another environment turns no feature off: the text was probably written for its own.
        with_id = without_overrides.with_environment(id=job.environment.id)
        if is_overridden or is_of_text or key in find_unused_settings(with_id):
            raise JobError(f"{source if is_of_text else given_by}: {key} does nothing: {reason}")
        section, _, name = key.partition(".")
        tree[section].pop(name, None)
        job = _validate(tree, given_by)
    if len(dump_job(job)) > _MAX_BYTES:  # A larger job could not be read back.
        raise JobError(f"{given_by if overridden else source}: {_TOO_LARGE}")
    return job


def dump_job(job: Job, *, only_given: bool = False) -> str:
    """Write a Job as TOML, with its `version`; `parse_job` reads it back to an equal Job.

    With `only_given` it lacks settings that were not given, so that training still chooses them by `learner.preset`.
    """
    # Not by way of JSON, which has neither infinities nor dates.
    tree = tuples_to_lists(job.model_dump(exclude_unset=only_given))
    if table := tree.get("learner"):
        tree["learner"] = {name: table[name] for name in (*job.learner.everyday, *table) if name in table}
    return tomli_w.dumps({"version": JOB_VERSION} | tree)


def tuples_to_lists(tree: Any) -> Any:
    """Return a copy of settings with lists, as TOML has them, for the tuples of a frozen Job."""
    if isinstance(tree, dict):
        return {key: tuples_to_lists(value) for key, value in tree.items()}
    return list(map(tuples_to_lists, tree)) if isinstance(tree, tuple | list) else tree


def read_toml(path: Path) -> dict[str, Any]:
    """Read a TOML file; mistakes are JobErrors that name it."""
    with explain_os_errors(path, "cannot be read", JobError), path.open("rb") as file:
        content = file.read(_MAX_BYTES + 1)
    if len(content) > _MAX_BYTES:
        raise JobError(f"{path}: {_TOO_LARGE}")
    try:
        return _parse_toml(content.decode("utf-8-sig"), str(path))
    except UnicodeDecodeError:
        raise JobError(f"{path}: not UTF-8; save it as UTF-8") from None


def _parse_toml(text: str, source: str) -> dict[str, Any]:
    try:
        return load_toml(text)
    except RecursionError:
        raise JobError(f"{source}: {_TOO_DEEP}") from None
    except ValueError as error:  # A TOMLDecodeError, or a number with thousands of digits.
        raise JobError(f"{source}: not TOML: {shorten(str(error), 200)}{_name_character(text, error)}") from None


def _name_character(text: str, error: ValueError) -> str:
    """Name a character that is not ASCII, such as a typographic quote, in the line of a TOML error; else return ''."""
    line = text.split("\n")[getattr(error, "lineno", 0) - 1]
    outside_quotes = re.sub(r""""[^"]*"|'[^']*'|#.*""", "", line)
    # Spaces, dashes and quotes come before letters, because they are harder to see.
    character = min((each for each in outside_quotes if not each.isascii()), key=str.isalpha, default="")
    return character and f"; this line has a {unicodedata.name(character, ascii(character)).lower()}"


def _validate(tree: dict[str, Any], source: str) -> Job:
    """Return the job of a tree, without the settings of other learners."""
    table = tree.get("learner")
    if foreign := find_foreign(table):
        tree = tree | {"learner": {name: value for name, value in tree["learner"].items() if name not in foreign}}
    try:
        return Job.model_validate(tree)
    except ValidationError as error:
        learner = settings_class(table if isinstance(table, dict) else {})
        raise JobError(f"{source}: {describe_validation_error(error, learner)}") from None


def load_toml(text: str) -> dict[str, Any]:
    """Parse TOML as `tomllib.loads` does, and raise RecursionError for too deep keys as it does for too deep values."""
    # tomllib needs memory by the square of the number of parts in a key. A value has at most one dot outside strings.
    if any(piece.count(".") > _MAX_LEVELS for piece in re.split("[,=\n]", _STRING_OR_COMMENT.sub("", text))):
        raise RecursionError(_TOO_DEEP)
    return tomllib.loads(text)


def flatten_overrides(overrides: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield dotted keys and their values; the settings in a section's table one by one."""
    sections = {key.rpartition(".")[0] for key, _ in setting_fields()}
    for name, given in overrides.items():
        key = f"{prefix}{name}"
        value = _parse_value(given) if isinstance(given, str) and not _is_text(key) else given
        if key in sections and isinstance(value, Mapping):
            yield from flatten_overrides(value, f"{key}.")
        else:
            yield key, value


def _apply_override(tree: dict[str, Any], key: str, value: Any, given_by: str) -> None:
    """Set a dotted key in the tables of a job file; `given_by` names the source of the value in errors."""
    *sections, last = key.split(".")
    value = to_toml(value, f"{given_by}: {key}", len(sections) + 1)
    for section in sections:
        if not isinstance(tree.get(section), dict):
            tree[section] = {}
        tree = tree[section]
    tree[last] = value


def _is_text(key: str) -> bool:
    return any(key == name and field.annotation is str for name, field in setting_fields())


def to_toml(value: Any, source: str, level: int = 0) -> Any:
    """Return a value from Python or TOML, in `level` tables, as a Job holds it: arrays as numbers, lists as tuples."""
    if level > _MAX_LEVELS:
        raise JobError(f"{source}: {_TOO_DEEP}")
    if isinstance(value, Mapping):
        prefix = f"{source}{'.' if level else ': '}"
        return {str(key): to_toml(each, f"{prefix}{key}", level + 1) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return tuple(to_toml(each, source, level + 1) for each in value)
    if hasattr(value, "tolist"):
        return to_toml(value.tolist(), source, level)
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    # Bool is an int, and datetime a date. TOML's whole numbers have 64 bits.
    if not isinstance(value, str | int | float | date | time) or (isinstance(value, int) and abs(value) >= 1 << 63):
        raise JobError(f"{source} is {shorten(repr(value))}; TOML, in which jobs are stored, has no such value")
    return value


def setting_to_toml(key: str, value: Any) -> str:
    """Write the value of a setting as the text that `load_job` takes as an override."""
    is_plain_text = isinstance(value, str) and (_is_text(key) or _parse_value(value) == value)
    return value if is_plain_text else _inline(value)


def _inline(value: Any) -> str:
    if isinstance(value, Mapping):
        pairs = ", ".join(f"{_inline(str(key))} = {_inline(each)}" for key, each in value.items())
        return f"{{ {pairs} }}" if pairs else "{}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_inline, value))}]"
    # TOML has the escapes of JSON.
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str | bool) else str(value)


def _parse_value(text: str) -> Any:
    """Return the value of TOML text, or the text itself if it is not a TOML value."""
    try:
        tree = load_toml(f"value = {text}")
    except ValueError, RecursionError:
        return text
    return tree["value"] if len(tree) == 1 else text
