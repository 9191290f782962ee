"""Evaluations during training: when they begin, how many episodes they get, and what they cost.

If all episodes of an evaluation fail, it is skipped with a warning. With a controller and stochastic actions, each
policy plays twice, because the contest needs deterministic actions.
"""

import logging
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np

from galampi.analysis.mean_returns import WINDOW_EPISODES
from galampi.analysis.pairs import Played
from galampi.environments.failure_limit import MAX_IN_A_ROW
from galampi.errors import ResultsError, UserError
from galampi.job import Job
from galampi.job.atari_protocol import for_evaluation
from galampi.policies.evaluation_process import Answer, EvaluationProcess, Request
from galampi.policies.play_episodes import count_per_task
from galampi.policies.stored_policy import StoredPolicy
from galampi.results import open_run
from galampi.results.evaluation import Actions, Scores
from galampi.results.verdict import count_evaluation_env_steps
from galampi.training.monitor.best_policy import BestPolicy
from galampi.training.monitor.candidates import Candidate, finished, is_reliable
from galampi.training.monitor.contest import Contest, Play

log = logging.getLogger(__name__)


class Evaluations:
    """Evaluates one policy at a time, and then plays what the `Contest` needs, in a child process of rank 0. Local.

    Attributes:
        last_update: Update number of the newest candidate.
    """

    def __init__(
        self,
        job: Job,
        out: Path,
        best: BestPolicy,
        first: Candidate,
        controller: Candidate | None,
        *,
        parts: str,
        num_ranks: int,
        compares_returns: bool,
    ) -> None:
        """Start the process and try one env step with the policy `first`; raise UserError if that fails."""
        self._job, self._parts = for_evaluation(job, job.evaluation.kwargs, "evaluation.kwargs"), parts
        self._num_simulators, self._num_tasks = num_ranks * job.environment.num_envs, len(job.environment.each_task)
        self._per_task = count_per_task(job.environment, job.evaluation.num_episodes, self._num_simulators)
        self._num_episodes = self._num_tasks * self._per_task
        layout = f"{num_ranks} x {job.environment.num_envs}"
        layout += f", {self._per_task} of each task" * bool(job.environment.tasks or job.environment.is_numbered)
        self._contest = Contest(
            best, job, controller, layout=layout, num_episodes=self._num_episodes, compares_returns=compares_returns
        )
        # A residual policy is used without exploration noise, so it must beat the controller that way.
        self._contest_actions: Actions = "greedy" if controller else job.evaluation.actions
        self._play: Play | None = None
        self._evaluated: Candidate | None = None  # Policy of `_play`, unless the contest has asked for that.
        self._env_steps, num_rows = best.state.get("evaluation_env_steps", 0), 0
        with suppress(ResultsError):  # A new run has no files yet.
            run = open_run(out)
            self._env_steps = max(self._env_steps, count_evaluation_env_steps(run))
            num_rows = run.ranks[0].evaluations.num_rows
        self.last_update = first.update
        self._schedule_next(first)
        try:
            self._process = EvaluationProcess(self._job)
            # A failure may be chance; more episodes have other seeds, and fail only if all do.
            if self._try(first, 1) and (error := self._try(first, MAX_IN_A_ROW)):
                raise UserError(error)
        except UserError as error:
            raise UserError(f"evaluation: {error}") from None
        if controller is not None:
            if not first.update and (first.z != controller.z).any():  # The run starts from another run's policy.
                self._contest.enter(first)
            if (kept := self._contest.best) and kept.is_controller and not kept.played and not num_rows:
                self.begin(kept)

    @property
    def is_busy(self) -> bool:
        """Whether a policy is being evaluated, or compared with the best."""
        return self._play is not None or self._contest.challenger is not None

    def is_due(self, job_env_steps: int) -> bool:
        """Return whether the next evaluation may begin."""
        return not self.is_busy and job_env_steps >= self._due_env_steps

    def begin(self, candidate: Candidate) -> None:
        """Begin an evaluation, without waiting for it."""
        self._evaluated, self.last_update = candidate, candidate.update
        self._schedule_next(candidate)
        self._send(Play(candidate, 0, self._num_episodes, candidate.played))

    def poll(self) -> Candidate | None:
        """Return the candidate whose evaluation has just ended, or None. A failed evaluation is only logged."""
        ended = self._receive(self._play) if self._play is not None and self._process.has_answer else None
        if self._play is None and (play := self._contest.next_play()):
            self._evaluated = None
            self._send(play)
        return ended

    def scores(self, candidate: Candidate) -> Scores:
        """Return the mean returns of a candidate whose evaluation has ended."""
        returns = np.array(candidate.played.returns)
        tasks, is_whole = np.arange(len(returns)) // self._per_task % self._num_tasks, ~np.isnan(returns)
        scores = Scores.of({"return": returns[is_whole], "task": tasks[is_whole]}, self._job.environment.task_names)
        return scores._replace(held_out_returns=candidate.held_out_returns)

    def save_best(self) -> None:
        """Write the best policy and the state of the contest, if they have changed."""
        self._contest.save(self._env_steps)

    def close(self) -> None:
        """Stop the process, which cancels a running evaluation."""
        self._process.close()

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
                self._contest.abandon(play)
        elif candidate is not None:
            is_comparable = candidate.is_controller or self._job.evaluation.actions == self._contest_actions
            self._contest.enter(candidate if is_comparable else replace(candidate, played=Played()))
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
        self._due_env_steps = (candidate.job_env_steps // every + 1) * every

    def _send(self, play: Play) -> None:
        if self._num_tasks > 1:  # All tasks play equally often.
            play = play._replace(num_episodes=-(-play.num_episodes // self._num_episodes) * self._num_episodes)
        self._play = play
        if self._process.is_closed:
            self._process = EvaluationProcess(self._job)
        self._request(play, self._contest_actions if self._evaluated is None else self._job.evaluation.actions)

    def _request(self, play: Play, actions: Actions, *, is_trial: bool = False) -> None:
        candidate = play.policy
        policy = StoredPolicy(
            self._job,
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
