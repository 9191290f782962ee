"""The interface between a learner and the training loop. Each folder in `algorithms/` implements it."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

import numpy as np

from galampi.environments.simulators import Spaces
from galampi.job import Job
from galampi.learning.backend import PLAIN, Backend
from galampi.learning.flat_vector import PARAMETERS, WITH_GRADIENT, Part
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.off_policy.experience import Experience
from galampi.learning.policy import TrainablePolicy
from galampi.learning.rollouts.rollout import Rollout


class Context(NamedTuple):
    """The rank that a learner is created for. Every learner is called with a resolved job and this."""

    spaces: Spaces  # Observations and actions of one simulator.
    seed: int  # Seed of the initial parameters, the same on all ranks.
    action_seed: int | tuple[int, ...] = 0  # Seed of actions and minibatches, another on each rank.
    num_ranks: int = 1
    num_simulators: int = 1  # Simulators that one policy learns from.
    device: str = "cpu"
    precision: str = "float32"
    backend: Backend = PLAIN
    has_tasks: bool = False  # Whether the gradients of the ranks may come from different tasks.

    def make_policy(self, job: Job, network: ActorCritic, reserved: Mapping[Part, int]) -> TrainablePolicy:
        """Move a network into a new flat vector, which also has the `reserved` parts."""
        place: dict[str, Any] = {"device": self.device, "precision": self.precision, "backend": self.backend}
        return TrainablePolicy(job, network, action_seed=self.action_seed, reserved=reserved, **place)


class Losses(NamedTuple):
    """Loss terms without their coefficients, as means over the valid rows of a minibatch; NaN if no row is valid."""

    policy_loss: float = math.nan
    value_loss: float = math.nan
    entropy: float = math.nan  # In nats.
    approx_kl: float = math.nan  # Only of PPO, whose steps move away from the policy that acted.
    clip_fraction: float = math.nan
    terms: Mapping[str, float] = {}  # Further terms by name; each gets a column and a figure.


class Rows(Protocol):
    """A minibatch, as far as the training loop knows it."""

    @property
    def num_valid(self) -> int:
        """Number of rows that the gradient is a mean of."""


RowsT = TypeVar("RowsT", bound=Rows)


class BaseLearner(ABC, Generic[RowsT]):
    """Learner of one rank. It takes `num_steps` optimizer steps after each rollout.

    An optimizer step is `compute_gradient`, `apply_gradient` and `refresh`. Between these calls the exchange with
    other ranks may change `gradient` or `message`. All arrays are views of one `FlatVector`.

    Attributes:
        policy: Network, with its normalisation and random generator.
        num_steps: Optimizer steps per rollout.
        z: `policy.z`.
        parameters: Parameters of the learner's own modules, then those of the policy.
        message: Vector that ranks average: `parameters`, the running moments, and what `gossip.match_allreduce` adds.
        num_exact: Number of values at the end of `message` that must not be compressed: all but the parameters.
        gradient: Gradient of `parameters`, then the batch means for the running moments.
        step_norm: Norm of the last optimizer step.
        weight: Push-sum weight of this rank, which the training loop sets before each `apply_gradient`.
        rank_weight: Factor on this rank's gradient, by which a task counts the same on few ranks as on many.
        simulator_weights: [B] float32 with mean 1, factors on the rows of a rollout, by which tasks count the same;
            None if all are 1. A learner with a buffer needs none, because the buffer draws by task.
        is_fine_tuning: Whether the run began with the policy of another; it is set after `load_state`.
        experience: Transitions that the learner keeps, which the run then stores and relays; None if it keeps none.
        bonus: Function that returns additions [T, B] to the rewards of a rollout, for the collector; or None.
        info_keys: Numbers of the info that the learner asks for, for the collector.
    """

    weight, rank_weight, is_fine_tuning = 1.0, 1.0, False
    simulator_weights: np.ndarray | None = None
    experience: Experience[Any] | None = None
    bonus: Callable[[Rollout], np.ndarray] | None = None
    info_keys: Sequence[str] = ()

    def __init__(self, policy: TrainablePolicy, message: np.ndarray, num_steps: int) -> None:
        self.policy, self.message, self.num_steps = policy, message, num_steps
        self.z, self.parameters = policy.z, policy.vector.values(*PARAMETERS)
        self.gradient = policy.vector.gradient(*WITH_GRADIENT)
        self.num_exact = message.size - self.parameters.size
        self.step_norm = math.nan

    @abstractmethod
    def minibatches(self, rollout: Rollout) -> Iterator[RowsT | None]:
        """Take in a rollout, and return the minibatches of the next `num_steps` optimizer steps.

        The caller takes each minibatch just before its step, and may collect the next rollout after the first step.
        None stands for a step with a zero gradient.
        """

    @abstractmethod
    def compute_gradient(self, batch: RowsT, fraction_done: float = 0.0) -> Losses:
        """Write the gradient of a minibatch into `gradient`, after a fraction in [0, 1] of the job's env steps."""

    @abstractmethod
    def learning_rate(self, fraction_done: float) -> float:
        """Return the learning rate after a fraction in [0, 1] of the job's env steps."""

    @abstractmethod
    def apply_gradient(self, learning_rate: float, scale: float = 1.0) -> float:
        """Take an optimizer step, times `scale`. Return the gradient's norm; raise UserError if it is not finite."""

    @abstractmethod
    def statistics(self) -> dict[str, float]:
        """Return this learner's own columns of the table of updates."""

    @abstractmethod
    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of the state for a checkpoint.

        A resume on another number of ranks averages each array, except those of bytes: they come from one rank.
        """

    @abstractmethod
    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`; raise UserError if it belongs to another network or objective.

        Only `z` is required: checkpoints of earlier releases and stored policies lack some of the other parts.
        """

    @property
    def is_trained(self) -> np.ndarray:
        """Whether the optimizer changes each value of `message`; not so for statistics and frozen parameters."""
        is_trained = np.zeros(self.message.size, np.bool_)
        for parameter, view in self.policy.vector.views.items():
            start = (view.data_ptr() - self.message.ctypes.data) // self.message.itemsize
            is_trained[start : start + view.numel()] = parameter.requires_grad
        return is_trained

    def copy_shared_parameters(self) -> np.ndarray:
        """Return a copy of `parameters` in which those of `gossip.local` are 0."""
        with self.policy.vector.local.hidden():
            return self.parameters.copy()

    @property
    def steps_in_bursts(self) -> bool:
        """Whether all optimizer steps on a rollout come before the next env step."""
        return self.experience is not None

    @property
    def has_changed_policy(self) -> bool:
        """Whether the last optimizer step has changed how the policy acts."""
        return bool(self.step_norm > 0)

    @property
    def is_behind(self) -> bool:
        """Whether stored env steps wait to be learnt. The training loop then calls `catch_up` instead of collecting."""
        return bool(self.experience and self.experience.backlog)

    def catch_up(self) -> Iterator[RowsT | None]:
        """Return the minibatches of an update without new env steps."""
        return self.experience.catch_up() if self.experience else iter(())

    def compare_gradient(self, message: np.ndarray) -> None:
        """Take the gradient sketch from another rank's `message`, if this learner sends one."""

    def follow_schedules(self, fraction_done: float) -> None:
        """Set what follows a schedule, other than the learning rate; `apply_gradient` comes next."""

    def refresh(self) -> None:
        """Copy the current parameters to the network's working copies."""
        self.policy.refresh()

    @property
    def constants(self) -> np.ndarray:
        """Buffers of a user's network as bytes, [C] uint8; empty for built-in networks."""
        return self.policy.constants.to_bytes()
