"""The training loop of a rank: `train_to_end` repeats `_update`, and records it, until the job stops."""

import logging
import math
import time
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import repeat

import numpy as np

from galampi.environments import Failure
from galampi.errors import LostRankError
from galampi.gossip import is_heard_of
from galampi.learning import Episode, Rollout
from galampi.learning.rollout import Minibatch
from galampi.results import UpdateRow, flush_period_s
from galampi.runtime.signals import StopNow
from galampi.training.display import Display
from galampi.training.rank import Rank
from galampi.training.save_checkpoints import CheckpointSchedule

log = logging.getLogger(__name__)

_MAX_SAMPLED = 100_000
"""Maximum number of parameters from which the norm of a step is computed."""
_CHECKSUM_EVERY = 100
_SILENCE_PERIOD_S = 2.0
"""Time between two checks for silent ranks."""


def train_to_end(rank: Rank, display: Display | None) -> None:
    """Train until the job is finished or interrupted, or allreduce loses a rank."""
    recorder = Recorder(rank, display)
    while not rank.must_stop():
        started_s = time.monotonic()
        try:
            update = _update(rank)
        except LostRankError as error:
            log.warning("%s", error)
            rank.lost_rank = True
            # Other ranks wait in the same allreduce.
            rank.mailboxes.announce_stop()
            return
        if update is not None:
            recorder.record(*update)
        rank.took_s.append(time.monotonic() - started_s)


def _update(rank: Rank) -> tuple[UpdateRow, list[Episode]] | None:
    """Collect a rollout while parameters are received and averaged, learn from it, and send parameters.

    Return the row to record, and the episodes that ended, or None if a signal has interrupted the rollout.
    """
    learner, gossip = rank.learner, rank.gossip
    gossip_time = _Stopwatch()

    def receive() -> bool:
        with rank.signals.held_back(), gossip_time:
            return gossip.receive(learner.z, rank.job_time_s)

    rank.simulators.set_job_env_steps(rank.job_env_steps)
    rollout: Rollout | None = None
    with suppress(StopNow), rank.signals:
        rollout, episodes = rank.collector.collect(receive)
    if rollout is None and rank.allreduce is None:
        return None
    collected_s, averaging_s = time.monotonic(), gossip_time.total_s
    done = rank.done
    step_scale = gossip.mixing.scale_step()
    rank.update += 1
    rank.env_steps += rollout.num_valid if rollout is not None else 0
    rank.mailboxes.progress[rank.comm.rank] = rank.env_steps
    time_s = rank.job_time_s
    losses, grad_norms = [], []
    # A view of every k-th parameter: all of a large network would take long to copy.
    sampled = learner.parameters[:: -(-learner.parameters.size // _MAX_SAMPLED)]
    before = sampled.copy()
    # Other ranks wait in allreduce, so this one takes part without a rollout too.
    batches: Iterator[Minibatch | None] = repeat(None, learner.num_steps)
    if rollout is not None:
        batches = learner.minibatches(rollout)
    with learner.scaled_update(done):
        for step, batch in enumerate(batches):
            if batch is not None:
                losses.append(learner.compute_gradient(batch, done))
            else:
                learner.gradient[:] = 0
            if rank.allreduce is not None:
                with gossip_time:
                    _average_gradient(rank, batch.num_valid if batch is not None else 0)
            if step == 0:
                # Allreduce has exchanged env steps, so all its ranks have the same learning rate.
                learning_rate = learner.learning_rate(rank.done)
            grad_norms.append(learner.apply_gradient(learning_rate, step_scale))
            if step + 1 < learner.num_steps:
                learner.refresh()
    step_norm = float(np.linalg.norm(sampled - before)) * math.sqrt(learner.parameters.size / sampled.size)
    with gossip_time:
        message_age_s = gossip.after_step(learner.z, rank.update, time_s)
    if rollout is None:
        return None
    row = UpdateRow(
        update=rank.update,
        env_steps=rank.env_steps,
        time_s=time_s,
        policy_loss=_mean(each.policy_loss for each in losses),
        value_loss=_mean(each.value_loss for each in losses),
        entropy=_mean(each.entropy for each in losses),
        clipped_actions=rank.collector.clipped_actions,
        grad_norm=_mean(grad_norms),
        gradient_ratio=learner.gradient_ratio,
        step_norm=step_norm,
        learning_rate=learning_rate,
        step_scale=step_scale,
        step_weight=gossip.mixing.step_weight,
        weight=gossip.mixing.weight,
        moved=gossip.mixing.moved,
        **rank.counts,
        message_age_s=message_age_s,
        env_s=rank.collector.env_s,
        act_s=rank.collector.act_s - averaging_s,
        learn_s=time.monotonic() - collected_s - (gossip_time.total_s - averaging_s),
        gossip_s=gossip_time.total_s,
        record_s=0.0,
    )
    return row, episodes


def _average_gradient(rank: Rank, num_samples: int) -> None:
    """Replace this rank's gradient by the mean over the samples of all ranks. Collective over the job's ranks."""
    assert rank.allreduce is not None
    learner = rank.learner
    checksum = zlib.crc32(learner.z.data) if rank.update % _CHECKSUM_EVERY == 0 else 0
    stop = rank.is_interrupted or rank.is_finished
    rank.allreduce.average(learner.gradient, num_samples, rank.env_steps, stop=stop, checksum=checksum)
    rank.mailboxes.progress[:] = rank.allreduce.progress


def _mean(values: Iterable[float]) -> float:
    """Return the mean over the optimizer steps of an update, without NaN of empty minibatches."""
    known = [value for value in values if not math.isnan(value)]
    return sum(known) / len(known) if known else math.nan


class _Stopwatch:
    total_s = 0.0

    def __enter__(self) -> None:
        self._started_s = time.monotonic()

    def __exit__(self, *exception: object) -> None:
        self.total_s += time.monotonic() - self._started_s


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
        self._in_peers = rank.mailboxes.topology.in_peers(rank.comm.rank)

    def record(self, row: UpdateRow, episodes: list[Episode]) -> None:
        """Record one update, and the episodes that ended in its rollout."""
        started_s = time.monotonic()
        rank, writer = self._rank, self._rank.writer
        # Store the previous update's `record_s`, because the current one is not known yet.
        writer.write_update(row._replace(record_s=self._record_s))
        averaged = rank.gossip.averaged
        writer.write_messages(row.update, ((self._in_peers[edge], update, share) for edge, update, share in averaged))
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
        if episodes and rank.best is not None:
            counters = {"update": row.update, "env_steps": row.env_steps}
            rank.best.compare(rank.returns, rank.learner, counters, period_s=1.0)
        for failure in rank.collector.failures:
            self._record_failure(row, failure)
        if row.time_s >= self._sketch_due_s:
            self._record_sketch(row)
        if rank.energy is not None and rank.energy.due:
            writer.write_energy(row.time_s, rank.placement.hostname, rank.energy.counted_j())
        now_s = time.monotonic()
        if now_s >= self._flush_due_s:
            writer.flush()
            self._flush_due_s = now_s + self._flush_period_s
        if now_s >= self._silence_due_s and is_heard_of(rank.job.gossip.method):
            rank.silence.poll(rank.mailboxes.progress, rank.gossip, rank.silent_after_s)
            self._silence_due_s = now_s + _SILENCE_PERIOD_S
        self._checkpoints.save_if_due()
        if self._display is not None and self._display.due:
            self._display.update(rank.job_env_steps, rank.mean_return)
        self._record_s = time.monotonic() - started_s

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
        counts = rank.gossip.sent, rank.gossip.received, rank.gossip.skipped
        rank.writer.write_edges(row.update, row.time_s, rank.mailboxes.topology.hops, *counts)
