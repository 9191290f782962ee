"""The settings of jobs by their dotted keys: listing them, comparing them, and taking over those of a stored run."""

from collections.abc import Iterator, Sequence
from typing import Any, cast

from pydantic.fields import FieldInfo

from galampi.job.learner_settings import LearnerSettings, all_settings_classes
from galampi.job.section import Section, Tag
from galampi.job.settings import Job


def take_stored_settings(job: Job, stored: Job, keys: Sequence[str] = ("",)) -> Job:
    """Return a job with the settings of a stored run whose dotted keys begin with `keys`; given settings stay."""
    if job.learner.preset == "auto" and "learner.preset".startswith(tuple(keys)):
        # A run stores the preset that `auto` has chosen, or that its command line gave.
        kind = type(stored.learner)
        given = job.learner.model_dump(include=set(kind.model_fields), exclude_unset=True)
        job = job.model_copy(update={"learner": kind.model_validate(given | {"preset": stored.learner.preset})})

    def take(own: Any, before: Section, prefix: str) -> Any:
        update = {}
        for name, value in before:
            if isinstance(value, Section):
                update[name] = take(getattr(own, name), value, f"{name}.")
            elif (prefix + name).startswith(tuple(keys)) and name not in own.model_fields_set:
                update[name] = value
        # Another learner takes only the settings that it has too.
        is_same = type(own) is type(before)
        return own.model_copy(update={name: update[name] for name in update if is_same or hasattr(own, name)})

    return cast(Job, take(job, stored, ""))


def tagged_settings(tags: Tag, learner: type[LearnerSettings] = LearnerSettings) -> tuple[str, ...]:
    """Return the dotted keys of the settings that have one of some tags, or whose table has."""
    return tuple(
        key
        for key, field in setting_fields(learner)
        if any(each in field.metadata + Job.model_fields[key.partition(".")[0]].metadata for each in tags)
    )


def is_among(key: str, settings: Sequence[str]) -> bool:
    """Whether a dotted key is one of some settings, or lies within one of them, as `environment.kwargs.mass` does."""
    return any(f"{key}.".startswith(f"{each}.") for each in settings)


def changed_settings(old: Job, new: Job) -> dict[str, tuple[Any, Any]]:
    """Return the old and the new value by each dotted key in which two jobs differ; None if a job lacks the key."""
    before, now = flatten_settings(old), flatten_settings(new)
    pairs = {key: (before.get(key), now.get(key)) for key in now | before}
    return {key: pair for key, pair in pairs.items() if not are_equal(*pair)}


def flatten_settings(job: Job) -> dict[str, Any]:
    """Return JSON values by dotted key, also within tables such as `environment.kwargs`."""
    return flatten(job.model_dump(mode="json"))


def first_difference(job: Job, other: Job) -> tuple[str, Any, Any] | None:
    """Return the first setting in which two jobs differ, with both values; None if there is none.

    `name` and `modules_folder` are not compared: they change no result, and the same modules may have moved.
    """
    changed = changed_settings(job, other)
    return next(((key, *changed[key]) for key in changed if key not in ("name", "modules_folder")), None)


def are_equal(value: Any, other: Any) -> bool:
    """Whether two values of a setting are equal; NaN equals NaN."""
    return bool(value == other) or repr(value) == repr(other)


def flatten(tree: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return the values of nested tables by dotted key."""
    flat: dict[str, Any] = {}
    for key, value in tree.items():
        flat.update(flatten(value, f"{prefix}{key}.") if isinstance(value, dict) else {prefix + key: value})
    return flat


def setting_fields(learner: type[LearnerSettings] | None = None) -> Iterator[tuple[str, FieldInfo]]:
    """Yield the dotted key and the field of every setting: with those of one learner, or of all built-in learners."""
    for name, field in Job.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, Section):
            learners = [learner] if learner else all_settings_classes()
            fields: dict[str, FieldInfo] = {}
            for section in learners if name == "learner" else [field.annotation]:
                fields |= section.model_fields | fields
            yield from ((f"{name}.{key}", each) for key, each in fields.items())
        else:
            yield name, field
