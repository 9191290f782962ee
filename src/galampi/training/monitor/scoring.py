"""Checks after each update: evaluations, the best policy, `stop_at_return`, and the user's callback."""

import logging
import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from galampi.learning import Episode
from galampi.results.schema import EvaluationRow
from galampi.runtime.signals import StopNow
from galampi.training.monitor.best_policy import TRAINING, BestPolicy
from galampi.training.monitor.candidates import Candidate, TrainingEpisodes
from galampi.training.monitor.evaluations import Evaluations
from galampi.training.monitor.other_ranks import OtherRanks

if TYPE_CHECKING:
    from galampi.training.rank import Rank

log = logging.getLogger(__name__)

_POLL_PERIOD_S = 0.01


@dataclass(frozen=True, kw_only=True)
class Progress:
    """State of one rank after an update, as the `callback` of `train` gets it.

    Attributes:
        rank: Number of the rank.
        update: Number of updates of this rank, counted across resumes.
        env_steps: Env steps of all ranks, as far as this rank knows.
        time_s: Training time of the run, counted across resumes.
        returns: Returns of the rank's last 100 episodes, oldest first.
        mean_return: Their mean; NaN before the first episode has ended.
        evaluation: Row of `/evaluations` that this update has added, or None. Only rank 0 has such rows.
        stop: Function that stops the run on all ranks. They save, and the status is `stopped`.
    """

    rank: int
    update: int
    env_steps: int
    time_s: float
    returns: tuple[float, ...]
    mean_return: float
    evaluation: EvaluationRow | None
    stop: Callable[[], None] = field(repr=False)


Callback = Callable[[Progress], object]


class Monitor:
    """Calls the callback. On rank 0 it also scores policies, by evaluations or else by training episodes.

    Only rank 0 checks `stop_at_return` (the goal). All ranks have nearly the same policy, but their mean returns are
    noisy: if every rank checked, the one with the highest noise would stop the run too early.

    Attributes:
        wants_stop: Whether the callback has stopped the run.
        error: Exception of the callback, or None.
        last_evaluation: Newest evaluation since the last start or resume, or None.
    """

    def __init__(self, rank: "Rank", callback: Callback | None) -> None:
        """Continue from the rank's checkpoint; raise UserError if evaluations cannot be played. Local."""
        self._rank, self._callback = rank, callback
        self.wants_stop = False
        self.error: BaseException | None = None
        self.last_evaluation: EvaluationRow | None = None
        settings = rank.job.evaluation
        criterion = f"{settings.actions} {sorted(settings.kwargs.items())}" if settings.every_env_steps else TRAINING
        # `returns` belong to the last candidate scored by training; `reached` is the `stop_at_return` that was met.
        self._state: dict[str, Any] = {"criterion": criterion, "returns": (), "reached": math.nan}
        if rank.start.monitor.get("criterion") == criterion:
            self._state = rank.start.monitor
        self._training: TrainingEpisodes | None = None
        self._evaluations: Evaluations | None = None
        if rank.comm.rank == 0:
            self._best = BestPolicy(rank.out, criterion)
            # If all simulators are alike, those of rank 0 stand for the others.
            differ = rank.job.environment.is_numbered and rank.exchange.trains_one_policy
            self._others = OtherRanks(rank.out, rank.comm.size if differ else 1)
            if settings.every_env_steps:
                self._evaluations = Evaluations(rank.job, rank.simulators.parts, rank.comm.size, self._copy_policy())
            else:
                self._training = TrainingEpisodes(rank.job.environment.num_envs, map(float, self._state["returns"]))

    @property
    def has_reached_goal(self) -> bool:
        """Whether a policy has reached `stop_at_return`."""
        return bool(self._state["reached"] >= self._rank.job.stop_at_return)

    def after_update(self, episodes: Sequence[Episode]) -> None:
        """Score policies and call the callback, after the episodes of an update were recorded. Does not wait."""
        evaluation = None
        if self._training is not None:
            self._score_by_training(self._training, episodes)
        if (evaluations := self._evaluations) is not None:
            evaluation = self._score_by_evaluation(evaluations)
            if evaluations.is_due(self._rank.job_env_steps) and not self.has_reached_goal:
                evaluations.begin(self._copy_policy())
        self._call_back(evaluation)

    def evaluate_last_policy(self, job_env_steps: int) -> None:
        """Finish the running evaluation, evaluate the final policy, and call back with each.

        A signal skips both, and so does `max_time_s`.
        """
        if (evaluations := self._evaluations) is None:
            return
        log.info("evaluating the last policy; Ctrl-C skips that")
        with suppress(StopNow):
            while evaluations.playing is not None or evaluations.last_update < self._rank.update:
                if 0 < self._rank.job.max_time_s <= self._rank.job_time_s:
                    log.warning("max_time_s is reached; the last policy is not evaluated")
                    break
                with self._rank.signals:
                    time.sleep(_POLL_PERIOD_S)
                if evaluations.playing is None:
                    last = self._copy_policy()
                    last.job_env_steps = job_env_steps
                    evaluations.begin(last)
                if (evaluation := self._score_by_evaluation(evaluations)) is not None:
                    self._call_back(evaluation)
        self.save_best()

    def state(self) -> dict[str, Any]:
        """Return the state, for a checkpoint."""
        return self._state | {"returns": np.array(self._state["returns"], np.float64)}

    def save_best(self) -> None:
        """Write the best policy if it has changed."""
        if self._rank.comm.rank == 0:
            self._best.save()

    def close(self) -> None:
        """Stop the evaluation process."""
        if self._evaluations is not None:
            self._evaluations.close()

    def _score_by_training(self, training: TrainingEpisodes, episodes: Sequence[Episode]) -> None:
        goal = self._rank.job.stop_at_return
        for candidate in training.advance(episodes, self._copy_policy):
            score, knows_all = self._others.mean_with(candidate.mean_return)
            is_full = knows_all and len(candidate.returns) == training.num_needed
            self._state["returns"] = candidate.returns
            self._best.compare(candidate, is_full=is_full, score=score)
            # The policy may have become worse while the candidate's episodes ended.
            if is_full and score >= goal and self._others.mean_with(self._rank.mean_return)[0] >= goal:
                self._state["reached"] = goal

    def _score_by_evaluation(self, evaluations: Evaluations) -> EvaluationRow | None:
        if (candidate := evaluations.poll()) is None:
            return None
        num_episodes, goal = len(candidate.returns), self._rank.job.stop_at_return
        self._best.compare(candidate, is_full=True)
        if candidate.mean_return >= goal:
            self._state["reached"] = goal
        self.last_evaluation = EvaluationRow(
            update=candidate.update,
            env_steps=candidate.env_steps,
            job_env_steps=candidate.job_env_steps,
            time_s=candidate.time_s,
            mean_return=candidate.mean_return,
            return_std=float(np.std(candidate.returns, ddof=1)) if num_episodes > 1 else math.nan,
            mean_length=float(np.mean(candidate.lengths)),
            num_episodes=num_episodes,
        )
        self._rank.writer.write_evaluation(self.last_evaluation)
        return self.last_evaluation

    def _copy_policy(self) -> Candidate:
        rank = self._rank
        return Candidate(
            z=rank.learner.z.copy(),
            constants=rank.learner.constants.copy(),
            update=rank.update,
            env_steps=rank.env_steps,
            job_env_steps=rank.job_env_steps,
            time_s=rank.job_time_s,
        )

    def _call_back(self, evaluation: EvaluationRow | None) -> None:
        if (callback := self._callback) is None or self.wants_stop:
            return
        rank = self._rank
        progress = Progress(
            rank=rank.comm.rank,
            update=rank.update,
            env_steps=rank.job_env_steps,
            time_s=rank.job_time_s,
            returns=tuple(value for _, value in rank.returns),
            mean_return=rank.mean_return,
            evaluation=evaluation,
            stop=lambda: setattr(self, "wants_stop", True),
        )
        try:
            callback(progress)
        except BaseException as error:  # `train` raises it once all ranks have saved.
            self.wants_stop, self.error = True, error
