"""The four values of `gossip.method` behind one interface, `Exchange`.

An optimizer step of every method is

    gradient -> exchange.before_step -> step -> exchange.after_step

|  method    | before_step              | after_step               |
|------------|--------------------------|--------------------------|
|  push-sum  | average arrived messages | send                     |
|  gala      |                          | send, and then average   |
|  allreduce | average the gradients    |                          |
|  none      |                          |                          |
"""

import math
import time
import zlib
from collections.abc import Callable
from dataclasses import asdict
from typing import Any, ClassVar, Protocol

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from galampi.errors import LostRankError
from galampi.gossip.allreduce import AllReduce
from galampi.gossip.averaging import Int64s, Lerp, PushSum, StepScale, UniformAverage
from galampi.gossip.end_timeout import timeout_after_signal_s
from galampi.gossip.exchange import Gossip
from galampi.gossip.heartbeats import Heartbeats
from galampi.gossip.mpi_mailboxes import Mailboxes
from galampi.gossip.relay import Relay
from galampi.gossip.repeatable import RepeatableGossip
from galampi.gossip.topology import topology_of
from galampi.gossip.waiting import Waiting
from galampi.job import settings
from galampi.runtime.errors_of_ranks import raise_on_all_ranks

_CHECKSUM_EVERY = 100
"""Number of optimizer steps between two checks that the ranks of allreduce have the same parameters."""
_OF_ONE_RANK = ("generator", "objective_buffers")
"""Parts of a learner's state in which the ranks of allreduce differ."""
_MIN_WAIT_S = 0.01
"""Time before which a wait does not read heartbeats, so that short waits poll fast."""


class Participant(Protocol):
    """The parts of a learner that an exchange uses; see `galampi.learning.BaseLearner`."""

    message: NDArray[np.float32]
    gradient: NDArray[np.float32]
    z: NDArray[np.float32]
    num_exact: int
    num_steps: int

    @property
    def steps_in_bursts(self) -> bool:
        """Whether all optimizer steps on a rollout come before the next env step."""

    def compare_gradient(self, message: NDArray[np.float32]) -> None:
        """Store the gradient sketch of another rank's message; the next optimizer step compares it with its own."""

    def state(self) -> dict[str, NDArray[Any]]:
        """Return a copy of the state."""

    def load_state(self, state: dict[str, NDArray[Any]]) -> None:
        """Continue from a state."""


class Exchange:
    """One rank's exchange with the others, by push-sum or gala. Subclasses implement the other methods.

    Attributes:
        mailboxes: Mailboxes of this rank. Every method uses them to stop and to end a job.
        gossip: Sender and receiver of messages; it has no peers if the method sends none.
        heartbeats: Signs of life during long rollouts.
    """

    trains_one_policy: ClassVar[bool] = True
    """Whether the ranks learn together, and know each other's progress."""
    sends_parameters: ClassVar[bool] = True
    """Whether the ranks send their parameters to each other."""
    is_synchronous: ClassVar[bool] = False
    """Whether each optimizer step needs all ranks."""
    _gossip_class: ClassVar[type[Gossip]] = Gossip

    def __init__(
        self,
        comm: MPI.Intracomm,
        options: settings.GossipSettings,
        learner: Participant,
        lerp: Lerp,
        is_signalled: Callable[[], bool],
        relay: Relay | None = None,
    ) -> None:
        """Join the exchange. Collective over comm; `is_signalled` says whether a signal has asked the job to stop."""
        self._comm, self._options, self._learner, self._is_signalled = comm, options, learner, is_signalled
        topology = topology_of(options.method, options.topology, comm.size)
        self.mailboxes = Mailboxes(
            comm, topology, learner.message.size, form=options.message, num_exact=learner.num_exact, relay=relay
        )
        self.heartbeats = Heartbeats(self.mailboxes, options.silent_after_s)
        with raise_on_all_ranks(comm):
            self.gossip = self._gossip_class(
                self.mailboxes,
                self._make_mixing(lerp),
                all_peers=options.peers == "all",
                # Each optimizer step is a round of gossip.
                delay_updates=options.delay_updates * learner.num_steps,
                on_message=lambda message: learner.compare_gradient(message.payload),
            )

    def _make_mixing(self, lerp: Lerp) -> PushSum | UniformAverage:
        if self._options.method == "gala":
            return UniformAverage()
        # In step, weights stay near 1, and a peer would wait forever for a skipped message.
        return PushSum(0 if self._options.repeatable else self._options.weight_floor, lerp)

    def start(self, progress: Int64s, update: int, weight: float, step_scale: dict[str, Any]) -> int:
        """Set the state at the start of training, and return the number of this rank's update. Collective over comm.

        `progress` [n] holds the env steps of all ranks. `weight` and `step_scale` come from `state`.
        """
        self.mailboxes.progress[:] = progress
        if isinstance(mixing := self.gossip.mixing, PushSum):
            mixing.weight, mixing.step_scale = weight, StepScale(**step_scale)
        return update

    def state(self) -> dict[str, Any]:
        """Return the push-sum weight and the state of the step scale, for a checkpoint."""
        mixing = self.gossip.mixing
        return {"weight": mixing.weight, "step_scale": asdict(mixing.step_scale) if isinstance(mixing, PushSum) else {}}

    def before_step(self, step: int, num_samples: int, time_s: float, wants_stop: Callable[[], bool]) -> float:
        """Exchange before optimizer step number `step`, whose gradient is the mean over `num_samples` rows.

        Return the factor on the step. One-sided, or collective if the method `is_synchronous`.
        """
        return self.gossip.before_step(self._learner.message, time_s)

    def after_step(self, step: int, time_s: float) -> float:
        """Exchange after an optimizer step; return the mean age of the averaged messages in s, or NaN. One-sided."""
        return self.gossip.after_step(self._learner.message, step, time_s, sends=self._sends_after(step))

    def budget(self, total_env_steps: int, retired_env_steps: int) -> tuple[int, int]:
        """Return the env steps that are done, as far as this rank knows, and the number at which it stops."""
        return int(sum(self.mailboxes.progress.tolist())) + retired_env_steps, total_env_steps

    def ends_rollout(self, *, is_interrupted: bool, is_finished: bool) -> bool:
        """Return whether the running rollout ends now; `must_stop` then holds after its update. One-sided."""
        return self.mailboxes.poll_stop(wants_stop=is_interrupted or is_finished)

    def must_stop(self, *, is_interrupted: bool, is_finished: bool, fraction_done: float) -> bool:
        """Return whether this rank stops training. An interrupted or finished rank stops all others. One-sided."""
        return self.ends_rollout(is_interrupted=is_interrupted, is_finished=is_finished)

    @property
    def has_stopped(self) -> bool:
        """Whether the exchange has ended within an update, which ends the rollout."""
        return False

    @property
    def num_updates_to_stop(self) -> int:
        """Number of updates that other ranks may still need when this rank stops."""
        return 1

    def _sends_after(self, step: int) -> bool:
        """Return whether to send after an optimizer step. Within a burst of steps, push-sum only answers messages.

        Peers that wait for slow simulators read nothing. A rank that sent to them anyway would soon have no weight
        left, and `StepScale` would lengthen its steps. A message after the first step shows that peers learn.
        """
        learner, options = self._learner, self._options
        if not learner.steps_in_bursts or options.method != "push-sum" or options.repeatable:
            return True
        position = step % learner.num_steps
        return position == learner.num_steps - 1 or (position > 0 and self.gossip.has_received)

    def _is_silent(self, waited_s: float, own_s: float) -> bool:
        """Return whether to give up waiting for a rank; `own_s` is this rank's typical time for an update."""
        if waited_s < _MIN_WAIT_S:
            return False
        quiet_s, promised_s = min(waited_s, self.heartbeats.quiet_s()), self.mailboxes.promised_s
        if self._is_signalled():
            self.mailboxes.announce_stop()  # This ends the heartbeats of a rank whose simulator hangs.
            return quiet_s > timeout_after_signal_s(promised_s)
        return quiet_s > max(self._options.silent_after_s, 2 * own_s, promised_s)


class RepeatableExchange(Exchange):
    """Push-sum or gala with `gossip.repeatable`. Its steps wait for peers."""

    _gossip_class = RepeatableGossip
    gossip: RepeatableGossip
    _lost: LostRankError | None = None

    def start(self, progress: Int64s, update: int, weight: float, step_scale: dict[str, Any]) -> int:
        """Set the state at the start of training."""
        self._waiting = Waiting(self._is_silent, self._learner.num_steps)
        return super().start(progress, update, weight, step_scale)

    def before_step(self, step: int, num_samples: int, time_s: float, wants_stop: Callable[[], bool]) -> float:
        """Wait for the messages of the last step, and take them."""
        self._waiting.begin_step()
        started_s = time.monotonic()
        self._wait_until(self.gossip.may_receive)
        return super().before_step(step, num_samples, time_s + time.monotonic() - started_s, wants_stop)

    def after_step(self, step: int, time_s: float) -> float:
        """Wait for free mailboxes, and send."""
        self._wait_until(self.gossip.may_send)
        return super().after_step(step, time_s)

    def must_stop(self, *, is_interrupted: bool, is_finished: bool, fraction_done: float) -> bool:
        """Return whether this rank stops training. Raise LostRankError if a peer has been silent."""
        if self._lost:
            raise self._lost
        return self.ends_rollout(is_interrupted=is_interrupted, is_finished=is_finished)

    def ends_rollout(self, *, is_interrupted: bool, is_finished: bool) -> bool:
        """Return whether this rank has stopped."""
        if is_interrupted or is_finished:
            self.gossip.stop()
        return self._stop_after_signal()

    @property
    def has_stopped(self) -> bool:
        """Whether an in-peer or a signal has stopped this rank."""
        return self.gossip.has_stopped

    @property
    def num_updates_to_stop(self) -> int:
        """Number of updates in which a stop reaches all ranks, by one hop in each optimizer step."""
        num_hops = self._comm.size if self._options.topology == "ring" else len(self.gossip.sent) + 1
        return math.ceil(num_hops / self._learner.num_steps)

    def _wait_until(self, is_ready: Callable[[], bool]) -> None:
        try:
            self._waiting.until(lambda: is_ready() or self._stop_after_signal())
        except LostRankError as error:
            # Finish the step alone, so that its update is recorded.
            self._lost = error
            self.gossip.stop()

    def _stop_after_signal(self) -> bool:
        """Stop at once if any rank has caught a signal or lost a peer; return whether this rank has stopped."""
        if self.mailboxes.poll_stop(wants_stop=self._is_signalled()):
            self.gossip.stop()
        return self.has_stopped


class NoExchange(Exchange):
    """Independent learners, `none`. Each takes an equal part of the env steps, and finishes by itself."""

    trains_one_policy = sends_parameters = False

    def budget(self, total_env_steps: int, retired_env_steps: int) -> tuple[int, int]:
        """Return this rank's own env steps, and its part of all."""
        return int(self.mailboxes.progress[self._comm.rank]), math.ceil(total_env_steps / self._comm.size)

    def ends_rollout(self, *, is_interrupted: bool, is_finished: bool) -> bool:
        """Return whether this rank stops training; only an interruption stops the others too."""
        return self.mailboxes.poll_stop(wants_stop=is_interrupted) or is_finished


class GradientAverage(Exchange):
    """Synchronous averaging of gradients, `allreduce`."""

    sends_parameters, is_synchronous = False, True

    def start(self, progress: Int64s, update: int, weight: float, step_scale: dict[str, Any]) -> int:
        """Copy the learner of the rank with the most updates to all ranks, because checkpoints may differ in age."""
        comm, learner = self._comm, self._learner
        self._allreduce = AllReduce(comm, self._is_wait_over, learner.num_steps)
        updates: list[int] = comm.allgather(update)
        state = learner.state()
        shared = {name: values for name, values in state.items() if name not in _OF_ONE_RANK}
        learner.load_state(state | comm.bcast(shared, root=int(np.argmax(updates))))
        return super().start(progress, max(updates), weight, step_scale)

    def before_step(self, step: int, num_samples: int, time_s: float, wants_stop: Callable[[], bool]) -> float:
        """Replace the gradient by the mean over the samples of all ranks; raise LostRankError if one is silent."""
        learner, progress = self._learner, self.mailboxes.progress
        checksum = zlib.crc32(learner.z.data) if step % _CHECKSUM_EVERY == 0 else 0
        own = int(progress[self._comm.rank])
        stop = self.mailboxes.poll_stop(wants_stop=self._is_signalled()) or wants_stop()
        self._allreduce.average(learner.gradient, num_samples, own, stop=stop, checksum=checksum)
        progress[:] = self._allreduce.progress
        return super().before_step(step, num_samples, time_s, wants_stop)

    def must_stop(self, *, is_interrupted: bool, is_finished: bool, fraction_done: float) -> bool:
        """Return whether all ranks stop. They must do so after the same step, or some would wait in the next one."""
        return self._allreduce.stop or fraction_done >= 1

    def _is_wait_over(self, waited_s: float, own_s: float) -> bool:
        return self._is_silent(waited_s, own_s) or self.mailboxes.loss_announced


METHODS: dict[str, type[Exchange]] = {
    "push-sum": Exchange,
    "gala": Exchange,
    "allreduce": GradientAverage,
    "none": NoExchange,
}
"""Class for each value of `gossip.method`."""


def exchange_class(options: settings.GossipSettings) -> type[Exchange]:
    """Return the class for some settings. Methods without messages are repeatable as they are."""
    method = METHODS[options.method]
    return RepeatableExchange if options.repeatable and method.sends_parameters else method
