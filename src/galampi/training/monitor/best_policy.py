"""The best policy and its candidates. `TrainingRanking` or `EvaluationRanking` chooses it, and stores its state.

A resume stops if it cannot read that file, and sets a damaged one aside as `rank-0000.h5.damaged`.
"""

import logging
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from galampi.analysis.confidence_intervals import Played
from galampi.errors import explain_os_errors
from galampi.results.atomic_files import DamagedError, partial_path
from galampi.results.best_policy_file import best_path
from galampi.results.checkpoint import load_checkpoint, save_checkpoint
from galampi.runtime.paths import exists

log = logging.getLogger(__name__)

TRAINING = "training"
"""Value of `criterion` when policies are scored by training episodes instead of evaluations."""
_MAX_FAILED_SHARE = 0.1
"""Share of failed episodes above which the others say too little about a policy."""


def finished(returns: Iterable[float]) -> list[float]:
    """Return the returns without the NaN of failed episodes."""
    return [value for value in returns if not math.isnan(value)]


def is_reliable(returns: Sequence[float]) -> bool:
    """Return whether few enough episodes have failed; their returns are NaN."""
    return len(returns) - len(finished(returns)) <= _MAX_FAILED_SHARE * len(returns)


@dataclass(kw_only=True, eq=False)
class Candidate:
    """A snapshot of rank 0's policy, with the returns of the episodes that score it."""

    z: np.ndarray
    constants: np.ndarray
    update: int
    local: dict[str, np.ndarray] = field(default_factory=dict)  # Arguments of `StoredPolicy.with_local`, if any.
    env_steps: int = 0  # Env steps of rank 0.
    job_env_steps: int  # Env steps of all ranks.
    time_s: float = 0.0
    is_controller: bool = False  # Whether it is the job's controller without a residual policy.
    returns: list[float] = field(default_factory=list)  # NaN where the simulator failed in an env step.
    played: Played = field(default_factory=Played)  # Its results in the episodes that all evaluations play.
    held_out_returns: Mapping[str, float] = field(default_factory=dict)

    @property
    def mean_return(self) -> float:
        """Mean return of the episodes that did not fail; NaN without any."""
        returns = finished(self.returns)
        return sum(returns) / len(returns) if returns else math.nan

    @property
    def score(self) -> float:
        """Mean return with each failed episode counted as the worst of the others: hard episodes fail most."""
        worst = min(finished(self.returns), default=-math.inf)
        return sum(worst if math.isnan(value) else value for value in self.returns) / len(self.returns)


class BestPolicy:
    """The best policy of a run. It is saved with the next checkpoint.

    Attributes:
        state: Contents of its file, which can be played like a checkpoint; empty while there is no best policy.
    """

    def __init__(self, out: Path) -> None:
        """Load the file, or set it aside if it is damaged. Raise ResultsError if it may be readable later."""
        self._path, self._is_saved = best_path(out), True
        self.state: dict[str, Any] = {}
        with explain_os_errors(self._path, "cannot be read"):
            partial_path(self._path).unlink(missing_ok=True)
            try:
                if exists(self._path):
                    self.state = load_checkpoint(self._path)
            except DamagedError as error:
                kept = self._path.replace(f"{self._path}.damaged")
                log.warning("%s; it is kept as %s, and the best policy is chosen anew", error, kept.name)

    def keep(self, policy: Candidate, **state: Any) -> None:
        """Make a policy the best one, with the `state` of the rule that has chosen it."""
        self.state, self._is_saved = to_checkpoint(policy) | state, False

    def save(self) -> None:
        """Write the best policy if it has changed."""
        if not self._is_saved:
            save_checkpoint(self._path, self.state)
            self._is_saved = True


def to_checkpoint(candidate: Candidate) -> dict[str, Any]:
    """Return a candidate in the form of a checkpoint that can be played."""
    returns = np.array(finished(candidate.returns), np.float64)
    return {
        "mean_return": candidate.mean_return,
        "returns": returns,
        "num_episodes": len(candidate.returns),
        "num_failed": len(candidate.returns) - len(returns),
        "is_reliable": is_reliable(candidate.returns),
        "is_controller": candidate.is_controller,
        "num_ranks": 1,
        "weight": 1.0,
        "local": candidate.local,
        "counters": {"update": candidate.update, "env_steps": candidate.job_env_steps},
        "learner": {"z": candidate.z} | ({"constants": candidate.constants} if len(candidate.constants) else {}),
    }


def from_checkpoint(state: dict[str, Any]) -> Candidate:
    """Return the candidate of a checkpoint, without its returns."""
    return Candidate(
        z=state["learner"]["z"],
        constants=state["learner"].get("constants", np.zeros(0, np.uint8)),
        local=state.get("local", {}),
        update=int(state["counters"]["update"]),
        job_env_steps=int(state["counters"]["env_steps"]),
        is_controller=state.get("is_controller", False),
    )
