"""The hyperparameters of all off-policy learners, and those that the replay and the model learner share."""

import math
from typing import Annotated, ClassVar

from pydantic import Field

from galampi.job.learner_settings import LearnerSettings, Problem, RolloutPlan, Symptoms, describe_simulators
from galampi.job.section import Tag
from galampi.job.settings import Job
from galampi.learning.optimizers.settings import SoapSettings

CONTINUOUS_DEFAULTS = {
    "learning_rate_schedule": "linear",
    "soap_value_factor": 1.5,
    "adam_beta2": 0.99,
    "adam_epsilon": 1e-9,
    "normalize_observations": "auto",
    "stagger_episodes": True,
}
"""Defaults that the replay learner and the model learner share."""


class OffPolicySettings(LearnerSettings):
    """The settings of an `Experience`. Such a learner takes its optimizer steps after each step of the simulators."""

    everyday = (*LearnerSettings.everyday, "replay_ratio", "learning_starts", "minibatch_size", "buffer_size")
    in_trial = {"learning_starts": 1}
    num_measuring_steps: ClassVar[int] = 0
    """Number of first minibatches that the learner only measures, for its normalisation."""

    replay_ratio: Annotated[float, Tag.RESUMABLE] = Field(1.0, ge=0.01, le=100)
    """Optimizer steps of each rank for each env step of the job. More need fewer env steps, and compute more.
    With gossip.method none, only the rank's own env steps count, here and in learning_starts."""
    learning_starts: Annotated[int, Tag.RESUMABLE] = Field(256, ge=1, lt=1 << 31)
    """Number of transitions of all ranks before the first optimizer step; a full buffer is enough too."""
    minibatch_size: Annotated[int, Tag.RESUMABLE] = Field(128, ge=1, le=65_536)
    """Number of transitions in an optimizer step; the ranks of allreduce each draw a part of them."""
    buffer_size: Annotated[int, Tag.RESUMABLE] = Field(1_000_000, ge=1, lt=1 << 31)
    """Maximum number of transitions in the memory of each rank; older ones stay only on disk, also at a resume."""
    initial_bias_std: float = Field(0.1, ge=0, le=10)
    """Standard deviation of the first biases in the hidden layers of an mlp. With 0, a constant observation leaves all
    hidden units at 0, and only the last bias learns."""
    transitions_from: str = ""
    """Folder of an earlier run on the same environment, whose transitions the new run learns from first."""

    def find_obstacle(self, job: Job, problem: Problem | None = None) -> str:
        """Return the first setting that the learner cannot follow. Transitions hold no hidden states."""
        if job.network.recurrent != "none":
            return f"network.recurrent is {job.network.recurrent!r}"
        if job.device.startswith("cuda"):
            return f"device is {job.device!r}"
        return "precision is 'bfloat16'" if job.precision == "bfloat16" else ""

    @property
    def num_idle_steps(self) -> int:
        """Number of first optimizer steps that leave the policy as it is."""
        return self.num_measuring_steps

    def count_steps(self, num_transitions: float, num_parts: int) -> float:
        """Return the number of optimizer steps on the first transitions of a policy that has `num_parts` buffers."""
        return max(num_transitions - min(self.learning_starts, self.buffer_size * num_parts), 0) * self.replay_ratio

    def count_rows(self, job: Job, num_ranks: int) -> int:
        """Return the size of a rank's minibatch. Only ranks that average gradients divide one among them."""
        return math.ceil(self.minibatch_size / (num_ranks if job.gossip.traits.averages_gradients else 1))

    def describe_updates(self, job: Job, num_ranks: int, *, is_resolved: bool, num_done: int = 0) -> list[str]:
        """Return a line on the optimizer steps that are left, and a warning if there are none."""
        num_parts, num_policies = num_buffer_parts(job, num_ranks), 1 if job.gossip.traits.one_policy else num_ranks
        total, done = (self.count_steps(each // num_policies, num_parts) for each in (job.total_env_steps, num_done))
        lines = [
            f"{self.preset}: {describe_simulators(job, num_ranks)}, "
            f"minibatch size {self.count_rows(job, num_ranks):,} on each rank, "
            f"optimizer steps per env step {self.replay_ratio:g}, "
            f"optimizer steps {'left ' * bool(num_done)}on new env steps about {max(total - done, 0):,.0f}"
        ]
        if self.buffer_size * num_parts < self.learning_starts:
            lines.append(
                f"learner.buffer_size is {self.buffer_size:,}, too small for learner.learning_starts of "
                f"{self.learning_starts:,}, so learning starts when the buffer is full"
            )
        if total < 1 + self.num_idle_steps and not self.transitions_from:
            reason = self.explain_no_steps()
            lines.append(f"warning: total_env_steps is {job.total_env_steps:,}, so nothing is learnt; {reason}")
        return lines

    def explain_no_steps(self) -> str:
        """Return the settings that decide when the first optimizer step comes."""
        return (
            f"allow more env steps, lower learner.learning_starts from {self.learning_starts:,}, or raise "
            f"learner.replay_ratio from {self.replay_ratio:g}"
        )


def num_buffer_parts(job: Job, num_ranks: int) -> int:
    """Return the number of buffers over which the transitions of one policy are spread.

    If ranks pass their transitions on, each has all.
    """
    return num_ranks if job.gossip.traits.one_policy and not job.gossip.relays_transitions else 1


class ContinuousSettings(SoapSettings, OffPolicySettings):
    """A learner that trains the mean of continuous actions by SOAP, and explores by a noise that follows a schedule."""

    everyday = (*OffPolicySettings.everyday, "initial_action_std")
    implied = {"rollout_length": 1, "optimizer": "soap", "learning_rate_scaling": "none"}
    num_measuring_steps = 8
    remedy: ClassVar[str]
    """Advice for a run whose return has not risen."""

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

    def diagnose(self, job: Job, symptoms: Symptoms) -> str:
        """Return the settings to change if the return does not rise."""
        if not (symptoms.is_stuck and symptoms.has_episodes):
            return ""
        if (clipped := symptoms.last["clipped_actions"]) > 0.9:
            return f"{clipped:.0%} of actions lie at the bounds of the action space: lower learner.learning_rate"
        return f"check the policy without its noise by `evaluate --greedy`; {self.remedy}"
