"""The shell of all off-policy learners. A subclass adds its networks, its loss and its optimizer step."""

from abc import abstractmethod
from collections.abc import Callable, Iterator

import numpy as np

from galampi.job import Job
from galampi.learning.flat_vector import Part
from galampi.learning.learner import BaseLearner, Context, Networks, Rows
from galampi.learning.nan_check import finite_norm
from galampi.learning.off_policy.buffer import TransitionBuffer
from galampi.learning.off_policy.experience import Experience
from galampi.learning.rollouts.rollout import Rollout
from galampi.learning.torch_switches import uses_default_switches


@uses_default_switches
class BufferLearner[RowsT: Rows](BaseLearner[RowsT]):
    """Adds each rollout to a buffer, and learns from minibatches of that.

    Ranks that gossip share the optimizer's moments, but do not lengthen their steps as PPO's do: long steps are safe
    only if a message follows each.
    """

    experience: Experience[RowsT]
    _measures_rollouts = True
    """Whether the moments of the rewards come from rollouts; otherwise the subclass takes them from minibatches."""

    def __init__(
        self,
        job: Job,
        context: Context,
        networks: Networks,
        num_statistics: int,
        make_buffer: Callable[[np.random.Generator], TransitionBuffer[RowsT]],
    ) -> None:
        """Reserve `num_statistics` running values in the flat vector. `make_buffer` is called once `policy` exists."""
        reserved: dict[Part, int] = {"learner_statistics": num_statistics}
        super().__init__(
            job, context, networks, reserved, networks.optimizer.num_moments * job.gossip.matches_allreduce
        )
        buffer = make_buffer(np.random.default_rng(context.action_seed))
        self.experience = Experience(self.policy, buffer, context.num_ranks)
        self.num_steps, self._num_learnt = self.experience.num_steps, 0

    @abstractmethod
    def _step_moments(self, scale: float) -> None:
        """Move the running moments towards the batch means in the gradient vector."""

    @abstractmethod
    def _step_parameters(self, learning_rate: float, scale: float, gradient_norm: float) -> float:
        """Take an optimizer step with a gradient that is finite and not 0; return the norm of the step."""

    def minibatches(self, rollout: Rollout) -> Iterator[RowsT]:
        """Add a rollout to the buffer, and return the minibatches that are due."""
        if self._measures_rollouts:
            ends = rollout.terminated, rollout.truncated
            self.policy.normalization.normalize_rewards(rollout.rewards, *ends, rollout.valid)
        return self.experience.minibatches(rollout)

    def learning_rate(self, fraction_done: float) -> float:
        """Return the learning rate after a fraction of the job's env steps."""
        return self.policy.job.learner.scheduled_learning_rate(self.experience.fraction_learnt(fraction_done))

    def apply_gradient(self, learning_rate: float, scale: float = 1.0) -> float:
        """Update the running moments, and take an optimizer step. A zero gradient changes no parameter."""
        self._step_moments(scale)
        gradient_norm: float = finite_norm(self._of_parameters, self.policy.job)
        self.step_norm = self._step_parameters(learning_rate, scale, gradient_norm) if gradient_norm else 0.0
        return gradient_norm

    def statistics(self) -> dict[str, float]:
        """Return the size of the buffer, and the number of minibatches that were learnt."""
        return {"buffer_transitions": len(self.experience.buffer), "replayed_minibatches": self._num_learnt}

    def _arrays(self) -> dict[str, np.ndarray]:
        """Return the backlog. The transitions are stored apart."""
        return {"backlog": self.experience.backlog}
