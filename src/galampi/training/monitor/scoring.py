"""Scores policies while they train, for the best policy and `stop_at_return`."""

import logging
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from galampi.analysis.mean_returns import LastEpisodes, in_rounds
from galampi.job import Job
from galampi.learning.policy import TrainablePolicy
from galampi.learning.rollouts.rollout import Episode
from galampi.results.evaluation import Scores
from galampi.results.schema import EvaluationRow
from galampi.runtime.stop_signals import StopNow, StopSignals
from galampi.training.counters import Counters
from galampi.training.monitor.best_policy import TRAINING, BestPolicy
from galampi.training.monitor.candidates import MAX_FAILED_SHARE, Candidate, TrainingEpisodes, finished, is_reliable
from galampi.training.monitor.evaluations import Evaluations
from galampi.training.monitor.other_ranks import LocalFiles, OtherRanks
from galampi.training.monitor.training_ranking import TrainingRanking

log = logging.getLogger(__name__)

_POLL_PERIOD_S = 0.01
_CURRICULUM = (
    "the environment has a curriculum (job_env_steps), so the newest policy counts as the best%s; "
    "to compare policies, evaluate them on one level, which evaluation.kwargs sets"
)


class Scoring:
    """Scores the policies of rank 0, by evaluations or else by training episodes.

    Only rank 0 checks `stop_at_return` (the goal). All ranks have nearly the same policy, but their mean returns are
    noisy: if every rank checked, the one with the highest noise would stop the run too early.

    Attributes:
        local_files: Files from which rank 0 reads the local parameters of the other tasks.
        last_evaluation: Newest evaluation since the last start or resume, or None.
        last_scores: Its returns by task.
    """

    def __init__(
        self,
        job: Job,
        out: Path,
        policy: TrainablePolicy,
        counters: Counters,
        *,
        parts: str,
        tasks: Sequence[int],
        has_curriculum: bool,
        num_ranks: int,
        state: dict[str, Any],
    ) -> None:
        """Continue from the `state` of a checkpoint; raise UserError if evaluations cannot be played. Local.

        `tasks` has the task of each simulator of this rank.
        """
        self._job, self._policy, self._counters = job, policy, counters
        self.local_files = LocalFiles(out, policy, counters.rank)
        self.last_evaluation: EvaluationRow | None = None
        self.last_scores, self._has_warned, self._tasks = Scores(math.nan), False, tasks
        settings = job.evaluation
        criterion = f"{settings.actions} {sorted(settings.kwargs.items())}" if settings.every_env_steps else TRAINING
        # `returns` belong to the last candidate scored by training; `reached` is the `stop_at_return` that was met.
        self._state: dict[str, Any] = {"criterion": criterion, "returns": (), "reached": math.nan}
        if state.get("criterion") == criterion:
            self._state = {key: state[key] for key in self._state}
        # Updates instead of times, so that a reproducible run has the same best policy.
        self._ended = LastEpisodes()
        self._training: TrainingEpisodes | None = None
        self._evaluations: Evaluations | None = None
        self._ranking: TrainingRanking | None = None
        if counters.rank == 0:
            self._best, controller = BestPolicy(out), self._copy_controller() if job.environment.controller else None
            # The arguments of evaluations are taken to fix the level of a curriculum.
            has_levels = has_curriculum and not (settings.every_env_steps and settings.kwargs)
            if has_levels:
                log.info(
                    _CURRICULUM, "; stop_at_return may be reached on an early level" * (job.stop_at_return < math.inf)
                )
            if settings.every_env_steps:
                policies = self._best, self._copy_policy(), controller
                self._evaluations = Evaluations(
                    job, out, *policies, parts=parts, num_ranks=num_ranks, compares_returns=not has_levels
                )
            else:
                if controller is None:
                    self._ranking = TrainingRanking(self._best, compares_returns=not has_levels)
                elif "verdict" not in self._best.state:  # Training episodes cannot show that a policy beats it.
                    self._best.keep(controller)
                # If rank 0 has all kinds of simulators, its own stand for the others.
                missing = sorted({*range(len(job.environment.tasks))} - {*tasks}) if job.environment.tasks else None
                differ = (job.environment.is_numbered if missing is None else missing) and job.gossip.traits.one_policy
                self._others = OtherRanks(out, num_ranks, missing) if differ else OtherRanks(out, 1)
                self._training = TrainingEpisodes(tasks, [*map(float, self._state["returns"])])

    @property
    def has_reached_goal(self) -> bool:
        """Whether a policy has reached `stop_at_return`, and has been compared with the best one."""
        is_busy = self._evaluations is not None and self._evaluations.is_busy
        return bool(self._state["reached"] >= self._job.stop_at_return) and not is_busy

    def after_update(self, episodes: Sequence[Episode], failed: Sequence[int]) -> EvaluationRow | None:
        """Score policies after an update, without waiting; return the evaluation that has just ended, if any.

        `failed` has the simulator of each episode that failed in an env step.
        """
        self.local_files.write(if_due=True)
        evaluation = None
        if self._training is not None:
            self._score_by_training(self._training, [*(Episode(math.nan, 0, i, {}) for i in failed), *episodes])
        if (evaluations := self._evaluations) is not None:
            evaluation = self._score_by_evaluation(evaluations)
            # At the budget, optimizer steps still follow, and then `evaluate_last_policy`.
            is_over = self.has_reached_goal or self._counters.fraction_done >= 1
            if evaluations.is_due(self._counters.job_env_steps) and not is_over:
                evaluations.begin(self._copy_policy())
        return evaluation

    def score_last_policy(self) -> None:
        """Make the last policy the best, unless evaluations decide that, or the recent episodes are worse."""
        if self._ranking is not None and len(self._state["returns"]):
            last = self._copy_policy()
            # Store the newest score: the episodes that have ended last are too few, and mostly the short ones.
            last.returns = list(map(float, self._state["returns"]))
            mean_return = self._mean_of_all(last.score)[0]
            if mean_return >= self._job.stop_at_return or not self.has_reached_goal:
                self._ranking.compare_last(
                    last, mean_return, in_rounds(self._ended.recent()) * (self._ended.keys() == {*self._tasks})
                )

    def evaluate_last_policy(self, job_env_steps: int, signals: StopSignals) -> Iterator[EvaluationRow]:
        """Finish the running evaluation, evaluate the final policy, and yield each.

        A signal skips both, and so does `max_time_s`.
        """
        if (evaluations := self._evaluations) is None:
            return
        log.info("evaluating the last policy; Ctrl-C skips that")
        with suppress(StopNow):
            while evaluations.is_busy or evaluations.last_update < self._counters.update:
                if self._counters.is_out_of_time:
                    log.warning("max_time_s is reached; the last policy is not evaluated")
                    break
                with signals:
                    time.sleep(_POLL_PERIOD_S)
                if not evaluations.is_busy:
                    last = self._copy_policy()
                    last.job_env_steps = job_env_steps
                    evaluations.begin(last)
                if (evaluation := self._score_by_evaluation(evaluations)) is not None:
                    yield evaluation
        self.save_best()

    def state(self) -> dict[str, Any]:
        """Return the state, for a checkpoint."""
        return self._state | {"returns": np.array(self._state["returns"], np.float64)}

    def save_best(self) -> None:
        """Write the best policy if it has changed."""
        if self._evaluations is not None:
            self._evaluations.save_best()
        elif self._training is not None:
            self._best.save()

    def close(self) -> None:
        """Stop the evaluation process."""
        if self._evaluations is not None:
            self._evaluations.close()

    def _mean_of_all(self, own: float) -> tuple[float, bool]:
        return self._others.mean_with(own, len({*self._tasks}))

    def _check_goal(self, candidate: Candidate) -> None:
        """Note that a candidate's score has reached the goal, unless too many of its episodes have failed."""
        if is_reliable(candidate.returns):
            self._state["reached"] = self._job.stop_at_return
        elif not self._has_warned:
            self._has_warned = True
            log.warning(
                "the episodes that finish reach stop_at_return, but over %.0f %% fail, so training goes on",
                100 * MAX_FAILED_SHARE,
            )

    def _score_by_training(self, training: TrainingEpisodes, episodes: Sequence[Episode]) -> None:
        goal = self._job.stop_at_return
        for episode in episodes:
            self._ended.add(self._tasks[episode.simulator], self._counters.update, episode.episodic_return)
        for candidate in training.advance(episodes, self._copy_policy):
            score, knows_all = self._mean_of_all(candidate.score)
            is_full = knows_all and len(candidate.returns) == training.num_needed
            self._state["returns"] = candidate.returns
            if self._ranking is not None:
                self._ranking.compare(candidate, is_full=is_full, score=score)
            # The policy may have become worse while the candidate's episodes ended.
            if is_full and score >= goal and self._mean_of_all(self._counters.mean_return)[0] >= goal:
                self._check_goal(candidate)

    def _score_by_evaluation(self, evaluations: Evaluations) -> EvaluationRow | None:
        if (candidate := evaluations.poll()) is None:
            return None
        returns, played = finished(candidate.returns), candidate.played
        if candidate.score >= self._job.stop_at_return:
            self._check_goal(candidate)
        self.last_scores = scores = evaluations.scores(candidate)
        self.last_evaluation = EvaluationRow(
            update=candidate.update,
            env_steps=candidate.env_steps,
            job_env_steps=candidate.job_env_steps,
            time_s=candidate.time_s,
            mean_return=scores.mean_return if scores.task_returns else candidate.mean_return,
            return_std=float(np.std(returns, ddof=1)) if len(returns) > 1 else math.nan,
            mean_length=float(np.mean(played.lengths, where=~np.isnan(played.returns))),
            num_episodes=len(returns),
            num_failed=len(played) - len(returns),
        )
        return self.last_evaluation

    def _copy_controller(self) -> Candidate:
        """Return the present policy with a head of zeros, whose residual is 0, as in a new network."""
        policy, z = self._policy, self._policy.z.copy()
        for parameter in policy.network.policy.parameters():
            policy.vector.views[parameter].zero_()
        zeroed, policy.z[:] = policy.z.copy(), z
        return Candidate(z=zeroed, constants=policy.constants.to_bytes(), update=0, job_env_steps=0, is_controller=True)

    def _copy_policy(self) -> Candidate:
        counters = self._counters
        return Candidate(
            z=self._policy.z.copy(),
            constants=self._policy.constants.to_bytes(),
            local=self.local_files.read(),
            update=counters.update,
            env_steps=counters.env_steps,
            job_env_steps=counters.job_env_steps,
            time_s=counters.job_time_s,
        )
