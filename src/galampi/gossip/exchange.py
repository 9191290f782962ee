"""Connects the method of a rank with its learner, with the other ranks, and with the job control."""

import math
import zlib
from collections.abc import Callable, Mapping
from dataclasses import asdict
from typing import Any, Protocol

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from galampi.errors import UserError
from galampi.gossip.allreduce import AllReduce
from galampi.gossip.averaging import Int64s, Lerp, PushSum, StepScale, UniformAverage
from galampi.gossip.gossip import Gossip
from galampi.gossip.job_control import JobControl, RepeatableControl
from galampi.gossip.methods import METHODS, MethodSetup, OwnMethod, Step
from galampi.gossip.mpi_mailboxes import Mailboxes, check_equal_graphs
from galampi.gossip.neighbors import Neighbors
from galampi.gossip.repeatable import RepeatableGossip
from galampi.gossip.topology import Topology, edgeless, load_topology
from galampi.gossip.transfers import Transfers
from galampi.gossip.transition_relay import Relay
from galampi.gossip.waiting import Waiting
from galampi.job.settings import GossipSettings
from galampi.runtime.errors_of_ranks import raise_on_all_ranks

METHOD_STATE = "method."
"""Start of the names under which a checkpoint keeps the state of the method, among the state of the learner."""
_CHECKSUM_EVERY = 100
"""Number of optimizer steps between two checks that ranks which average gradients have the same parameters."""
_OF_ONE_RANK = ("generator", "objective_buffers")
"""Parts of a learner's state in which such ranks differ."""


class Participant(Protocol):
    """The parts of a learner that an exchange uses; see `galampi.learning.learner.BaseLearner`."""

    message: NDArray[np.float32]
    gradient: NDArray[np.float32]
    z: NDArray[np.float32]
    parameters: NDArray[np.float32]
    num_exact: int
    num_rare: int
    num_steps: int
    max_rounds: int
    rank_weight: float

    @property
    def is_trained(self) -> NDArray[np.bool_]:
        """Whether the optimizer changes each value of `message`."""

    @property
    def steps_in_bursts(self) -> bool:
        """Whether all optimizer steps on a rollout come before the next env step."""

    @property
    def shares_momentum(self) -> bool:
        """Whether `message` holds the optimizer's running mean of gradients."""

    def optimizer_moments(self) -> Mapping[str, NDArray[Any]]:
        """Return the optimizer's moments by name, as flat arrays that may be changed in place."""

    def compare_gradient(self, message: NDArray[np.float32]) -> None:
        """Store the gradient sketch of another rank's message; the next optimizer step compares it with its own."""

    def state(self) -> dict[str, NDArray[Any]]:
        """Return a copy of the state."""

    def load_state(self, state: dict[str, NDArray[Any]]) -> None:
        """Continue from a state."""


def topology_of(settings: GossipSettings, comm: MPI.Intracomm, *, may_mix: bool = False) -> Topology:
    """Return the graph of a job; it has no edges unless the method gossips or `may_mix`. Collective over comm."""
    with raise_on_all_ranks(comm):
        has_edges = settings.traits.gossips or may_mix
        topology = load_topology(settings.topology, comm.size) if has_edges else edgeless(comm.size)
    check_equal_graphs(comm, topology)
    return topology


class Exchange:
    """One rank's exchange with the others. It calls the hooks of the method, and does the communication they ask for.

    Attributes:
        traits: Traits of the method.
        mailboxes: Mailboxes of this rank. With every method, the job control uses them.
        gossip: Sender and receiver of messages; it has no peers unless the method gossips.
        control: Progress, stopping and heartbeats.
        method: The method.
        num_rounds: Rounds of gossip for each optimizer step. The hooks of the step hold the first, and `take_round`
            is each of the others. The rounds that begin with step k have the numbers from k times this.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        settings: GossipSettings,
        learner: Participant,
        lerp: Lerp,
        is_signalled: Callable[[], bool],
        relay: Relay | None = None,
        seed: int = 0,
        topology: Topology | None = None,
        transfers: Transfers | None = None,
    ) -> None:
        """Join the exchange. Collective over comm.

        `is_signalled` says whether a signal has asked the job to stop. A `topology` replaces that of the settings.
        With `transfers`, the learner's vectors are on a device, in float32, and the method is a built-in one.
        """
        self._comm, self._settings, self._learner, self.traits = comm, settings, learner, settings.traits
        self._step: Step | None = None  # The step whose hook is running.
        self._own_number, self._num_skipped_steps, self._is_send_due, self._has_sent = 0, 0, False, False
        self.num_rounds = settings.count_rounds(comm.size, learner.max_rounds)
        num_of_update = learner.num_steps * self.num_rounds
        topology, z = topology or topology_of(settings, comm, may_mix=settings.is_own), learner.message
        of_gossip = topology if self.traits.gossips else edgeless(comm.size)
        self._transfers, dtype = transfers or Transfers(), np.float32 if transfers else z.dtype
        options: dict[str, Any] = {"form": settings.message, "num_exact": learner.num_exact, "relay": relay}
        self.mailboxes = mailboxes = Mailboxes(comm, of_gossip, len(z), dtype=dtype, transfers=transfers, **options)
        # In step, weights stay near 1, and a peer would wait forever for a skipped message.
        floor = 0 if settings.repeatable else settings.weight_floor
        with raise_on_all_ranks(comm):
            self.gossip = (RepeatableGossip if settings.repeatable and self.traits.gossips else Gossip)(
                self.mailboxes,
                UniformAverage(lerp) if self.traits.gossips and not self.traits.has_weights else PushSum(floor, lerp),
                all_peers=settings.peers == "all",
                delay_updates=settings.delay_updates * num_of_update,
                send_period=settings.every,
                full_period=self.num_rounds,
                num_rare=learner.num_rare,
                drop_probability=settings.drop_probability,
                seed=seed,
                on_message=lambda message: learner.compare_gradient(message.payload),
            )
        self.control = control = (
            RepeatableControl(self.mailboxes, settings, is_signalled, self.gossip, num_of_update)
            if isinstance(self.gossip, RepeatableGossip)
            else JobControl(self.mailboxes, settings, is_signalled)
        )
        num_averages = learner.num_steps if self.traits.averages_gradients else 1
        self._allreduce = AllReduce(comm.Dup(), control.gives_up_average, num_averages, control.has_any_left)

        # Each task must count the same, so the rank's weight goes on what the ranks average. RMSprop and Adam would
        # cancel it on a gradient that stays on its rank.
        shares_gradients = self.traits.averages_gradients or learner.shares_momentum
        place = "gradient" if shares_gradients else "step" if self.traits.gossips else "mean"
        self._task_weights = {"gradient": 1.0, "step": 1.0, "mean": 1.0, place: learner.rank_weight}
        waiting = Waiting(control.gives_up_average, 1)
        self._neighbors = Neighbors(
            comm, topology, z.nbytes, self._task_weights["mean"], waiting, self.meet, lambda: mailboxes.stages
        )

    def start(
        self,
        progress: Int64s,
        update: int,
        weight: float,
        step_scale: dict[str, Any],
        saved: Mapping[str, Any],
        kind: type | None = None,
    ) -> int:
        """Create the method, and return the number of this rank's update. Collective over comm.

        `progress` [n] holds the env steps of all ranks. `weight`, `step_scale` and the `saved` state of learner and
        method come from a checkpoint. The checkpoints of the ranks may differ in age. `kind` is the class of a user's
        method, if the settings cannot name it.
        """
        comm, learner = self._comm, self._learner
        updates: list[int] = comm.allgather(update)
        state = {name.removeprefix(METHOD_STATE): saved[name] for name in saved if name.startswith(METHOD_STATE)}
        if self.traits.averages_gradients:
            own, newest = learner.state(), int(np.argmax(updates))
            shared, state = comm.bcast(({name: own[name] for name in own if name not in _OF_ONE_RANK}, state), newest)
            learner.load_state(own | shared)
            update = max(updates)
        self._num_skipped_steps = (max(updates) - update) * learner.num_steps
        self.mailboxes.progress[:] = progress
        if isinstance(mixing := self.gossip.mixing, PushSum):
            mixing.weight, mixing.step_scale = weight, StepScale(**step_scale)
        arrays = learner.message, learner.is_trained, learner.gradient
        calls = self._average_on_host, self._receive, self._send, self.note_edit, lambda: mixing.weight
        given = (self._settings, comm.rank, comm.size, *arrays, *calls, learner.optimizer_moments, self._neighbors)
        setup = MethodSetup(*given)
        with raise_on_all_ranks(comm):
            self.method = OwnMethod(setup, kind) if self._settings.is_own else METHODS[self._settings.method](setup)
            if state:
                self.method.load_state(state)
            self.state()  # A mistake in it ends the job now, and on all ranks.
        return update

    def state(self) -> dict[str, Any]:
        """Return the push-sum weight, and the states of the step scale and of the method, for a checkpoint."""
        mixing = self.gossip.mixing
        return {
            "weight": mixing.weight,
            "step_scale": asdict(mixing.step_scale) if isinstance(mixing, PushSum) else {},
            "method": {METHOD_STATE + name: values for name, values in self.method.state().items()},
        }

    @property
    def counts(self) -> dict[str, int]:
        """Numbers of messages sent, received and skipped, and of bytes sent, since the start."""
        counts = {name: int(getattr(self.gossip, name).sum()) for name in ("sent", "received", "skipped")}
        return counts | {
            "sent_bytes": sum(each.sent_bytes for each in (self.mailboxes, self._allreduce, self._neighbors))
        }

    def before_step(
        self,
        step: int,
        num_samples: int,
        time_s: float,
        wants_stop: Callable[[], bool],
        learning_rate: float = math.nan,
    ) -> float:
        """Call the hook before an optimizer step, and return the factor on the step. It may wait for other ranks.

        With K steps in an update, those after the rank's u-th rollout have the numbers `step` from u K.
        """
        self._own_number, self._time_s, self._wants_stop, self._has_averaged = step, time_s, wants_stop, False
        self._step = Step(step - self._learner.num_steps + 1 + self._num_skipped_steps, num_samples, learning_rate)
        self._neighbors.step = self._step.number if self.traits.one_policy else None
        if self._task_weights["gradient"] != 1:
            self._learner.gradient[: len(self._learner.parameters)] *= self._learner.rank_weight
        scale = 1.0 if (factor := self.method.before_step(self._step)) is None else factor
        if self.traits.averages_gradients and not self._has_averaged:
            raise UserError(f"gossip.method is {self._settings.method!r}, which must average in every before_step")
        if not self.traits.gossips:
            self.gossip.mixing.moved += scale
        return scale * self._task_weights["step"]

    def after_step(self, time_s: float) -> tuple[list[tuple[int, int, float]], float]:
        """Call the hook after the step; return `Gossip.averaged`, and the mean age of these messages in s."""
        assert self._step
        self._time_s, self._averaged, self._has_sent = time_s, (list[tuple[int, int, float]](), math.nan), False
        self.method.after_step(self._step)
        self._step = self._neighbors.step = None
        return self._averaged

    def note_edit(self, length: float) -> None:
        """Keep older messages from undoing a change of the parameters, of this length, in or just before a step."""
        if not length:
            return
        step = self._own_number + (self._step is None)
        number = step - self._learner.num_steps + 1 + self._num_skipped_steps
        self.gossip.note_edit(length, number, (step + 1) * self.num_rounds - 1)

    def meet(self) -> bool:
        """Wait for all ranks; return False instead if one has left. Raise UserError if they are in different steps."""
        return self._allreduce.average(np.zeros(1), 1.0, 0, stop=False, step=self._step.number if self._step else 0)

    def receive(self, time_s: float) -> bool:
        """Average the messages that have arrived outside the hooks, and return whether there were any."""
        return self.gossip.receive(self._learner.message, time_s + self.control.wait_to_receive())

    def take_round(self, number: int, time_s: float) -> tuple[list[tuple[int, int, float]], float]:
        """End a round between two optimizer steps, after `receive`; return what `after_step` does.

        The round sends if the last step has.
        """
        if self._settings.repeatable and not self._has_sent:
            return [], math.nan
        self.control.wait_to_send()
        age_s = self.gossip.after_step(self._learner.message, number, time_s, sends=self._has_sent)
        return self.gossip.averaged, age_s

    def close(self) -> None:
        """Free the mailboxes and the communicator of the averages. Collective over comm."""
        self._neighbors.close()
        self.mailboxes.free()
        if not self._comm.allreduce(self._allreduce.is_broken):
            self._allreduce.close()

    def _average_on_host(self, array: Any, weight: float) -> bool:
        """Implement `Method.average`."""
        with self._transfers.edit(array) as on_host:
            return self._average(on_host, weight)

    def _average(self, array: Any, weight: float) -> bool:
        if self._step is None or not self.traits.one_policy:
            raise UserError("average is only for before_step and after_step, and needs the trait one_policy")
        if not (isinstance(array, np.ndarray) and array.dtype in (np.float32, np.float64) and array.size):
            found = f"{array.size} values of {array.dtype}" if isinstance(array, np.ndarray) else type(array).__name__
            raise UserError(f"average got {found}; must be a numpy array of float32 or float64 that is not empty")
        if not 0 <= weight < math.inf:
            raise UserError(f"average got the weight {weight}; must be finite, and at least 0")
        number, in_step = self._step.number, self.traits.averages_gradients
        is_checked = in_step and number % _CHECKSUM_EVERY == 0
        checksum = zlib.crc32(self._transfers.read(self._learner.z).data) if is_checked else 0
        own = int(self.mailboxes.progress[self._comm.rank])
        stop = in_step and (self.control.is_stop_asked() or self._wants_stop())
        weight *= self._task_weights["mean"]
        self._has_averaged = self._allreduce.average(array, weight, own, stop=stop, checksum=checksum, step=number)
        if self._has_averaged:
            self.control.note_average(self._allreduce.progress, self._allreduce.stop)
            if self._transfers.is_on_host and np.may_share_memory(array, self._learner.message):
                self.note_edit(math.inf)  # This is an edit even if it comes in every step.
        return self._has_averaged

    @property
    def _is_round(self) -> bool:
        """Whether this step is a round of gossip. In a reproducible job, only the steps that send are."""
        return self._is_send_due or not self._settings.repeatable

    def _receive(self) -> float:
        """Do the part of gossip before the step."""
        assert self._step
        self._is_send_due |= self._step.number % self._settings.every == 0
        if not self._is_round:
            return self.gossip.mixing.scale_step()
        self._time_s += self.control.wait_to_receive()
        return self.gossip.before_step(self._learner.message, self._time_s)

    def _send(self) -> None:
        """Do the part of gossip after the step."""
        if not self._is_round:
            return
        self.control.wait_to_send()
        self._has_sent = sends = self._is_send_due and self._may_send()
        self._is_send_due &= not sends
        number = self._own_number * self.num_rounds
        age_s = self.gossip.after_step(self._learner.message, number, self._time_s, sends=sends)
        self._averaged = self.gossip.averaged, age_s

    def _may_send(self) -> bool:
        """Return whether a message that is due is sent now. Within a burst of steps, push-sum only answers messages.

        Peers that wait for slow simulators read nothing. A rank that sent to them anyway would soon have no weight
        left, and `StepScale` would lengthen its steps. A message after the first step shows that peers learn.
        """
        learner = self._learner
        if not (learner.steps_in_bursts and self.traits.has_weights) or self._settings.repeatable:
            return True
        position = self._own_number % learner.num_steps
        return position == learner.num_steps - 1 or (position > 0 and self.gossip.has_received)
