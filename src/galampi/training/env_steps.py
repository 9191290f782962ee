"""The work of a rank between two env steps, and the reasons to end a rollout early."""

import math
import time
from collections.abc import Callable

import numpy as np

from galampi.environments.simulators import Step
from galampi.learning.rollouts.rollout import Episode, Rollout
from galampi.runtime.stop_signals import StopNow
from galampi.training.long_steps import LongSteps
from galampi.training.optimizer_steps import OptimizerSteps
from galampi.training.output.recorder import Recorder
from galampi.training.rank import Rank

_POLL_PERIOD_S = 0.02
"""Time between two looks at the other ranks. A look takes a good part of a cheap env step."""


class EnvSteps:
    """Collects the rollouts of a rank. One that ends early is the rank's last."""

    def __init__(self, rank: Rank, optimizer_steps: OptimizerSteps, recorder: Recorder) -> None:
        self._rank, self._optimizer_steps, self._recorder = rank, optimizer_steps, recorder
        self._poll_due_s, self._num_left, self._cuts_last = 0.0, math.inf, rank.job.rollouts.cuts_last
        self.long_steps = LongSteps(rank)
        rank.exchange.control.heartbeats.send_if_due(rank.collector.env_s)  # Later resets take as long as the first.

    def collect(self) -> tuple[Rollout, list[Episode]]:
        """Collect a rollout, with the remaining optimizer steps of the previous one between its env steps."""
        rank = self._rank
        rank.simulators.set_job_env_steps(rank.counters.job_env_steps)
        rank.collector.resize(rank.counters.rollout_length)
        rank.exchange.control.begin_rollout()
        collected = rank.collector.collect(self._before_step, self._step)
        if rank.transitions is not None and collected[0].share:
            rank.transitions.append(collected[0])
        self._recorder.record_failures()
        return collected

    def _before_step(self, t: int) -> bool:
        rank, collector = self._rank, self._rank.collector
        if collector.failures or collector.limit.pause_s:
            self._wait_for_restart()
        elif time.monotonic() >= self._poll_due_s:
            self._poll()
        has_changed = self._optimizer_steps.take_due(t, collector.rollout_length)
        # News of the other ranks' env steps come only with optimizer steps.
        if (has_changed or not t) and self._cuts_last:
            self._num_left = rank.counters.env_steps_left
        if collector.num_env_steps >= self._num_left:
            raise StopNow
        return has_changed

    def _step(self, step_simulators: Callable[[np.ndarray], Step], actions: np.ndarray) -> Step:
        rank, started_s = self._rank, time.monotonic()
        try:
            self.long_steps.begin_step()
            with rank.signals:
                step = step_simulators(actions)
        except Exception as error:
            if not np.isfinite(actions).all():  # The policy is at fault, and must not be saved.
                raise
            rank.error = error
            raise StopNow from None
        finally:
            self.long_steps.end_step()
        step_s = time.monotonic() - started_s
        if step_s > _POLL_PERIOD_S and (watchdog := rank.simulators.watchdog):
            rank.exchange.control.heartbeats.send_if_due(min(step_s, len(actions) * watchdog.max_call_s))
        return step

    def _poll(self) -> None:
        """Show that this rank is alive; raise StopNow if the job ends."""
        rank, self._poll_due_s = self._rank, time.monotonic() + _POLL_PERIOD_S
        rank.exchange.control.heartbeats.send_if_due(0.0)
        self._recorder.show_progress(rank.collector.num_env_steps)
        if rank.exchange.control.ends_rollout(
            is_interrupted=rank.is_interrupted, is_finished=rank.counters.is_out_of_time
        ):
            raise StopNow

    def _wait_for_restart(self) -> None:
        limit = self._rank.collector.limit
        until_s, limit.pause_s = time.monotonic() + limit.pause_s, 0.0
        self._recorder.record_failures()
        self._poll()
        while time.monotonic() < until_s:
            time.sleep(_POLL_PERIOD_S)
            self._poll()
