"""One-line messages for mistakes in settings: the value, the allowed values, and a suggestion."""

import difflib
import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

from pydantic import ValidationError
from pydantic.fields import FieldInfo

from galampi.errors import JobError, shorten
from galampi.job.learner_settings import LearnerSettings
from galampi.job.section import Reference, member_types
from galampi.job.settings import Job, Task, Wrapper, setting_fields
from galampi.job.unused_settings import describe_foreign

_KINDS: dict[Any, str] = {
    int: "a whole number",
    float: "a number",
    str: "text",
    bool: "true or false",
    dict[str, Any]: "a table",
    Reference: "'module:Name'",
    Task: "{ name = 'text', id = 'text', kwargs = {...} }, whose keys are all optional",
    Wrapper: "{ wrapper = 'module:Name', kwargs = {...} }",
}


def did_you_mean(word: str, words: Sequence[str]) -> str:
    """Return a suggestion from `words` to append to an error message; '' if none fits."""
    meant = find_meant(word, words)
    return f"; did you mean {meant!r}?" if meant else ""


def find_meant(word: str, words: Sequence[str]) -> str | None:
    """Return the entry of `words` of which `word` may be a misspelling, or None.

    Dashes count as underscores and capitals as small letters. Of a dotted word only the last part is compared, because
    the name of a table would make all its keys look alike.
    """

    def fold(text: str) -> str:
        return text.lower().strip("-").replace("_", "-")

    table, dot, name = fold(word).rpartition(".")
    by_key = {fold(each): each for each in words}
    by_name = {key.rpartition(".")[2]: each for key, each in reversed(by_key.items())}
    if not table:
        by_name |= {key.replace(".", "-"): each for key, each in by_key.items()}
    close = difflib.get_close_matches(name, by_name, n=1, cutoff=0.75)
    # Several tables may have a key of this name.
    return by_key.get(f"{table}{dot}{close[0]}", by_name[close[0]]) if close else None


def require_environment(job: Job, path: Path | None) -> None:
    """Raise JobError if there is a job file, but neither it nor an override names an environment."""
    has_ids = job.environment.tasks and all(task.id for task in job.environment.tasks)
    if path is not None and "id" not in job.environment.model_fields_set and not has_ids:
        raise JobError(f"{path}: environment.id is not set; state it in the file, or give --environment.id")


def _describe_unknown_key(key: str, names: Sequence[str]) -> str:
    """Return the message for an unknown key, with the key that is probably meant."""
    section, _, last = key.rpartition(".")
    if section == "learner" and (foreign := describe_foreign(last)):
        return foreign
    if section and last in names:
        return f"{shorten(key)} is not a key of a job; {last!r} belongs to no table: write it above the first one"
    return f"{shorten(key)} is not a key of a job{did_you_mean(key, [*names, *dict(setting_fields())])}"


def describe_validation_error(
    error: ValidationError,
    learner: type[LearnerSettings],
    table: Sequence[str] = (),
    own: Mapping[str, FieldInfo] | None = None,
) -> str:
    """Describe the first mistake that pydantic found in a job with some learner, or in one `table` of it.

    `own` holds the settings of a user's method, by their dotted keys.
    """
    fault = error.errors(include_url=False)[0]
    value, known = shorten(repr(fault["input"])), dict(setting_fields(learner), **own or {})
    reason = fault["msg"].removeprefix("Value error, ")
    # The location of a mistake in a list goes deeper than the key of the setting.
    keys = list(itertools.accumulate(map(str, (*table, *fault["loc"])), "{}.{}".format))
    key = next((key for key in keys if key in known), None)
    if key is None:
        if fault["type"] == "extra_forbidden":
            return _describe_unknown_key(keys[-1], list(known))
        if fault["type"] == "value_error":  # From a validator of several settings.
            return f"{keys[0]}: {reason}"
        return f"{keys[0]} is {value}; must be a table"
    if fault["type"] == "missing":
        return f"{key} is not set, and has no default"
    if fault["type"] == "value_error" or not describe_allowed_values(known[key]):
        return f"{key} is {value}; {reason}"
    return f"{key} is {value}; must be {describe_allowed_values(known[key])}"


def describe_allowed_values(field: FieldInfo) -> str:
    """Describe the allowed values of a field."""
    return _describe_type(field.annotation, field.metadata)


def _describe_type(annotation: Any, constraints: Sequence[Any] = ()) -> str:
    """Describe the values of a type that meet some constraints of pydantic."""
    origin, members = get_origin(annotation), get_args(annotation)
    if kind := _KINDS.get(annotation):
        limits = [
            f"{words} {str(getattr(each, name)).removesuffix('.0')}"
            for name, words in (("ge", "at least"), ("gt", "above"), ("le", "at most"), ("lt", "below"))
            for each in constraints
            if hasattr(each, name)
        ]
        return f"{kind} {' and '.join(limits)}".rstrip()
    if origin is Annotated:
        return _describe_type(members[0], [each for extra in members[1:] for each in getattr(extra, "metadata", ())])
    if origin in (tuple, list):
        length = "".join(f" of up to {each.max_length} entries" for each in constraints if hasattr(each, "max_length"))
        return f"a list{length}, where each entry is {_describe_type(members[0])}"
    choices = [repr(each) if isinstance(each, str) else str(each).lower() for each in literals(annotation)]
    kinds = [] if origin is Literal else [each for each in members if each is not bool and not literals(each)]
    listed = [f"{'one of ' * (len(choices) > 1)}{', '.join(choices)}"] * bool(choices)
    return ", or ".join(filter(None, [*listed, *map(_describe_type, kinds)]))


def literals(annotation: Any) -> list[Any]:
    """Return the values that a Literal, or a union with one or with bool, allows."""
    types = [] if annotation is bool else member_types(annotation)
    return [
        value
        for each in types
        for value in ((True, False) if each is bool else (each,))
        if isinstance(value, str | int)
    ]
