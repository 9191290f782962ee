"""The hyperparameters of the replay learner."""

from typing import Annotated

from pydantic import Field

from galampi.learning.off_policy.settings import CONTINUOUS_DEFAULTS, ContinuousSettings

_DEFAULTS = CONTINUOUS_DEFAULTS | {"learning_rate": 3e-3, "initial_action_std": 0.4}
"""Defaults that replace those of inherited fields."""


class ReplaySettings(ContinuousSettings):
    """An off-policy actor-critic for continuous actions."""

    title, constructor = "the replay learner", "galampi.algorithms.replay.learner:ReplayLearner"
    presets = {"replay": _DEFAULTS}
    everyday = (*ContinuousSettings.everyday, "critic_width")
    remedy = "then raise learner.replay_ratio, or if rewards are rare, set learner.preset = ppo-1.0"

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
    few_transitions: int = Field(10_000, ge=0, lt=1 << 31)
    """Number of transitions at which the penalty on the size of actions is doubled; with fewer it is larger still."""
    moments_window: int = Field(300, ge=8, le=1_000_000)
    """Number of minibatches whose means and variances normalise the inputs and rewards."""
