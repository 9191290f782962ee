"""Candidates for the best policy."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from galampi.analysis.pairs import Played

MAX_FAILED_SHARE = 0.1
"""Share of failed episodes above which the others say too little about a policy."""


def finished(returns: Iterable[float]) -> list[float]:
    """Return the returns without the NaN of failed episodes."""
    return [value for value in returns if not math.isnan(value)]


def is_reliable(returns: Sequence[float]) -> bool:
    """Return whether few enough episodes have failed; their returns are NaN."""
    return len(returns) - len(finished(returns)) <= MAX_FAILED_SHARE * len(returns)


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
