"""What both ways to score policies share: snapshots of the policy, and the goal `stop_at_return`."""

import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from galampi.learning.arrays import copy_of, to_host
from galampi.learning.rollouts.rollout import Episode
from galampi.results.evaluation import Scores
from galampi.results.schema import EvaluationRow
from galampi.runtime.stop_signals import StopSignals
from galampi.training.checkpoints.start import Start
from galampi.training.counters import Counters
from galampi.training.learning_setup import Learning
from galampi.training.monitor.best_policy import TRAINING, Candidate, is_reliable
from galampi.training.monitor.other_ranks import LocalFiles


class Scoring:
    """The part of a rank that scores no policies. Rank 0 has a subclass: `Evaluations`, or else `TrainingScoring`.

    Only rank 0 checks `stop_at_return` (the goal). All ranks have nearly the same policy, but their mean returns are
    noisy: if every rank checked, the one with the highest noise would stop the run too early.

    Attributes:
        local_files: Files from which rank 0 reads the local parameters of the other tasks.
        last_evaluation: Newest evaluation since the last start or resume, or None.
        last_scores: Its returns by task.
    """

    def __init__(self, learning: Learning, out: Path, counters: Counters, start: Start) -> None:
        """Continue from the state `start`. Local."""
        self._job, self._policy, self._counters = learning.job, learning.learner.policy, counters
        self.local_files = LocalFiles(out, self._policy, counters.rank)
        self.last_evaluation: EvaluationRow | None = None
        self.last_scores = Scores(math.nan)
        settings = self._job.evaluation
        criterion = f"{settings.actions} {sorted(settings.kwargs.items())}" if settings.every_env_steps else TRAINING
        # `returns` belong to the last candidate scored by training; `reached` is the `stop_at_return` that was met.
        self._state: dict[str, Any] = {"criterion": criterion, "returns": (), "reached": math.nan}
        if start.monitor.get("criterion") == criterion:
            self._state = {key: start.monitor[key] for key in self._state}
        # The levels of a curriculum have different returns. The arguments of evaluations are taken to fix the level.
        has_fixed_level = bool(settings.every_env_steps and settings.kwargs)
        self._compares_returns = has_fixed_level or "curriculum" not in learning.simulators.description

    @property
    def has_reached_goal(self) -> bool:
        """Whether a policy has reached `stop_at_return`."""
        return bool(self._state["reached"] >= self._job.stop_at_return)

    def after_update(self, episodes: Sequence[Episode], failed: Sequence[int]) -> EvaluationRow | None:
        """Score policies after an update, without waiting; return the evaluation that has just ended, if any.

        `failed` has the simulator of each episode that failed in an env step.
        """
        self.local_files.write(if_due=True)
        return None

    def score_last_policy(self) -> None:
        """Score the last policy once all ranks have saved their episodes, if that needs no evaluation."""

    def evaluate_last_policy(self, job_env_steps: int, signals: StopSignals) -> Iterator[EvaluationRow]:
        """Yield the evaluations that end after the last checkpoint."""
        yield from ()

    def save_best(self) -> None:
        """Write the best policy if it has changed."""

    def close(self) -> None:
        """Stop the process of the evaluations, if there is one."""

    def state(self) -> dict[str, Any]:
        """Return the state, for a checkpoint."""
        return self._state | {"returns": np.array(self._state["returns"], np.float64)}

    def _note_goal(self, candidate: Candidate) -> None:
        """Note that a candidate's score has reached the goal, unless too many of its episodes have failed."""
        if is_reliable(candidate.returns):
            self._state["reached"] = self._job.stop_at_return

    def _copy_controller(self) -> Candidate:
        """Return the present policy with a head of zeros, whose residual is 0, as in a new network."""
        policy, z = self._policy, copy_of(self._policy.z)
        for parameter in policy.network.policy.parameters():
            policy.vector.views[parameter].zero_()
        zeroed, policy.z[:] = to_host(policy.z).copy(), z
        return Candidate(z=zeroed, constants=policy.constants.to_bytes(), update=0, job_env_steps=0, is_controller=True)

    def _copy_policy(self) -> Candidate:
        counters = self._counters
        return Candidate(
            z=to_host(self._policy.z).copy(),
            constants=self._policy.constants.to_bytes(),
            local=self.local_files.read(),
            update=counters.update,
            env_steps=counters.env_steps,
            job_env_steps=counters.job_env_steps,
            time_s=counters.job_time_s,
        )
