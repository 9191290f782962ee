"""The settings of a user's learner. Reading a job runs no code of the user, so its own are checked at the start."""

from typing import Annotated

from pydantic import ConfigDict, Field, ValidationError

from galampi.errors import JobError, UserError
from galampi.job.error_messages import describe_validation_error
from galampi.job.learner_settings import LearnerSettings, Problem, describe_simulators
from galampi.job.parsing import to_toml
from galampi.job.section import Auto, Tag
from galampi.job.settings import Job, NetworkSettings
from galampi.job.user_modules import explain_user_errors, import_modules, import_object
from galampi.learning.off_policy.settings import OffPolicySettings


class OwnSettings(OffPolicySettings):
    """The settings that every learner of a user has. Other keys are kept for its class `Settings`."""

    model_config = ConfigDict(extra="allow")
    title, constructor = "your own learner", "galampi.algorithms.own.learner:OwnLearner"
    outdated = ()

    normalize_observations: Annotated[bool | Auto, Tag.POLICY] = "auto"
    """Scale observations to mean 0 and variance 1, by running statistics of all ranks; auto: only the
    continuous ones, not discrete values, bits or large images."""
    normalize_returns: Annotated[bool | Auto, Tag.POLICY] = False
    """Divide the rewards of a minibatch by the running standard deviation of discounted returns of all ranks."""
    max_grad_norm: float = Field(float("inf"), ge=1e-6)
    """Maximum norm of the gradient of all losses together; a longer one is scaled down."""

    @property
    def modules(self) -> dict[str, str]:
        """The user's learner; nothing in a job for playing."""
        return {"preset": self.preset} if self.preset else {}

    def with_own_settings(self, job: Job) -> type[LearnerSettings]:
        """Import the user's learner, and return its class `Settings`; raise UserError if it has none."""
        import_modules(job)
        return self._find_classes()[1]

    def with_network_defaults(self, job: Job) -> Job:
        """Import the user's learner, and return the job with its `network_defaults`."""
        import_modules(job)
        return job.model_copy(update={"network": self._network(job, {})})

    def resolve(self, job: Job, problem: Problem) -> Job:
        """Return the job with the user's defaults; raise JobError if a setting is unknown, or its value not allowed."""
        declared = self._find_classes()[1]
        try:
            # TOML has no None, so it can only be a default.
            values = declared.model_validate(self.model_dump(exclude_unset=True)).model_dump(exclude_none=True)
            settings = OwnSettings.model_validate(to_toml(values, "learner", 1))
        except ValidationError as error:
            message = describe_validation_error(error, declared, ["learner"])
            raise JobError(f"learner.preset is {self.preset!r}: {message}") from None
        # Without critic_keys, a second trunk would only make the messages longer.
        network = self._network(job, {} if job.network.critic_keys else {"separate": False})
        return job.model_copy(update={"learner": settings, "network": network})

    def describe_updates(self, job: Job, num_ranks: int, *, is_resolved: bool, num_done: int = 0) -> list[str]:
        """Return a line on the optimizer steps; until the user's defaults are known, only on the simulators."""
        if is_resolved:
            return super().describe_updates(job, num_ranks, is_resolved=True, num_done=num_done)
        return [f"{self.preset}: {describe_simulators(job, num_ranks)}"]

    def _network(self, job: Job, defaults: dict[str, bool]) -> NetworkSettings:
        learner = self._find_classes()[0]
        with explain_user_errors(f"learner.preset is {self.preset!r}, whose network_defaults raise"):
            own = to_toml(getattr(learner, "network_defaults", {}), "network", 1)
            return NetworkSettings.model_validate(defaults | own | job.network.model_dump(exclude_unset=True))

    def _find_classes(self) -> tuple[type, type[LearnerSettings]]:
        learner = import_object(self.preset, subject := f"learner.preset is {self.preset!r}")
        if not isinstance(declared := getattr(learner, "Settings", None), type) or not issubclass(declared, Settings):
            raise UserError(
                f"{subject}; must be a subclass of galampi.learning.OffPolicyLearner, and its Settings a subclass of "
                "OffPolicyLearner.Settings"
            )
        return learner, declared


class Settings(OwnSettings):
    """The base class of a user's settings. It is not strict, so that a list of a job fits `list` and `tuple` alike."""

    model_config = ConfigDict(extra="forbid", strict=False)

    @classmethod
    def __pydantic_init_subclass__(cls, **_: object) -> None:
        """Let the help show the user's settings among the first."""
        cls.everyday = (
            *OwnSettings.everyday,
            *(name for name in cls.model_fields if name not in OwnSettings.model_fields),
        )
