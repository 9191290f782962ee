"""The base class of the tables of a job, and the types that their settings share."""

from collections.abc import Callable
from enum import Flag, auto
from typing import Annotated, Any, ClassVar, Literal, Self, get_args

from pydantic import AfterValidator, BaseModel, ConfigDict, ValidationInfo, field_validator, model_validator

Auto = Literal["auto"]


class Tag(Flag):
    """A property of a setting, or of all settings of a table, written as `Annotated[int, Tag.RESUMABLE]`."""

    POLICY = auto()
    """The setting says how a policy sees, computes or acts. It stays with the policy, also in another task."""
    TASK = auto()
    """The setting says what an env step does. Stored transitions are true only of its value."""
    RESUMABLE = auto()
    """A resume may change the setting. A change of any other would mix two jobs in one run."""
    NEUTRAL = auto()
    """A resume may change the setting, and reports still compare the run with those that have another value."""


class Section(BaseModel):
    """A table of the job file."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", strict=True, use_attribute_docstrings=True, ser_json_inf_nan="strings"
    )
    presets: ClassVar[dict[str, dict[str, Any]]] = {}
    """Defaults that depend on the setting `preset`."""

    @model_validator(mode="wrap")
    @classmethod
    def _fill_from_preset(cls, given: Any, validate: Callable[[Any], Self]) -> Self:
        """Add the values of the preset; they do not count as given in `model_fields_set`."""
        if not isinstance(given, dict):
            return validate(given)
        section = validate({**cls.presets.get(str(given.get("preset")), {}), **given})
        section.model_fields_set.intersection_update(given)
        return section

    @field_validator("*", mode="before")
    @classmethod
    def _accept_whole_floats(cls, value: Any, info: ValidationInfo) -> Any:
        """Take 1e5 for 100000 where only a whole number is allowed."""
        types = member_types(cls.model_fields[str(info.field_name)].annotation)
        if int not in types or float in types:
            return value
        return tuple(map(_to_int, value)) if isinstance(value, tuple) else _to_int(value)


def member_types(annotation: Any) -> list[Any]:
    """Return the types and literal values that an annotation consists of."""
    members = get_args(annotation)
    return [each for member in members for each in member_types(member)] or [annotation]


def _to_int(value: Any) -> Any:
    """Return the int that a float equals, if floats of its size are exact."""
    return int(value) if isinstance(value, float) and value.is_integer() and abs(value) <= 2**53 else value


def _check_reference(reference: str) -> str:
    module, _, name = reference.partition(":")
    if not name.isidentifier() or not all(part.isidentifier() for part in module.split(".")):
        raise ValueError("must be 'module:Name'")
    return reference


Reference = Annotated[str, AfterValidator(_check_reference)]
"""Name of a class in a module, as `package.module:Name`."""
