"""Evaluations during training: when they begin, how many episodes they get, and what they cost.

If all episodes of an evaluation fail, it is skipped with a warning. With a controller and stochastic actions, each
policy plays twice, because the ranking needs deterministic actions.
"""

import logging
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np

from galampi.analysis.confidence_intervals import Played
from galampi.analysis.mean_returns import WINDOW_EPISODES
from galampi.environments.failure_limit import MAX_IN_A_ROW
from galampi.errors import ResultsError, UserError
from galampi.job.atari_protocol import for_evaluation
from galampi.learning.rollouts.rollout import Episode
from galampi.policies.evaluation_process import Answer, EvaluationProcess, Request
from galampi.policies.play_episodes import count_per_task
from galampi.policies.stored_policy import StoredPolicy
from galampi.results import open_run
from galampi.results.best_policy_file import count_evaluation_env_steps
from galampi.results.evaluation import Actions, Scores
from galampi.results.schema import EvaluationRow
from galampi.runtime.stop_signals import StopNow, StopSignals
from galampi.training.checkpoints.start import Start
from galampi.training.counters import Counters
from galampi.training.learning_setup import Learning
from galampi.training.monitor.best_by_evaluations import EvaluationRanking, Play
from galampi.training.monitor.best_policy import BestPolicy, Candidate, finished, is_reliable
from galampi.training.monitor.scoring import Scoring

log = logging.getLogger(__name__)

_POLL_PERIOD_S = 0.01


class Evaluations(Scoring):
    """Evaluates one policy at a time, and then plays what the ranking needs, in a child process of rank 0. Local."""

    def __init__(self, learning: Learning, out: Path, counters: Counters, start: Start) -> None:
        """Start the process and try one env step with the present policy; raise UserError if that fails."""
        super().__init__(learning, out, counters, start)
        job, num_ranks, best = self._job, len(start.progress), BestPolicy(out)
        first, controller = self._copy_policy(), self._copy_controller() if job.environment.controller else None
        self._played_job = for_evaluation(job, job.evaluation.kwargs, "evaluation.kwargs")
        self._parts = learning.simulators.parts
        self._num_simulators, self._num_tasks = num_ranks * job.environment.num_envs, len(job.environment.each_task)
        self._per_task = count_per_task(job.environment, job.evaluation.num_episodes, self._num_simulators)
        self._num_episodes = self._num_tasks * self._per_task
        layout = f"{num_ranks} x {job.environment.num_envs}"
        layout += f", {self._per_task} of each task" * bool(job.environment.tasks or job.environment.is_numbered)
        self._ranking = EvaluationRanking(best, job, controller, layout, self._num_episodes, self._compares_returns)
        # A residual policy is used without exploration noise, so it must beat the controller that way.
        self._ranking_actions: Actions = "greedy" if controller else job.evaluation.actions
        self._play: Play | None = None
        self._evaluated: Candidate | None = None  # Policy of `_play`, unless the ranking has asked for that.
        self._env_steps, num_rows = best.state.get("evaluation_env_steps", 0), 0
        with suppress(ResultsError):  # A new run has no files yet.
            run = open_run(out)
            self._env_steps = max(self._env_steps, count_evaluation_env_steps(run))
            num_rows = run.ranks[0].evaluations.num_rows
        self._schedule_next(first)
        try:
            self._process = EvaluationProcess(self._played_job)
            # A failure may be chance; more episodes have other seeds, and fail only if all do.
            if self._try(first, 1) and (error := self._try(first, MAX_IN_A_ROW)):
                raise UserError(error)
        except UserError as error:
            raise UserError(f"evaluation: {error}") from None
        if controller is not None:
            if not first.update and (first.z != controller.z).any():  # The run starts from another run's policy.
                self._ranking.enter(first)
            if (kept := self._ranking.best) and kept.is_controller and not kept.played and not num_rows:
                self._begin(kept)

    @property
    def has_reached_goal(self) -> bool:
        """Whether a policy has reached `stop_at_return`, and has been compared with the best one."""
        return super().has_reached_goal and not self._is_busy

    def after_update(self, episodes: Sequence[Episode], failed: Sequence[int]) -> EvaluationRow | None:
        """Return the evaluation that has just ended, if any, and begin the next one if it is due."""
        evaluation = self._poll()
        # At the budget, optimizer steps still follow, and then `evaluate_last_policy`.
        is_over = self.has_reached_goal or self._counters.fraction_done >= 1
        if self._counters.job_env_steps >= self._due_env_steps and not self._is_busy and not is_over:
            self._begin(self._copy_policy())
        return evaluation

    def evaluate_last_policy(self, job_env_steps: int, signals: StopSignals) -> Iterator[EvaluationRow]:
        """Finish the running evaluation, evaluate the final policy, and yield each.

        A signal skips both, and so does `max_time_s`.
        """
        log.info("evaluating the last policy; Ctrl-C skips that")
        with suppress(StopNow):
            while self._is_busy or self._last_update < self._counters.update:
                if self._counters.is_out_of_time:
                    log.warning("max_time_s is reached; the last policy is not evaluated")
                    break
                with signals:
                    time.sleep(_POLL_PERIOD_S)
                if not self._is_busy:
                    self._begin(replace(self._copy_policy(), job_env_steps=job_env_steps))
                if (evaluation := self._poll()) is not None:
                    yield evaluation
        self.save_best()

    def save_best(self) -> None:
        """Write the best policy and the state of the ranking, if they have changed."""
        self._ranking.save(self._env_steps)

    def close(self) -> None:
        """Stop the process, which cancels a running evaluation."""
        self._process.close()

    @property
    def _is_busy(self) -> bool:
        """Whether a policy is being evaluated, or compared with the best."""
        return self._play is not None or self._ranking.challenger is not None

    def _begin(self, candidate: Candidate) -> None:
        """Begin an evaluation, without waiting for it."""
        self._evaluated = candidate
        self._schedule_next(candidate)
        self._send(Play(candidate, 0, self._num_episodes, candidate.played))

    def _poll(self) -> EvaluationRow | None:
        """Return the evaluation that has just ended, or None. A failed evaluation is only logged."""
        ended = self._receive(self._play) if self._play is not None and self._process.has_answer else None
        if self._play is None and (play := self._ranking.next_play()):
            self._evaluated = None
            self._send(play)
        return None if ended is None else self._score(ended)

    def _score(self, candidate: Candidate) -> EvaluationRow:
        """Make the evaluation of a candidate the last one, and return it."""
        if candidate.score >= self._job.stop_at_return:
            self._note_goal(candidate)
        returns, played = finished(candidate.returns), candidate.played
        is_whole = ~np.isnan(played.returns)
        tasks = np.flatnonzero(is_whole) // self._per_task % self._num_tasks
        scores = Scores.of({"return": np.array(returns), "task": tasks}, self._job.environment.task_names)
        self.last_scores = scores._replace(held_out_returns=candidate.held_out_returns)
        self.last_evaluation = EvaluationRow(
            update=candidate.update,
            env_steps=candidate.env_steps,
            job_env_steps=candidate.job_env_steps,
            time_s=candidate.time_s,
            mean_return=scores.mean_return if scores.task_returns else candidate.mean_return,
            return_std=float(np.std(returns, ddof=1)) if len(returns) > 1 else math.nan,
            mean_length=float(np.mean(played.lengths, where=is_whole)),
            num_episodes=len(returns),
            num_failed=len(played) - len(returns),
        )
        return self.last_evaluation

    def _receive(self, play: Play) -> Candidate | None:
        self._play, candidate, played = None, self._evaluated, play.played
        answer = self._take_answer()
        played.returns += answer.returns
        played.lengths += answer.lengths
        if answer.held_out:
            play.policy.held_out_returns = answer.held_out
        if answer.returns and played is play.policy.played and (num_more := self._count_further_episodes(play.policy)):
            self._send(play._replace(first_episode=len(played), num_episodes=num_more))
        elif not answer.returns or (candidate is not None and not finished(played.returns)):
            env_steps = f"{play.policy.job_env_steps:,}"
            log.warning("the evaluation after %s env steps failed and is skipped: %s", env_steps, answer.error)
            if candidate is None:
                self._ranking.abandon(play)
        elif candidate is not None:
            is_comparable = candidate.is_controller or self._job.evaluation.actions == self._ranking_actions
            self._ranking.enter(candidate if is_comparable else replace(candidate, played=Played()))
            return replace(candidate, returns=played.begun)
        return None

    def _count_further_episodes(self, candidate: Candidate) -> int:
        """Return the number of episodes by which the evaluation of a policy goes on."""
        played = candidate.played
        if not played.begun:  # If these seeds always fail in their reset, every evaluation of the run would.
            return int(len(played) < MAX_IN_A_ROW)
        # The mean of a few episodes is noisy, so confirm it with 100 episodes before the run stops.
        reaches_goal = replace(candidate, returns=played.begun).score >= self._job.stop_at_return
        is_needed = candidate is self._evaluated and reaches_goal and is_reliable(played.begun)
        return max(0, WINDOW_EPISODES - len(played)) * is_needed

    def _try(self, candidate: Candidate, num_episodes: int) -> str:
        """Return the error if no episode can take its first env step, or else ''."""
        self._request(Play(candidate, 0, num_episodes, Played()), self._job.evaluation.actions, is_trial=True)
        answer = self._take_answer()
        if self._process.is_closed:
            raise UserError(answer.error)
        return "" if finished(answer.returns) else answer.error

    def _take_answer(self) -> Answer:
        answer = self._process.receive()
        self._env_steps += answer.env_steps
        return answer

    def _schedule_next(self, candidate: Candidate) -> None:
        every = self._job.evaluation.every_env_steps
        self._last_update = candidate.update
        self._due_env_steps = (candidate.job_env_steps // every + 1) * every

    def _send(self, play: Play) -> None:
        if self._num_tasks > 1:  # All tasks play equally often.
            play = play._replace(num_episodes=-(-play.num_episodes // self._num_episodes) * self._num_episodes)
        self._play = play
        if self._process.is_closed:
            self._process = EvaluationProcess(self._played_job)
        self._request(play, self._ranking_actions if self._evaluated is None else self._job.evaluation.actions)

    def _request(self, play: Play, actions: Actions, *, is_trial: bool = False) -> None:
        candidate = play.policy
        policy = StoredPolicy(
            self._played_job,
            candidate.z,
            "rank 0",
            (candidate.update,),
            candidate.job_env_steps,
            constants=candidate.constants if len(candidate.constants) else None,
            parts=self._parts,
            is_controller=candidate.is_controller,
        )
        policy = policy.with_local(**candidate.local) if candidate.local else policy
        episodes = range(play.first_episode, play.first_episode + play.num_episodes)
        has_held_out = candidate is self._evaluated and not play.first_episode
        self._process.send(Request(policy, episodes, actions, self._num_simulators, is_trial, has_held_out))
