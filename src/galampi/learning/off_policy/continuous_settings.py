"""The settings that the replay learner and the model learner share."""

import math

from pydantic import Field

from galampi.errors import UserError
from galampi.job.learner_settings import Problem, RolloutPlan
from galampi.job.settings import Job
from galampi.learning.off_policy.settings import OffPolicySettings
from galampi.learning.optimizers.settings import SoapSettings


class ContinuousSettings(SoapSettings, OffPolicySettings):
    """A learner that trains the mean of continuous actions by SOAP, and explores by a noise that follows a schedule."""

    everyday = (*OffPolicySettings.everyday, "initial_action_std")
    implied = {"rollout_length": 1, "optimizer": "soap", "learning_rate_scaling": "none"}

    last_action_std_share: float = Field(0.5, gt=0, le=1)
    """Standard deviation of the actions in the second half of a run, as a share of initial_action_std."""
    noise_duration: float = Field(1.0, ge=1, le=10_000)
    """Number of env steps for which the noise of the actions keeps its direction; 1: new noise in each step."""
    noise_range: float = Field(1.0, ge=1, le=10_000)
    """Each simulator divides its noise by a random number from 1 to this, which changes about every 64 env steps."""
    small_actions_coefficient: float = Field(0.01, ge=0, le=100)
    """Weight of the penalty on the size of actions. The replay learner lowers it to 0 during the run, and after --from
    applies it to their change."""
    bounds_coefficient: float = Field(0.01, ge=0, le=100)
    """Weight of the penalty on mean actions beyond the bounds, where no other gradient brings them back."""
    weight_decay: float = Field(0.1, ge=0, le=100)
    """Decay of all parameters in an optimizer step, as a multiple of the learning rate."""

    def scheduled_action_std(self, fraction_done: float) -> float:
        """Return the standard deviation of the actions after a fraction in [0, 1] of the run."""
        return float(self.initial_action_std * self.last_action_std_share ** min(2 * fraction_done, 1))

    def check_gradient(self, norm: float) -> None:
        """Raise UserError if the norm of a gradient is not finite."""
        if not math.isfinite(norm):
            raise UserError(
                f"training has diverged: the gradient is {norm}; lower learner.learning_rate from "
                f"{self.learning_rate:g}"
            )

    def plan_rollouts(self, job: Job) -> RolloutPlan:
        """Return single steps, with the learner's noise."""
        return RolloutPlan(noise_duration=self.noise_duration, noise_range=self.noise_range)

    def find_obstacle(self, job: Job, problem: Problem | None = None) -> str:
        """Return the first space or setting that the learner cannot follow."""
        network = job.network
        if problem and problem.has_choices:
            return f"{job.environment.id} has discrete actions"
        if problem and (problem.has_large_images or problem.has_small_images):
            return f"{job.environment.id} has images in its observations"
        for name, allowed in {"kind": ("auto", "mlp"), "distribution": ("",), "separate": ("auto", True)}.items():
            if getattr(network, name) not in allowed:
                return f"network.{name} is {getattr(network, name)!r}"
        return super().find_obstacle(job, problem)
