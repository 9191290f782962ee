"""Evaluations during training: when they begin, and how many episodes they get."""

import logging

from galampi.analysis.mean_returns import WINDOW_EPISODES
from galampi.environments.failure_limit import MAX_IN_A_ROW
from galampi.errors import UserError
from galampi.job import Job
from galampi.job.atari_protocol import for_evaluation
from galampi.policies.evaluation_process import EvaluationProcess, Request
from galampi.policies.stored_policy import StoredPolicy
from galampi.training.monitor.candidates import Candidate, is_reliable

log = logging.getLogger(__name__)


class Evaluations:
    """Scores policies by playing new episodes, one policy at a time, in a child process of rank 0. Local.

    Attributes:
        num_needed: Number of episodes of an evaluation.
        playing: Candidate of the running evaluation, or None.
        last_update: Update number of the newest candidate.
    """

    def __init__(self, job: Job, parts: str, num_ranks: int, first: Candidate) -> None:
        """Start the process and try one env step with the policy `first`; raise UserError if that fails."""
        self._job, self._parts = for_evaluation(job, job.evaluation.kwargs, "evaluation.kwargs"), parts
        # Number these simulators after the training ones: an environment may derive ports or paths from its number.
        self._first_number = num_ranks * job.environment.num_envs
        self.num_needed = job.evaluation.num_episodes
        self.playing: Candidate | None = None
        self.last_update = first.update
        self._schedule_next(first)
        try:
            self._process = EvaluationProcess(self._job)
            try:
                self._try(first, 1)
            except UserError:  # It may be chance; more episodes have other seeds, and fail only if all do.
                if self._process.is_closed:
                    raise
                self._try(first, MAX_IN_A_ROW)
        except UserError as error:
            raise UserError(f"evaluation: {error}") from None

    def is_due(self, job_env_steps: int) -> bool:
        """Return whether the next evaluation may begin."""
        return self.playing is None and job_env_steps >= self._due_env_steps

    def begin(self, candidate: Candidate) -> None:
        """Begin an evaluation, without waiting for it."""
        self.playing, self.last_update = candidate, candidate.update
        self._schedule_next(candidate)
        if self._process.is_closed:
            self._process = EvaluationProcess(self._job)
        self._request(candidate, self.num_needed)

    def poll(self) -> Candidate | None:
        """Return the candidate whose evaluation has just ended, or None. A failed evaluation is only logged.

        If the mean of fewer than 100 episodes reaches `stop_at_return`, extend the evaluation to 100, and return None.
        """
        candidate = self.playing
        if candidate is None or not self._process.has_answer:
            return None
        self.playing = None
        try:
            for episodic_return, length in self._process.receive():
                if length:
                    candidate.returns.append(episodic_return)
                    candidate.lengths.append(length)
                else:
                    candidate.num_failed_resets += 1
        except UserError as error:
            log.warning(
                "the evaluation after %s env steps failed and is skipped: %s", f"{candidate.job_env_steps:,}", error
            )
            return None
        # The mean of a few episodes is noisy, so confirm it with 100 episodes before the run stops.
        num_missing = WINDOW_EPISODES - len(candidate.returns) - candidate.num_failed_resets
        if candidate.score >= self._job.stop_at_return and is_reliable(candidate.returns) and num_missing > 0:
            self.playing = candidate
            self._request(candidate, num_missing)
            return None
        return candidate

    def close(self) -> None:
        """Stop the process, which cancels a running evaluation."""
        self._process.close()

    def _try(self, candidate: Candidate, num_episodes: int) -> None:
        self._request(candidate, num_episodes, max_episode_steps=1)
        self._process.receive()

    def _schedule_next(self, candidate: Candidate) -> None:
        every = self._job.evaluation.every_env_steps
        self._due_env_steps = (candidate.job_env_steps // every + 1) * every

    def _request(self, candidate: Candidate, num_episodes: int, max_episode_steps: int | None = None) -> None:
        constants = candidate.constants if len(candidate.constants) else None
        origin = "rank 0", (candidate.update,), candidate.job_env_steps
        policy = StoredPolicy(self._job, candidate.z, *origin, constants=constants, parts=self._parts)
        self._process.send(Request(policy, num_episodes, self._first_number, max_episode_steps))
