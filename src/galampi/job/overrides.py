"""Overrides: how a flag of the command line, or a value from Python, replaces a setting of the job file."""

import json
import os
import re
import tomllib
from collections.abc import Iterator, Mapping
from datetime import date, time
from typing import Any

from galampi.errors import JobError, shorten
from galampi.job.settings import setting_fields

_MAX_LEVELS = 32
TOO_DEEP = f"nested more than {_MAX_LEVELS} levels deep"
_STRING_OR_COMMENT = re.compile(
    r'''"""(?:[^"\\]|\\.|"(?!""))*+"{0,5}|"(?:[^"\\\n]|\\.)*+"?|'''  # In double quotes.
    r"'''(?:[^']|'(?!''))*+'{0,5}|'[^'\n]*+'?|#[^\n]*",
    re.DOTALL,
)


def load_toml(text: str) -> dict[str, Any]:
    """Parse TOML as `tomllib.loads` does, and raise RecursionError for too deep keys as it does for too deep values."""
    # tomllib needs memory by the square of the number of parts in a key. A value has at most one dot outside strings.
    if any(piece.count(".") > _MAX_LEVELS for piece in re.split("[,=\n]", _STRING_OR_COMMENT.sub("", text))):
        raise RecursionError(TOO_DEEP)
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


def apply_override(tree: dict[str, Any], key: str, value: Any, given_by: str) -> None:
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
        raise JobError(f"{source}: {TOO_DEEP}")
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
    except (ValueError, RecursionError):
        return text
    return tree["value"] if len(tree) == 1 else text
