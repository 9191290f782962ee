"""The settings of a user's method. Reading a job runs no code of the user, so they are checked at the start."""

import inspect
from typing import Any

from pydantic import ConfigDict, ValidationError

from galampi.errors import JobError, UserError
from galampi.job.error_messages import describe_validation_error, find_unused_settings
from galampi.job.learner_settings import LearnerSettings
from galampi.job.method_traits import Traits
from galampi.job.parsing import to_toml
from galampi.job.settings import GossipSettings, Job
from galampi.job.user_modules import import_object

_OF_MESSAGES = ("peers", "every", "message", "weight_floor", "delay_updates", "drop_probability", "repeatable")
"""Settings of push-sum that apply to any torch script."""


class MethodSettings(GossipSettings):
    """The base class of a user's settings. It is not strict, so that a list of a job fits `list` and `tuple` alike."""

    model_config = ConfigDict(extra="forbid", strict=False)


def import_method(gossip: GossipSettings, method: Any = None) -> tuple[Any, MethodSettings]:
    """Return the user's class, and the settings as an instance of its `Settings`; raise UserError for a mistake.

    The class is `method`, or else the one that the settings name.
    """
    subject = f"gossip.method is {gossip.method!r}"
    method = import_object(gossip.method, subject) if method is None else method
    if not isinstance(declared := getattr(method, "Settings", None), type) or not issubclass(declared, MethodSettings):
        raise UserError(
            f"{subject}; must be a subclass of galampi.gossip.Method, and its Settings a subclass of Method.Settings"
        )
    if not isinstance(traits := getattr(method, "traits", None), Traits):
        raise UserError(f"{subject}, whose traits are {traits!r}; must be a galampi.gossip.Traits")
    try:
        return method, declared.model_validate(gossip.model_dump(exclude_unset=True, exclude={"traits"}))
    except ValidationError as error:
        own = {f"gossip.{name}": field for name, field in declared.model_fields.items()}
        raise JobError(f"{subject}: {describe_validation_error(error, LearnerSettings, ['gossip'], own)}") from None


def settings_of_script(method: Any, given: dict[str, Any]) -> tuple[GossipSettings, Any]:
    """Return the settings and the user's class, if any, for the arguments of `GossipOptimizer`; or raise UserError."""
    kind = None if isinstance(method, str) else method
    name = method if kind is None else f"{getattr(kind, '__module__', 'script')}:{getattr(kind, '__name__', 'method')}"
    try:
        # A script may pause for any time, so no rank counts as lost.
        gossip = GossipSettings.model_validate(given | {"method": name, "silent_after_s": 1e9})
    except ValidationError as error:
        raise JobError(
            f"GossipOptimizer: {describe_validation_error(error, LearnerSettings, ['gossip'], {})}"
        ) from None
    allowed: list[str] = []
    if gossip.is_own:
        kind, settings = import_method(gossip, kind)
        gossip, allowed = gossip.model_copy(update={"traits": kind.traits._asdict()}), _declared_fields(settings)
    allowed += [each for each in _OF_MESSAGES if gossip.traits.has_weights]
    for key in given.keys() - allowed:
        raise JobError(f"GossipOptimizer: {key} is no setting of the method {name!r}; its settings are {allowed}")
    return gossip, kind


def _declared_fields(settings: MethodSettings) -> list[str]:
    """Return the names of the settings that a user's classes declare."""
    own_classes = (each for each in type(settings).__mro__ if each not in MethodSettings.__mro__)
    return [name for each in own_classes for name in inspect.get_annotations(each)]


def resolve_method(job: Job) -> Job:
    """Return the job with the defaults and the traits of a user's method, whose module must be importable."""
    if not job.gossip.is_own:
        return job
    method, settings = import_method(job.gossip)
    # TOML has no None, so it can only be a default.
    values = settings.model_dump(exclude_none=True) | {"traits": method.traits._asdict()}
    # A stored job states its traits. Reading it has checked its settings, and excused those of an earlier release.
    is_checked = job.gossip.own_settings.get("traits") == values["traits"]
    job = job.model_copy(update={"gossip": GossipSettings.model_validate(to_toml(values, "gossip", 1))})
    if is_checked:
        return job
    for key, reason in find_unused_settings(job).items():
        if key.startswith("gossip.") and key.removeprefix("gossip.") not in _declared_fields(settings):
            raise JobError(f"{key} does nothing: {reason}")
    return job
