"""The settings of a user's method. Reading a job runs no code of the user, so they are checked at the start."""

import inspect
from typing import Any

from pydantic import ConfigDict, ValidationError

from galampi.errors import JobError, UserError
from galampi.job.learner_settings import LearnerSettings
from galampi.job.method_traits import Traits
from galampi.job.mistakes import describe_validation_error, find_unused_settings
from galampi.job.parsing import to_toml
from galampi.job.settings import GossipSettings, Job
from galampi.job.user_modules import import_object


class MethodSettings(GossipSettings):
    """The base class of a user's settings. It is not strict, so that a list of a job fits `list` and `tuple` alike."""

    model_config = ConfigDict(extra="forbid", strict=False)


def import_method(gossip: GossipSettings) -> tuple[Any, MethodSettings]:
    """Return the user's class, and the settings as an instance of its `Settings`; raise UserError for a mistake."""
    method = import_object(gossip.method, subject := f"gossip.method is {gossip.method!r}")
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


def resolve_method(job: Job) -> Job:
    """Return the job with the defaults and the traits of a user's method, whose module must be importable."""
    if not job.gossip.is_own:
        return job
    method, settings = import_method(job.gossip)
    # TOML has no None, so it can only be a default.
    values = settings.model_dump(exclude_none=True) | {"traits": method.traits._asdict()}
    job = job.model_copy(update={"gossip": GossipSettings.model_validate(to_toml(values, "gossip", 1))})
    own_classes = (each for each in type(settings).__mro__ if each not in MethodSettings.__mro__)
    declared = {name for each in own_classes for name in inspect.get_annotations(each)}
    for key, reason in find_unused_settings(job).items():
        if key.startswith("gossip.") and key.removeprefix("gossip.") not in declared:
            raise JobError(f"{key} does nothing: {reason}")
    return job
