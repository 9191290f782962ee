"""The outcome of an experiment: its claim, and its arms with their recorded runs."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal

import numpy as np
from pydantic import BaseModel, ConfigDict, Field

from galampi.analysis.confidence_intervals import Estimate
from galampi.analysis.experiments.run_record import RecordedRun, reaches
from galampi.analysis.mean_returns import MIN_EPISODES, WINDOW_EPISODES
from galampi.analysis.steps_and_times import Floats


class Claim(BaseModel):
    """The part of a plan that says what is claimed, and how its runs are compared."""

    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True)

    claim: str
    """The statement to be tested."""
    refuted_if: str = ""
    """Results that would refute it."""
    compared: str
    """The axis whose values are compared with one another."""
    baseline: str
    """The value with which the others are compared."""
    statistic: Literal["return", "steps", "distance", "score", "methods"] = "return"
    """Subject of the claim: final returns, env steps to the threshold, distances between ranks, returns beside
    published ones, or all that tells methods of exchange apart: returns, successes, env steps, speed and distances."""
    threshold: float = Field(default=math.nan, allow_inf_nan=False)
    """Mean return from which a run counts as a success."""
    margin: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    """Maximum difference from the baseline that counts as none: a return, or env steps with the statistic "steps".
    Without it, no result shows that two arms are equal."""
    window: int = Field(default=WINDOW_EPISODES, ge=MIN_EPISODES, le=WINDOW_EPISODES)
    """Number of episodes whose mean is a point of the tables' learning curve; if it is given, also of the pictures'."""
    fresh_episodes: int = Field(default=0, ge=0)
    """Episodes with stochastic actions that random play, each kept checkpoint and the last policy play after a run."""


@dataclass(frozen=True)
class Arm:
    """An arm and its recorded runs."""

    value: str  # Value of the compared axis.
    factor: float | None  # Factor on the tuned setting; None without a tuning.
    runs: dict[int, RecordedRun]  # Recorded runs by seed.
    published: Mapping[str, Sequence[tuple[float, float]]] = field(default_factory=dict)  # As in the plan.
    random_return: float = math.nan  # As in the plan.

    def numbers(self, number: Callable[[RecordedRun], float]) -> dict[int, float]:
        """Return a number of each run by its seed, without the runs for which it is NaN."""
        values = {seed: number(run) for seed, run in self.runs.items()}
        return {seed: value for seed, value in values.items() if np.isfinite(value)}

    def estimate(self, number: Callable[[RecordedRun], float], summarize: Callable[[Floats], Estimate]) -> Estimate:
        """Return a summary of a number over the runs that have it; NaN if none does."""
        values = np.array(list(self.numbers(number).values()))
        return summarize(values) if len(values) else Estimate(np.nan, np.nan, np.nan)

    def pairs(self, other: Arm, number: Callable[[RecordedRun], float]) -> np.ndarray:
        """Return a number of this arm's runs and of the other's, [2, S], for the S seeds for which both have it."""
        own, others = self.numbers(number), other.numbers(number)
        return np.array([[each[seed] for seed in own if seed in others] for each in (own, others)])

    def are_successes(self, threshold: float) -> list[bool]:
        """Return for each run whether its final return reaches a threshold."""
        return [bool(reaches(run.final_return, threshold)) for run in self.runs.values()]


@dataclass(frozen=True)
class ExperimentOutcome:
    """The outcome of an experiment."""

    plan: Claim
    groups: dict[str, list[Arm]]  # Arms that are compared with one another, by their common settings.
    planned_ranks: Sequence[int]  # Number of ranks of each planned run.

    @property
    def runs(self) -> list[RecordedRun]:
        """All recorded runs."""
        return [run for arms in self.groups.values() for arm in arms for run in arm.runs.values()]

    @cached_property
    def draws_recent(self) -> bool:
        """Whether pictures average the recent episodes, as reports do. Records of earlier releases lack that curve."""
        return "window" not in self.plan.model_fields_set and all(len(run.recent_curve) for run in self.runs)

    @cached_property
    def decimals(self) -> int:
        """Decimals of returns, such that the largest return has at least three digits."""
        greatest = np.abs(np.nan_to_num([[run.final_return, run.area] for run in self.runs])).max(initial=0.0)
        return max(1, 2 - math.floor(math.log10(greatest))) if greatest else 1
