"""Job control: how far the job has come, when a rank stops, and how long it waits. No method sees any of this.

The traits of the method decide the rules:

|  traits              | progress of other ranks         | end of the env steps               |
|----------------------|---------------------------------|------------------------------------|
|  gossips             | arrives with messages           | the first rank stops all           |
|  averages_gradients  | arrives with each step          | all ranks stop after the same step |
|  only one_policy     | estimated between two averages  | each rank finishes its own part    |
|  not one_policy      | unknown                         | each rank finishes its own part    |
"""

import math
import time
from collections.abc import Callable

from galampi.errors import LostRankError
from galampi.gossip.averaging import Int64s
from galampi.gossip.mailbox_protocol import MailboxRules, Stage
from galampi.gossip.repeatable import RepeatableGossip
from galampi.gossip.waiting import SIGNAL_TIMEOUT_S, Waiting, timeout_after_signal_s
from galampi.job.settings import GossipSettings

_MIN_WAIT_S = 0.01
"""Time before which a wait does not read heartbeats, so that short waits poll fast."""
_BEATS_PER_TIMEOUT = 4
_STEP_FACTOR = 3
"""A rank promises its next heartbeat within this multiple of its longest env step, if the timeout is shorter."""


class Heartbeats:
    """Sends the heartbeats of a rank, and listens to those of the others. Ranks with short rollouts send none."""

    def __init__(self, mailboxes: MailboxRules, silent_after_s: float) -> None:
        self._mailboxes, self._period_s = mailboxes, silent_after_s / _BEATS_PER_TIMEOUT
        self._promised_s, self._num_heard, self._heard_s = 0.0, 0, -math.inf
        self.postpone()

    @property
    def timeout_s(self) -> float:
        """Minimum time for which the other ranks wait for this one at the normal end of a job."""
        return max(self._period_s * _BEATS_PER_TIMEOUT, self._promised_s, SIGNAL_TIMEOUT_S)

    def postpone(self) -> None:
        """Start a period, because an update shows as much as a heartbeat."""
        self._due_s = time.monotonic() + self._period_s

    def send_if_due(self, step_s: float) -> None:
        """Note an env step that took this long. One-sided; does not wait."""
        has_slowed = _STEP_FACTOR * step_s > max(2 * self._promised_s, self._period_s)
        self._promised_s = max(self._promised_s, _STEP_FACTOR * step_s)
        if has_slowed or time.monotonic() >= self._due_s:
            self._mailboxes.beat(self._promised_s)
            self.postpone()

    def quiet_s(self) -> float:
        """Return the time since this method found a new heartbeat of another rank."""
        if (num_heard := int(self._mailboxes.num_beats.sum())) != self._num_heard:
            self._num_heard, self._heard_s = num_heard, time.monotonic()
        return time.monotonic() - self._heard_s


class JobControl:
    """One rank's view of the job. All calls are one-sided, and wait only if their name says so.

    Attributes:
        heartbeats: Signs of life between updates.
        has_stopped: Whether the exchange has ended within an update, which ends the rollout.
        num_updates_to_stop: Number of updates that other ranks may still need when this rank stops.
    """

    has_stopped, num_updates_to_stop = False, 1
    _lost: LostRankError | None = None

    def __init__(self, mailboxes: MailboxRules, settings: GossipSettings, is_signalled: Callable[[], bool]) -> None:
        """`is_signalled` says whether a signal has asked the job to stop."""
        self._mailboxes, self._settings, self._is_signalled = mailboxes, settings, is_signalled
        self._traits = traits = settings.traits
        self._is_periodic = traits.one_policy and not (traits.gossips or traits.averages_gradients)
        self._has_agreed_to_stop = False
        self.heartbeats = Heartbeats(mailboxes, settings.silent_after_s)

    def begin_rollout(self) -> None:
        """Postpone the next heartbeat if each update shows the other ranks that this one is alive."""
        # A user's method may wait in an average, where only heartbeats count.
        if not self._settings.is_own and self._settings.every == 1:
            self.heartbeats.postpone()

    def wait_to_receive(self) -> float:
        """Wait while this rank is cut off, because it would train on alone; return the seconds waited."""
        if self._lost or not self._mailboxes.is_cut_off:
            return 0.0
        # An earlier `Waiting` would take all training since then for one update, and wait twice that long.
        self._waiting = Waiting(self._is_silent, 1)
        self._waiting.begin_step()
        return self._wait_until(lambda: not self._mailboxes.is_cut_off or self.is_stop_asked())

    def _wait_until(self, is_ready: Callable[[], bool]) -> float:
        """Return the seconds waited. If a rank is lost, this one finishes its update alone, so that it is recorded."""
        started_s = time.monotonic()
        try:
            self._waiting.until(is_ready)
        except LostRankError as error:
            self._lost = error
        return time.monotonic() - started_s

    def wait_to_send(self) -> None:
        """Wait for free mailboxes if the job is reproducible."""

    def count(self, env_steps: int) -> None:
        """Note the env steps of this rank."""
        progress, rank = self._mailboxes.progress, self._mailboxes.rank
        # Ranks that wait for each other now and then take the same number of steps in between.
        progress[slice(None) if self._is_periodic else rank] += env_steps - progress[rank]

    def note_average(self, progress: Int64s, stop: bool) -> None:
        """Note the env steps of all ranks at an average, and whether one of them has asked to stop."""
        self._mailboxes.progress[:], self._has_agreed_to_stop = progress, stop

    def budget(self, total_env_steps: int, retired_env_steps: int) -> tuple[int, int]:
        """Return the env steps that are done, as far as this rank knows, and the number at which it stops."""
        progress = self._mailboxes.progress.tolist()
        if self._traits.one_policy:
            return sum(progress) + retired_env_steps, total_env_steps
        return progress[self._mailboxes.rank], math.ceil(total_env_steps / len(progress))

    def ends_rollout(self, *, is_interrupted: bool, is_finished: bool) -> bool:
        """Return whether the running rollout ends now; `must_stop` then holds after its update."""
        stops_all = is_interrupted or (is_finished and self._traits.one_policy)
        return self._mailboxes.poll_stop(wants_stop=stops_all) or is_finished

    def must_stop(self, *, is_interrupted: bool, is_finished: bool, fraction_done: float) -> bool:
        """Return whether this rank stops training, which may stop all others. Raise LostRankError after a lost rank."""
        if self._lost:
            raise self._lost
        if self._traits.averages_gradients:
            return self._has_agreed_to_stop or fraction_done >= 1
        # Without the last env steps of slower ranks, the job would fall short of its budget.
        is_done = self._is_periodic and fraction_done >= 1
        return self.ends_rollout(is_interrupted=is_interrupted, is_finished=is_finished and not is_done) or is_done

    def is_stop_asked(self) -> bool:
        """Return whether some rank has announced a stop, or this one has caught a signal."""
        return self._mailboxes.poll_stop(wants_stop=self._is_signalled())

    def leave(self) -> None:
        """Tell all ranks that this one takes its last optimizer steps, and then saves."""
        self._mailboxes.announce(Stage.SAVING)

    def has_any_left(self) -> bool:
        """Return whether a rank joins no more averages. Ranks that average gradients do so in their last steps too."""
        return not self._traits.averages_gradients and bool(self._mailboxes.stages.any())

    def gives_up_average(self, waited_s: float, own_s: float) -> bool:
        """Return whether a rank that has not joined an average is lost; see `Waiting`."""
        return self._is_silent(waited_s, own_s) or self._mailboxes.loss_announced

    def _is_silent(self, waited_s: float, own_s: float) -> bool:
        """Return whether to give up waiting for a rank; `own_s` is this rank's typical time for an update."""
        if waited_s < _MIN_WAIT_S:
            return False
        quiet_s, promised_s = min(waited_s, self.heartbeats.quiet_s()), self._mailboxes.promised_s
        if self._is_signalled():
            self._mailboxes.announce_stop()  # This ends the heartbeats of a rank whose simulator hangs.
            return quiet_s > timeout_after_signal_s(promised_s)
        return quiet_s > max(self._settings.silent_after_s, 2 * own_s, promised_s)


class RepeatableControl(JobControl):
    """Job control for gossip with `gossip.repeatable`. A stop spreads by one hop in each round of messages."""

    def __init__(
        self,
        mailboxes: MailboxRules,
        settings: GossipSettings,
        is_signalled: Callable[[], bool],
        gossip: RepeatableGossip,
        num_rounds: int,
    ) -> None:
        """`num_rounds` is the number of rounds in an update, including those that `gossip.every` leaves out."""
        super().__init__(mailboxes, settings, is_signalled)
        self._gossip, self._waiting = gossip, Waiting(self._is_silent, math.ceil(num_rounds / settings.every))
        num_hops = mailboxes.topology.max_steps_from(mailboxes.rank)
        self.num_updates_to_stop = math.ceil(num_hops * settings.every / num_rounds)

    @property
    def has_stopped(self) -> bool:  # type: ignore[override]
        """Whether an in-peer or a signal has stopped this rank."""
        return self._gossip.has_stopped

    def wait_to_receive(self) -> float:
        """Wait for the messages of the last round, and return the seconds waited."""
        self._waiting.begin_step()
        return self._wait_until(self._gossip.may_receive)

    def wait_to_send(self) -> None:
        """Wait for free mailboxes."""
        self._wait_until(self._gossip.may_send)

    def must_stop(self, *, is_interrupted: bool, is_finished: bool, fraction_done: float) -> bool:
        """Return whether this rank stops training. Raise LostRankError if a peer has been silent."""
        if self._lost:
            raise self._lost
        return self.ends_rollout(is_interrupted=is_interrupted, is_finished=is_finished)

    def ends_rollout(self, *, is_interrupted: bool, is_finished: bool) -> bool:
        """Return whether this rank has stopped."""
        if is_interrupted or is_finished:
            self._gossip.stop()
        return self._stop_after_signal()

    def _wait_until(self, is_ready: Callable[[], bool]) -> float:
        waited_s = super()._wait_until(lambda: is_ready() or self._stop_after_signal())
        if self._lost:
            self._gossip.stop()
        return waited_s

    def _stop_after_signal(self) -> bool:
        """Stop at once if any rank has caught a signal or lost a peer; return whether this rank has stopped."""
        if self.is_stop_asked():
            self._gossip.stop()
        return self.has_stopped
