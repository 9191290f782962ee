"""Records each update of a rank."""

import logging
import os
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from operator import itemgetter

import numpy as np

from galampi.analysis.mean_returns import WINDOW_EPISODES, Episodes
from galampi.environments import Failure
from galampi.learning.rollouts.rollout import Episode
from galampi.results.schema import EvaluationRow, UpdateRow, flush_period_s
from galampi.training.checkpoints.save import CheckpointSchedule
from galampi.training.monitor.other_ranks import OtherRanks
from galampi.training.monitor.silent_ranks import SilentRanks
from galampi.training.output.progress_line import Display
from galampi.training.rank import Rank

log = logging.getLogger(__name__)

_MAX_SHOWN_RANKS = 32
"""Maximum number of ranks whose files rank 0 reads for the progress line, unless more tasks need more."""
_SILENCE_PERIOD_S = 2.0
"""Time between two checks for silent ranks."""


class Recorder:
    """Records the updates of a rank: rows of its results file, checkpoints, warnings and the progress display."""

    def __init__(self, rank: Rank, display: Display | None) -> None:
        self._rank = rank
        num_shown = min(rank.comm.size, max(_MAX_SHOWN_RANKS, len(rank.job.environment.tasks)))
        self._display, self._others = display, OtherRanks(rank.out, num_shown)
        self._flush_period_s = flush_period_s(rank.comm.size)
        self._flush_due_s = time.monotonic() + self._flush_period_s
        self._silence, self._silence_due_s = SilentRanks(rank.hostnames, rank.comm.rank), 0.0
        self._sketch_due_s = self._record_s = 0.0
        self._clock = deque([(rank.counters.job_time_s, rank.counters.job_env_steps)], maxlen=WINDOW_EPISODES)
        """Job time and env steps of all ranks at the last updates in which episodes ended."""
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
        writer.write_update(row._replace(record_s=self._record_s), terms, rank.exchange.method.statistics())
        writer.write_messages(row.update, (self._message_row(*message) for message in messages))
        if episodes and self._display is not None:
            self._clock.append((row.time_s, rank.counters.job_env_steps))
        for episode in episodes:
            task = rank.simulators.tasks[episode.simulator]
            rank.counters.episodes.add(task, row.time_s, episode.episodic_return)
            writer.write_episode(
                episodic_return=episode.episodic_return,
                length=episode.length,
                env_steps=row.env_steps,
                time_s=row.time_s,
                simulator=episode.simulator,
                task=task if rank.job.environment.tasks else None,
                numbers=episode.numbers,
            )
        report_evaluation(rank, rank.scoring.after_update(episodes, rank.collector.failed_episodes))
        if row.time_s >= self._sketch_due_s:
            self._record_sketch(row)
        if rank.energy is not None and rank.energy.due:
            writer.write_energy(row.time_s, rank.placement.hostname, rank.energy.counted_j())
        self.show_progress()
        if (now_s := time.monotonic()) >= self._silence_due_s and rank.exchange.traits.one_policy:
            mailboxes = rank.exchange.mailboxes
            after_s = max(rank.silent_after_s, mailboxes.promised_s)
            is_any_slow = rank.exchange.control.heartbeats.quiet_s() < after_s
            self._silence.poll(mailboxes.progress + mailboxes.num_beats, rank.exchange.gossip, after_s, is_any_slow)
            self._silence_due_s = now_s + _SILENCE_PERIOD_S
        self._checkpoints.save_if_due()
        self._record_s = time.monotonic() - started_s

    def show_progress(self, num_env_steps: int = 0) -> None:
        """Flush the results file and update the display when they are due, with the env steps of a running rollout."""
        rank = self._rank
        if (now_s := time.monotonic()) >= self._flush_due_s:
            if rank.transitions is not None:
                rank.transitions.save()  # First, so that the results count no env step that a kill could lose.
            rank.writer.flush()
            if num_env_steps:
                with suppress(OSError):
                    os.utime(rank.writer.path)  # `watch` and `status` then see that a straggler is alive.
            self._flush_due_s = now_s + self._flush_period_s
        if self._display is not None and self._display.due:
            ended = self._last_episodes()
            # The episodes of other ranks arrive by their files, and so are late.
            read_until_s = rank.counters.job_time_s - 2 * self._flush_period_s * (rank.comm.size > 1)
            self._display.update(
                rank.counters.job_env_steps + num_env_steps,
                ended.mean_return,
                rank.scoring.last_evaluation,
                rank.collector.mean_reward,
                rank.writer.num_failures + sum(self._others.num_failures.values()),
                ended.task_returns,
                ended.describe_ages(float(self._env_steps_at(read_until_s))),
            )

    def _last_episodes(self) -> Episodes:
        """Return the last episodes of all ranks, as far as the others have written theirs."""
        counters, environment = self._rank.counters, self._rank.job.environment
        is_numbered = environment.is_numbered
        rows = [
            (*episode, task if environment.tasks else rank * is_numbered)
            for rank, last in ({0: counters.episodes} | self._others.read()).items()
            for task, own in last.items()
            for episode in own
        ]
        ended_s, returns, groups = np.reshape(sorted(rows, key=itemgetter(0)), (-1, 3)).T
        return Episodes(ended_s, self._env_steps_at(ended_s), returns, groups, environment.task_names)

    def _env_steps_at(self, time_s: np.ndarray | float) -> np.ndarray:
        """Return the env steps of all ranks at earlier job times."""
        counters = self._rank.counters
        clock = np.transpose([(0, 0), *self._clock, (counters.job_time_s, counters.job_env_steps)])
        return np.asarray(np.interp(time_s, *clock))

    def record_failures(self, hung_calls: Sequence[Failure] = ()) -> None:
        """Record the new failures of the running rollout, and log each kind once."""
        rank = self._rank
        for failure in (*rank.collector.failures, *hung_calls):
            is_new = failure.traceback not in self._tracebacks
            self._tracebacks.add(failure.traceback)
            rank.writer.write_failure(
                update=rank.counters.update + 1,
                time_s=rank.counters.job_time_s,
                simulator=failure.simulator,
                simulator_episode=failure.episode,
                error=failure.error,
                traceback=failure.traceback if is_new else "",
            )
            if is_new and failure not in hung_calls:
                file = rank.writer.path.name
                log.warning("%s; the simulator restarts; the traceback is in /failures of %s", failure.error, file)
        rank.collector.failures.clear()

    def _message_row(
        self, edge: int, sender_number: int, share: float, own_number: int
    ) -> tuple[int, int, float, int, int]:
        """Return a message's columns in `/messages`: sender, sender_update, share, step and sender_step.

        The arguments count rounds over the whole run. With K rounds per update, update u ends with round u K.
        """
        num_steps = self._rank.learner.num_steps * self._rank.exchange.num_rounds
        earlier_updates, earlier_steps = divmod(sender_number - 1, num_steps)
        return self._in_peers[edge], earlier_updates + 1, share, (own_number - 1) % num_steps + 1, earlier_steps + 1

    def _record_sketch(self, row: UpdateRow) -> None:
        """Record a sketch at multiples of `sketch_every_s`, so that distances compare ranks at the same time."""
        rank = self._rank
        every_s = rank.job.record.sketch_every_s
        self._sketch_due_s = (row.time_s // every_s + 1) * every_s
        rank.writer.write_sketch(row.update, row.time_s, rank.sketch(rank.learner.copy_shared_parameters()))
        rank.writer.write_edges(row.update, row.time_s, *rank.exchange.gossip.counts_by_hop())


def report_evaluation(rank: Rank, evaluation: EvaluationRow | None) -> None:
    """Record an evaluation, if one has ended, and call the callback."""
    if evaluation is not None:
        rank.writer.write_evaluation(evaluation, rank.scoring.last_scores.columns)
    rank.callback(rank.counters, evaluation)
