"""The settings of the replay learner, and the jobs that it cannot train."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from galampi.job.learner_settings import Problem
from galampi.job.settings import Job
from galampi.learning.off_policy.settings import OffPolicySettings
from galampi.learning.optimizers.settings import SoapSettings

if TYPE_CHECKING:
    from galampi.analysis.diagnosis import Symptoms

_DEFAULTS = {
    "learning_rate": 3e-3,
    "learning_rate_schedule": "linear",
    "soap_value_factor": 1.5,
    "adam_beta2": 0.99,
    "adam_epsilon": 1e-9,
    "normalize_observations": "auto",
    "initial_action_std": 0.4,
    "stagger_episodes": True,
}
"""Defaults that replace those of inherited fields."""


class ReplaySettings(SoapSettings, OffPolicySettings):
    """An off-policy actor-critic for continuous actions."""

    title, constructor = "the replay learner", "galampi.learners.replay.learner:ReplayLearner"
    presets = {"replay": _DEFAULTS}
    everyday = (*OffPolicySettings.everyday, "critic_width", "initial_action_std")
    counterparts = OffPolicySettings.counterparts | {
        "entropy_coefficient": "learner.initial_action_std",
        "entropy_coefficient_schedule": "learner.last_action_std_share",
        "gae_lambda": "learner.return_lambda",
        "value_coefficient": "learner.soap_value_factor",
    }
    implied = {"rollout_length": 1, "optimizer": "soap", "learning_rate_scaling": "none"}
    suits_slow_simulators, num_measuring_steps = True, 8

    critic_width: int = Field(128, ge=1, le=4096)
    """Size of the two hidden layers of each critic."""
    num_critics: int = Field(2, ge=1, le=64)
    """Number of critics. Their target takes the lowest of their estimates."""
    target_rate: float = Field(0.1, gt=0, le=1)
    """Fraction of the way to the critics that their slow copies move in each optimizer step."""
    return_lambda: float = Field(0.5, ge=0, lt=1)
    """Probability with which the critics' target adds the reward of one more step."""
    max_return_steps: int = Field(8, ge=1, le=1000)
    """Maximum number of rewards in the critics' target."""
    trace_rates: Annotated[tuple[Annotated[float, Field(gt=0, le=1)], ...], Field(max_length=16)] = (0.25, 0.0625)
    """Rates of the running means of actions and rewards that the critics see, beside the last action and reward."""
    prediction_coefficient: float = Field(0.1, ge=0, le=100)
    """Weight of the critics' prediction of the next observation and reward, which gives them more to learn from."""
    last_action_std_share: float = Field(0.5, gt=0, le=1)
    """Standard deviation of the actions in the second half of a run, as a share of initial_action_std."""
    small_actions_coefficient: float = Field(0.01, ge=0, le=100)
    """Weight of the penalty on the size of actions, which falls to 0 during the run; after --from, on their change."""
    few_transitions: int = Field(10_000, ge=0, lt=1 << 31)
    """Number of transitions at which the penalty on the size of actions is doubled; with fewer it is larger still."""
    bounds_coefficient: float = Field(0.01, ge=0, le=100)
    """Weight of the penalty on mean actions beyond the bounds, where no other gradient brings them back."""
    weight_decay: float = Field(0.1, ge=0, le=100)
    """Decay of all parameters in an optimizer step, as a multiple of the learning rate."""
    moments_window: int = Field(300, ge=8, le=1_000_000)
    """Number of minibatches whose means and variances normalise the inputs and rewards."""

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

    def diagnose(self, job: Job, symptoms: Symptoms) -> str:
        """Return the settings to change if the return does not rise."""
        if not (symptoms.is_stuck and symptoms.has_episodes):
            return ""
        if (clipped := symptoms.last["clipped_actions"]) > 0.9:
            return f"{clipped:.0%} of actions lie at the bounds of the action space: lower learner.learning_rate"
        return (
            "the return has not risen: check the policy without its noise by `evaluate --greedy`; then raise "
            "learner.replay_ratio, or if rewards are rare, set learner.preset = ppo-1.0"
        )
