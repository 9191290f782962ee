"""The hyperparameters of the model learner."""

from typing import Annotated

from pydantic import Field

from galampi.job.learner_settings import Problem
from galampi.job.section import Tag
from galampi.job.settings import Job
from galampi.learning.off_policy.settings import CONTINUOUS_DEFAULTS, ContinuousSettings

MAX_VALUES = 2048
"""Maximum number of observed values and actions. The model's memory grows with its square."""
_DEFAULTS = CONTINUOUS_DEFAULTS | {
    "gamma": 0.99,
    "learning_rate": 6e-3,
    "replay_ratio": 0.1,
    "learning_starts": 400,
    "minibatch_size": 64,
    "initial_action_std": 0.6,
    "noise_duration": 8,
    "noise_range": 32,
    "small_actions_coefficient": 0.003,
    "bounds_coefficient": 0.1,
    "weight_decay": 0.05,
}
"""Defaults that replace those of inherited fields."""


class ModelSettings(ContinuousSettings):
    """A learner for continuous actions that predicts the plant."""

    title, constructor = "the model learner", "galampi.algorithms.model.learner:ModelLearner"
    presets = {"model": _DEFAULTS}
    everyday = (*ContinuousSettings.everyday, "horizon", "model_width")
    remedy = "if the plant is slow, raise learner.horizon and learner.gamma"

    horizon: Annotated[int, Tag.RESUMABLE] = Field(48, ge=1, le=1000)
    """Number of env steps that the model predicts for each optimizer step; a learnt value stands for the rest."""
    model_width: int = Field(64, ge=1, le=4096)
    """Size of the two hidden layers of the networks that predict observations, rewards and values."""
    open_loop_length: int = Field(6, ge=1, le=1000)
    """Number of env steps over which the model learns from its own predictions."""
    trace_rates: Annotated[tuple[Annotated[float, Field(gt=0, le=1)], ...], Field(max_length=16)] = (0.25, 0.0625)
    """Rates at which the model forgets earlier changes and actions; it also sees the last step."""
    warm_up_steps: int = Field(100, ge=0, le=1_000_000)
    """Number of first optimizer steps in which only the model learns, and the policy stays as it is."""

    @property
    def num_idle_steps(self) -> int:
        """Number of first optimizer steps that leave the policy as it is."""
        return max(self.num_measuring_steps, self.warm_up_steps)

    def find_obstacle(self, job: Job, problem: Problem | None = None) -> str:
        """Return the first space or setting that the learner cannot follow."""
        obstacle = super().find_obstacle(job, problem)
        if not obstacle and problem and (size := problem.observation_size + problem.action_size) > MAX_VALUES:
            return f"{job.environment.id} has {size:,} observed values and actions, more than {MAX_VALUES:,}"
        return obstacle

    def explain_no_steps(self) -> str:
        """Return the settings that decide when the policy takes its first step."""
        return (
            f"{super().explain_no_steps()}; the policy also waits for learner.warm_up_steps of {self.warm_up_steps:,}"
        )
