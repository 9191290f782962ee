"""The training loop of a rank: collect a rollout, learn from it and record the update, until the job stops."""

import logging
import time
from typing import Any

from galampi.errors import LostRankError
from galampi.results.schema import UpdateRow
from galampi.runtime.user_names import merge_terms
from galampi.training.between_env_steps import EnvSteps, find_hung_calls, stop_waiting_at_max_time
from galampi.training.optimizer_steps import OptimizerSteps
from galampi.training.output.progress_line import Display
from galampi.training.output.recorder import Recorder
from galampi.training.rank import Rank

log = logging.getLogger(__name__)


def train_to_end(rank: Rank, display: Display | None) -> None:
    """Train until the job is finished or interrupted, a wait for a rank times out, or a message is damaged."""
    steps, recorder = OptimizerSteps(rank), Recorder(rank, display)
    env_steps = EnvSteps(rank, steps, recorder)
    stop_waiting_at_max_time(rank)
    try:
        with env_steps.long_steps.watching():
            while not rank.must_stop() and (rank.pace is None or rank.pace.may_update(rank.must_stop)):
                started_s = time.monotonic()
                if rank.learner.is_behind:
                    _catch_up(rank, steps, recorder)
                else:
                    _update(rank, env_steps, steps, recorder)
                rank.update_durations_s.append(time.monotonic() - started_s)
        if rank.job.rollouts.cuts_last or not rank.is_finished:
            rank.exchange.control.leave()
            steps.take_remaining()
    except LostRankError as error:
        log.warning("%s", error)
        rank.has_lost_rank = True
        # Other ranks wait in the same step.
        rank.exchange.mailboxes.announce_loss()


def _update(rank: Rank, env_steps: EnvSteps, steps: OptimizerSteps, recorder: Recorder) -> None:
    """Collect a rollout, take its first optimizer step, and record the update."""
    collector = rank.collector
    steps.begin_update()
    rollout, episodes = env_steps.collect()
    if rollout.share < 1:
        recorder.record_failures(find_hung_calls(rank))
        rank.exchange.control.leave()  # Ranks that have ended then wait for the last steps.
    if not rollout.share:
        if rank.exchange.traits.averages_gradients:
            # The other ranks wait for this one in each step of the update.
            steps.end_update([])
        return
    time_s, act_s = rank.counters.job_time_s, collector.act_s - steps.busy_s
    steps.take_remaining()  # Only a rollout that ended early leaves any.
    steps.end_update(rank.learner.minibatches(rollout), collector.num_env_steps)
    row = _make_row(rank, steps, time_s)._replace(
        clipped_actions=collector.clipped_actions,
        noise_share=collector.noise_share,
        mean_reward=collector.mean_reward,
        num_terminated=sum(episode.is_terminated for episode in episodes),
        env_s=collector.env_s,
        act_s=act_s,
    )
    recorder.record(row, merge_terms(collector.terms, steps.terms()), episodes, steps.messages)


def _catch_up(rank: Rank, steps: OptimizerSteps, recorder: Recorder) -> None:
    """Take and record an update without env steps, on transitions that were stored before this start."""
    steps.begin_update()
    steps.take_remaining()
    rank.exchange.control.heartbeats.send_if_due(0.0)
    time_s = rank.counters.job_time_s
    steps.end_update(rank.learner.catch_up())
    recorder.record(_make_row(rank, steps, time_s), {}, [], steps.messages)


def _make_row(rank: Rank, steps: OptimizerSteps, time_s: float) -> UpdateRow:
    """Return the record of an update, without the columns that describe its rollout."""
    columns: dict[str, Any] = steps.statistics() | rank.counters.message_counts
    return UpdateRow(
        update=rank.counters.update,
        env_steps=rank.counters.env_steps,
        time_s=time_s,
        env_s=0.0,
        act_s=0.0,
        record_s=0.0,
        num_terminated=0,
        cpu_s=time.process_time() - rank.counters.started_cpu_s,
        **columns,
    )
