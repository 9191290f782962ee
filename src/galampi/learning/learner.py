"""The interface between a learner and the training loop. Each folder in `algorithms/` implements it."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
from torch import Tensor, nn

from galampi.environments.simulators import Spaces
from galampi.job import Job
from galampi.job.user_modules import explain_user_errors
from galampi.learning.arrays import Number, Values, assign, to_host
from galampi.learning.flat_vector import PARAMETERS, WITH_GRADIENT, Part, count_values
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.networks.user_network import buffers_of, from_bytes, to_bytes
from galampi.learning.off_policy.experience import Experience
from galampi.learning.optimizers.optimizer import Optimizer
from galampi.learning.optimizers.own_optimizer import OwnOptimizer
from galampi.learning.optimizers.soap import Soap
from galampi.learning.policy import PLAIN, Backend, TrainablePolicy
from galampi.learning.rollouts.rollout import Rollout
from galampi.learning.torch_switches import with_default_switches

AnyOptimizer = Optimizer | Soap | OwnOptimizer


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
    lives_on_device: bool = False  # Whether the flat vector is on `device`, and not only the trunks.


class Networks(NamedTuple):
    """The new networks of a learner, and their optimizer."""

    network: ActorCritic
    module: nn.Module  # See `BaseLearner`.
    optimizer: AnyOptimizer
    named: Iterable[tuple[str, Tensor]]  # All parameters, by their names for `gossip.local`.
    subject: str = "the learner"  # Begins the errors about `module`.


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


class BaseLearner[RowsT: Rows](ABC):
    """Learner of one rank. It takes `num_steps` optimizer steps after each rollout.

    An optimizer step is `compute_gradient`, `apply_gradient` and `refresh`. Between these calls the exchange with
    other ranks may change `gradient` or `message`. All arrays are views of one `FlatVector`. If that is on a
    device, they are tensors, and so are the losses, norms and statistics.

    Attributes:
        policy: Network, with its normalisation and random generator.
        module: Networks that only training needs, such as critics or a user's objective.
        num_steps: Optimizer steps per rollout.
        z: `policy.z`.
        parameters: Parameters of `module`, then those of the policy.
        message: Vector that ranks average: `parameters`, the running moments, and what `gossip.match_allreduce` adds.
        num_exact: Number of values at the end of `message` that must not be compressed: all but the parameters.
        num_rare: Number of these that travel only once for each optimizer step, however many rounds it has: the
            optimizer's moments, and the statistics too if they are as large as an image.
        max_rounds: Largest number of rounds for each optimizer step that `gossip.rounds = "auto"` may choose.
        shares_momentum: Whether `message` holds all moments of the optimizer, and so its running mean of gradients.
        gradient: Gradient of `parameters`, then the batch means for the running moments.
        step_norm: Norm of the last optimizer step.
        rank_weight: Weight of this rank in the exchange, by which a task counts the same on few ranks as on many.
        simulator_weights: [B] float32 with mean 1, factors on the rows of a rollout, by which tasks count the same;
            None if all are 1. An off-policy learner needs none, because its buffer draws by task.
        is_fine_tuning: Whether the run began with the policy of another; it is set after `load_state`.
        first_fraction: Fraction of the job's env steps that was done at this start or resume.
        experience: Transitions that the learner keeps, which the run then stores and relays; None if it keeps none.
        bonus: Function that returns additions [T, B] to the rewards of a rollout, for the collector; or None.
        info_keys: Numbers of the info that the learner asks for, for the collector.
    """

    num_steps: int
    max_rounds = 1
    rank_weight, is_fine_tuning, first_fraction = 1.0, False, 0.0
    simulator_weights: np.ndarray | None = None
    experience: Experience[Any] | None = None
    bonus: Callable[[Rollout], np.ndarray] | None = None
    info_keys: Sequence[str] = ()

    def __init__(
        self, job: Job, context: Context, networks: Networks, reserved: Mapping[Part, int], num_shared_moments: int
    ) -> None:
        """Move the networks into one flat vector.

        `reserved` has the sizes of the learner's further parts of that vector. A message holds the first
        `num_shared_moments` values of the optimizer's moments.
        """
        network, module, optimizer, named, subject = networks
        self.module, self._optimizer, self._subject = module, optimizer, subject
        of_policy = set(network.parameters())
        own = [each for each in module.parameters() if each not in of_policy]
        sizes: dict[Part, int] = {"learner": count_values(own), "optimizer": optimizer.num_moments, **reserved}
        place = {name: getattr(context, name) for name in ("device", "precision", "backend", "lives_on_device")}
        self.policy = policy = TrainablePolicy(job, network, action_seed=context.action_seed, reserved=sizes, **place)
        policy.vector.attach("learner", own)
        policy.attachments.watch(subject, module)
        policy.vector.keep_local(job.gossip.local, named)
        optimizer.attach(policy.vector)
        self.z, self.parameters = policy.z, policy.vector.values(*PARAMETERS)
        self.gradient, self._of_parameters = policy.vector.gradient(*WITH_GRADIENT), policy.vector.gradient(*PARAMETERS)
        self.message = policy.vector.message(num_shared_moments)
        self.shares_momentum = num_shared_moments == optimizer.num_moments > 0
        self.num_exact = len(self.message) - len(self.parameters)
        self.num_rare = self.num_exact if policy.normalization.images else len(self.message) - len(self.gradient)
        self.step_norm: Number = math.nan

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
    def apply_gradient(self, learning_rate: Number, scale: float = 1.0) -> Number:
        """Take an optimizer step, times `scale`. Return the gradient's norm; raise UserError if it is not finite."""

    @abstractmethod
    def statistics(self) -> dict[str, float]:
        """Return this learner's own columns of the table of updates."""

    @abstractmethod
    def _arrays(self) -> dict[str, Values]:
        """Return the learner's own arrays that a checkpoint holds, by their names there."""

    @with_default_switches
    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of the state for a checkpoint.

        A resume on another number of ranks averages each array, except those of bytes: they come from one rank.
        """
        arrays = {"z": self.z, "constants": self.constants} | self._arrays()
        state = {name: to_host(values).copy() for name, values in arrays.items() if len(values)}
        state |= self._optimizer.state()
        if buffers := buffers_of(self.module):
            state["objective_buffers"] = to_bytes(buffers)
        return state

    @with_default_switches
    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`; raise UserError if it belongs to another network or objective.

        Only `z` is required: checkpoints of earlier releases and stored policies lack some of the other parts.
        """
        self.policy.load(state["z"], state.get("constants"))
        with explain_user_errors(f"{self._subject}, which does not fit the run:"):
            for name, values in self._arrays().items():
                if name in state:
                    assign(values, np.reshape(state[name], values.shape))
            if "objective_buffers" in state and buffers_of(self.module):
                self.module.load_state_dict(from_bytes(state["objective_buffers"]), strict=False)
        self._optimizer.load_state(state)

    @property
    def is_trained(self) -> np.ndarray:
        """Whether the optimizer changes each value of `message`; not so for statistics and frozen parameters."""
        is_trained = np.zeros(len(self.message), np.bool_)
        for parameter, span in self.policy.vector.spans.items():
            is_trained[span] = parameter.requires_grad
        return is_trained

    def optimizer_moments(self) -> Mapping[str, np.ndarray]:
        """Return flat views of the optimizer's moments, by name."""
        return self._optimizer.moments

    def copy_shared_parameters(self) -> np.ndarray:
        """Return a copy of `parameters` in which those of `gossip.local` are 0."""
        with self.policy.vector.local.hidden():
            return to_host(self.parameters).copy()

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

    def compare_gradient(self, message: np.ndarray) -> None:  # noqa: B027
        """Take the gradient sketch from another rank's `message`, if this learner sends one."""

    def follow_schedules(self, fraction_done: float) -> None:  # noqa: B027
        """Set what follows a schedule, other than the learning rate; `apply_gradient` comes next."""

    def refresh(self) -> None:
        """Copy the current parameters to the network's working copies."""
        self.policy.refresh()

    @property
    def constants(self) -> np.ndarray:
        """Buffers of a user's network as bytes, [C] uint8; empty for built-in networks."""
        return self.policy.constants.to_bytes()
