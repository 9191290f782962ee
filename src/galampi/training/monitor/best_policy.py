"""The store of the best policy. `TrainingRanking` or `Contest` chooses that policy, and keeps its own state there.

A resume stops if it cannot read this file, and sets a damaged one aside as `rank-0000.h5.damaged`.
"""

import logging
from pathlib import Path
from typing import Any

import numpy as np

from galampi.errors import explain_os_errors
from galampi.results.atomic_files import DamagedError, partial_path
from galampi.results.checkpoint import load_checkpoint, save_checkpoint
from galampi.results.verdict import best_path
from galampi.training.monitor.candidates import Candidate, finished, is_reliable

log = logging.getLogger(__name__)

TRAINING = "training"
"""Value of `criterion` when policies are scored by training episodes instead of evaluations."""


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
                if self._path.exists():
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
