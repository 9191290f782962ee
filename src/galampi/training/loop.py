"""The training loop of a rank: collect a rollout, learn from it and record the update, until the job stops."""

import logging
import time
from contextlib import suppress
from typing import Any

from galampi.environments import Failure
from galampi.errors import LostRankError
from galampi.learning import Episode, Rollout
from galampi.results import UpdateRow, flush_period_s
from galampi.runtime.signals import StopNow
from galampi.training.checkpoints.save import CheckpointSchedule
from galampi.training.optimizer_steps import OptimizerSteps
from galampi.training.output.display import Display
from galampi.training.rank import Rank
from galampi.training.stop_on_hang import find_hung_calls, stop_waiting_at_max_time

log = logging.getLogger(__name__)

_SILENCE_PERIOD_S = 2.0
"""Time between two checks for silent ranks."""


def train_to_end(rank: Rank, display: Display | None) -> None:
    """Train until the job is finished or interrupted, an allreduce times out, or a message is damaged."""
    steps, recorder = OptimizerSteps(rank), Recorder(rank, display)
    stop_waiting_at_max_time(rank)
    while not rank.must_stop():
        started_s = time.monotonic()
        try:
            _update(rank, steps, recorder)
        except LostRankError as error:
            log.warning("%s", error)
            rank.has_lost_rank = True
            # Other ranks wait in the same allreduce.
            rank.exchange.mailboxes.announce_stop()
            return
        rank.update_durations_s.append(time.monotonic() - started_s)


def _update(rank: Rank, steps: OptimizerSteps, recorder: "Recorder") -> None:
    """Collect a rollout, take its first optimizer step, and record the update.

    The remaining optimizer steps of the previous rollout run between the env steps. A signal interrupts the rollout,
    which is then dropped.
    """
    collector = rank.collector
    rank.simulators.set_job_env_steps(rank.job_env_steps)
    steps.begin_update()
    rollout: Rollout | None = None
    with suppress(StopNow), rank.signals:
        rollout, episodes = collector.collect(steps.take_due)
    if rollout is None:
        recorder.record_dropped_rollout()
        if rank.exchange.is_synchronous:
            # The other ranks wait for this one in each step of the update.
            steps.end_update(None)
        return
    time_s, act_s = rank.job_time_s, collector.act_s - steps.busy_s
    steps.end_update(rollout)
    columns: dict[str, Any] = steps.statistics() | rank.message_counts
    row = UpdateRow(
        update=rank.update,
        env_steps=rank.env_steps,
        time_s=time_s,
        clipped_actions=collector.clipped_actions,
        env_s=collector.env_s,
        act_s=act_s,
        record_s=0.0,
        cpu_s=time.process_time() - rank.started_cpu_s,
        **columns,
    )
    recorder.record(row, collector.terms | steps.terms(), episodes, steps.messages)


class Recorder:
    """Records the updates of a rank: rows of its results file, checkpoints, warnings and the progress display."""

    def __init__(self, rank: Rank, display: Display | None) -> None:
        self._rank = rank
        self._display = display
        self._flush_period_s = flush_period_s(rank.comm.size)
        self._flush_due_s = time.monotonic() + self._flush_period_s
        self._silence_due_s = 0.0
        self._sketch_due_s = 0.0
        self._record_s = 0.0
        self._tracebacks: set[str] = set()
        self._checkpoints = CheckpointSchedule(rank)
        self._in_peers = rank.exchange.mailboxes.topology.in_peers(rank.comm.rank)

    def record(
        self,
        row: UpdateRow,
        terms: dict[str, float],
        episodes: list[Episode],
        messages: list[tuple[int, int, float, int]],
    ) -> None:
        """Record one update, its objective's terms, the episodes that ended in it, and `OptimizerSteps.messages`."""
        started_s = time.monotonic()
        rank, writer = self._rank, self._rank.writer
        # Store the previous update's `record_s`, because the current one is not known yet.
        writer.write_update(row._replace(record_s=self._record_s), terms)
        writer.write_messages(row.update, (self._message_row(*message) for message in messages))
        for episode in episodes:
            rank.returns.append((row.time_s, episode.episodic_return))
            writer.write_episode(
                episodic_return=episode.episodic_return,
                length=episode.length,
                env_steps=row.env_steps,
                time_s=row.time_s,
                simulator=episode.simulator,
                numbers=episode.numbers,
            )
        rank.monitor.after_update(episodes)
        while rank.collector.failures:
            self._record_failure(row, rank.collector.failures.pop(0))
        if row.time_s >= self._sketch_due_s:
            self._record_sketch(row)
        if rank.energy is not None and rank.energy.due:
            writer.write_energy(row.time_s, rank.placement.hostname, rank.energy.counted_j())
        now_s = time.monotonic()
        if now_s >= self._flush_due_s:
            writer.flush()
            self._flush_due_s = now_s + self._flush_period_s
        if now_s >= self._silence_due_s and rank.exchange.trains_one_policy:
            rank.silence.poll(rank.exchange.mailboxes.progress, rank.exchange.gossip, rank.silent_after_s)
            self._silence_due_s = now_s + _SILENCE_PERIOD_S
        self._checkpoints.save_if_due()
        if self._display is not None and self._display.due:
            self._display.update(rank.job_env_steps, rank.mean_return, rank.monitor.last_evaluation)
        self._record_s = time.monotonic() - started_s

    def record_dropped_rollout(self) -> None:
        """Record the failed and hung simulator calls of an interrupted rollout. `max_failures` ignores them."""
        rank = self._rank
        for simulator, episode, error, traceback in (*rank.collector.failures, *find_hung_calls(rank)):
            rank.writer.write_failure(
                update=rank.update,
                time_s=rank.job_time_s,
                simulator=simulator,
                simulator_episode=episode,
                error=error,
                traceback=traceback,
            )

    def _message_row(
        self, edge: int, sender_number: int, share: float, own_number: int
    ) -> tuple[int, int, float, int, int]:
        """Return a message's columns in `/messages`: sender, sender_update, share, step and sender_step.

        The arguments count optimizer steps over the whole run. With K steps per update, update u ends with step u K.
        """
        num_steps = self._rank.learner.num_steps
        earlier_updates, earlier_steps = divmod(sender_number - 1, num_steps)
        return self._in_peers[edge], earlier_updates + 1, share, (own_number - 1) % num_steps + 1, earlier_steps + 1

    def _record_failure(self, row: UpdateRow, failure: Failure) -> None:
        rank = self._rank
        rank.num_failures += 1
        rank.last_failure = failure.error
        is_new = failure.traceback not in self._tracebacks
        self._tracebacks.add(failure.traceback)
        rank.writer.write_failure(
            update=row.update,
            time_s=row.time_s,
            simulator=failure.simulator,
            simulator_episode=failure.episode,
            error=failure.error,
            traceback=failure.traceback if is_new else "",
        )
        if is_new:
            file = rank.writer.path.name
            log.warning("%s; the simulator restarts; the traceback is in /failures of %s", failure.error, file)

    def _record_sketch(self, row: UpdateRow) -> None:
        """Record a sketch at multiples of `sketch_every_s`, so that distances compare ranks at the same time."""
        rank = self._rank
        every_s = rank.job.record.sketch_every_s
        self._sketch_due_s = (row.time_s // every_s + 1) * every_s
        rank.writer.write_sketch(row.update, row.time_s, rank.sketch(rank.learner.parameters))
        counts = rank.exchange.gossip.sent, rank.exchange.gossip.received, rank.exchange.gossip.skipped
        rank.writer.write_edges(row.update, row.time_s, rank.exchange.mailboxes.topology.hops, *counts)
