"""The settings of all learners that keep transitions."""

import math
from typing import Annotated, ClassVar

from pydantic import Field

from galampi.job.learner_settings import LearnerSettings, Problem
from galampi.job.resolving import describe_simulators
from galampi.job.section import Tag
from galampi.job.settings import Job


class OffPolicySettings(LearnerSettings):
    """The settings of an `Experience`. Such a learner takes its optimizer steps after each step of the simulators."""

    everyday = (*LearnerSettings.everyday, "replay_ratio", "learning_starts", "minibatch_size", "buffer_size")
    in_trial = {"learning_starts": 1}
    num_measuring_steps: ClassVar[int] = 0
    """Number of first minibatches that the learner only measures, for its normalisation."""

    replay_ratio: Annotated[float, Tag.RESUMABLE] = Field(1.0, ge=0.01, le=100)
    """Optimizer steps of each rank for each env step of the job. More need fewer env steps, and compute more."""
    learning_starts: Annotated[int, Tag.RESUMABLE] = Field(256, ge=1, lt=1 << 31)
    """Number of transitions of all ranks before the first optimizer step; a full buffer is enough too."""
    minibatch_size: Annotated[int, Tag.RESUMABLE] = Field(128, ge=1, le=65_536)
    """Number of transitions in an optimizer step; the ranks of allreduce each draw a part of them."""
    buffer_size: Annotated[int, Tag.RESUMABLE] = Field(1_000_000, ge=1, lt=1 << 31)
    """Maximum number of transitions in the memory of each rank; older ones stay only on disk."""
    initial_bias_std: float = Field(0.1, ge=0, le=10)
    """Standard deviation of the first biases in the hidden layers of an mlp. With 0, a constant observation leaves all
    hidden units at 0, and only the last bias learns."""
    transitions_from: str = ""
    """Folder of an earlier run on the same environment, whose transitions the new run learns from first."""

    def find_obstacle(self, job: Job, problem: Problem | None = None) -> str:
        """Return the first setting that the learner cannot follow. Transitions hold no hidden states."""
        if job.network.recurrent != "none":
            return f"network.recurrent is {job.network.recurrent!r}"
        if job.device == "cuda":
            return "device is 'cuda'"
        return "precision is 'bfloat16'" if job.precision == "bfloat16" else ""

    @property
    def num_idle_steps(self) -> int:
        """Number of first optimizer steps that leave the policy as it is."""
        return self.num_measuring_steps

    def count_steps(self, num_transitions: float, num_parts: int) -> float:
        """Return the number of optimizer steps on the first transitions of a policy that has `num_parts` buffers."""
        return max(num_transitions - min(self.learning_starts, self.buffer_size * num_parts), 0) * self.replay_ratio

    def describe_updates(self, job: Job, num_ranks: int, *, is_resolved: bool, num_done: int = 0) -> list[str]:
        """Return a line on the optimizer steps that are left, and a warning if there are none."""
        num_parts, num_policies = num_buffer_parts(job, num_ranks), num_ranks if job.gossip.method == "none" else 1
        total, done = (self.count_steps(each // num_policies, num_parts) for each in (job.total_env_steps, num_done))
        lines = [
            f"{self.preset}: {describe_simulators(job, num_ranks)}, "
            f"minibatch size {math.ceil(self.minibatch_size / num_parts):,} on each rank, "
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

    Ranks that gossip pass their transitions on, so each has all. Allreduce averages gradients, and needs no copies.
    """
    return num_ranks if job.gossip.method == "allreduce" else 1
