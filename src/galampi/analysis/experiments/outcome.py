"""The outcome of an experiment: its arms and their recorded runs, checked against the plan."""

import json
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

import numpy as np

from galampi.analysis.comparison import Estimate, share
from galampi.analysis.experiments.run_record import RecordedRun, RecordHider, reaches, read_record, verify_checksum
from galampi.analysis.mean_returns import WINDOW_EPISODES
from galampi.errors import UserError
from galampi.job import first_difference, parse_job, take_stored_settings
from galampi.lab.experiments.module_versions import find_changed_module
from galampi.lab.faults import faults_to_json
from galampi.launch.plans.plan import Plan, PlannedRun, plan_results, plan_tuning


@dataclass(frozen=True)
class Arm:
    """An arm and its recorded runs."""

    value: str  # Value of the compared axis.
    factor: float | None  # Factor on the tuned setting; None without a tuning.
    runs: dict[int, RecordedRun]  # Recorded runs by seed.
    published: Mapping[str, Sequence[tuple[float, float]]] = field(default_factory=dict)  # As in the plan.
    random_return: float = math.nan  # As in the plan.

    @property
    def number(self) -> float | None:
        """The value as a number; None if it is text."""
        try:
            return float(self.value)
        except ValueError:
            return None

    def numbers(self, number: Callable[[RecordedRun], float]) -> dict[int, float]:
        """Return a number of each run by its seed, without the runs for which it is NaN."""
        values = {seed: number(run) for seed, run in self.runs.items()}
        return {seed: value for seed, value in values.items() if np.isfinite(value)}

    def pairs(self, other: "Arm", number: Callable[[RecordedRun], float]) -> np.ndarray:
        """Return a number of this arm's runs and of the other's, [2, S], for the S seeds for which both have it."""
        own, others = self.numbers(number), other.numbers(number)
        return np.array([[each[seed] for seed in own if seed in others] for each in (own, others)])

    def are_successes(self, threshold: float) -> list[bool]:
        """Return for each run whether its final return reaches a threshold."""
        return [bool(reaches(run.final_return, threshold)) for run in self.runs.values()]

    def successes(self, threshold: float) -> Estimate:
        """Return the share of runs whose final return reaches a threshold."""
        return share(sum(self.are_successes(threshold)), len(self.runs))


@dataclass(frozen=True)
class ExperimentOutcome:
    """The outcome of an experiment that trains runs."""

    plan: Plan
    groups: dict[str, list[Arm]]  # Arms that are compared with one another, by their common settings.

    @property
    def runs(self) -> list[RecordedRun]:
        """All recorded runs."""
        return [run for arms in self.groups.values() for arm in arms for run in arm.runs.values()]

    @property
    def final_episodes(self) -> str:
        """The episodes whose mean is a final return, in words."""
        return "the recent episodes" if all("num_recent" in run.about for run in self.runs) else "the last 100 episodes"

    @cached_property
    def decimals(self) -> int:
        """Decimals of returns, such that the largest return has at least three digits."""
        greatest = np.abs(np.nan_to_num([[run.final_return, run.area] for run in self.runs])).max(initial=0.0)
        return max(1, 2 - math.floor(math.log10(greatest))) if greatest else 1


def read_outcome(plan: Plan, folder: Path) -> ExperimentOutcome:
    """Read the recorded runs of an experiment."""
    cases = {arm: plan.case_of(arm) for arm in plan.arms}
    arms = {arm for arm in cases for seed in cases[arm].seeds if (folder / f"results/{arm}_seed-{seed}.h5").exists()}
    if not arms:
        raise UserError(f"{folder}: has no recorded runs; --runs DIR trains them")
    # The tuning of an arm without runs may be incomplete.
    factors = choose_factors(plan, folder, arms)
    planned = plan_results(plan, folder, factors)
    runs: dict[str, dict[int, RecordedRun]] = {arm: {} for arm in plan.arms}
    records = read_records(folder, "results", plan, planned)
    is_alike = all("num_recent" in record.about for record in records.values())
    for name, record in records.items():
        if not is_alike:  # Records of earlier releases give only the last 100 episodes, so all are compared by these.
            record.about.pop("num_recent", None)
        runs[planned[name].arm][planned[name].job.seed] = record
    groups = {
        common: [
            Arm(value, factors.get(arm), runs[arm], cases[arm].published, cases[arm].random_return)
            for value, arm in group.items()
        ]
        for common, group in plan.groups.items()
    }
    return ExperimentOutcome(plan, groups)


def read_records(folder: Path, part: str, plan: Plan, planned: Mapping[str, PlannedRun]) -> dict[str, RecordedRun]:
    """Read the records of planned runs, by name; runs without a record are left out."""
    records: dict[str, RecordedRun] = {}
    hide = RecordHider().settings
    for name, run in planned.items():
        path = folder / part / f"{name}.h5"
        if not path.exists():
            continue
        verify_checksum(path)
        records[name] = read_record(path)
        about = records[name].about
        recorded_job = parse_job(str(about["job_toml"]), str(path))
        # Training chooses the settings of learner and network that the plan does not give, and defaults may change.
        planned_job = take_stored_settings(run.job, recorded_job, ("learner.", "network.", "environment.max_failures"))
        # Early records do not say which faults were planned.
        recorded_faults = about.get("faults") if run.faults is not None else None
        faults = faults_to_json(run.faults or ()) if recorded_faults else recorded_faults
        differences = (
            ("num_ranks", about["num_ranks"], run.num_ranks if run.sb3 is None else 1),
            ("window", about.get("window", WINDOW_EPISODES), plan.window),
            ("fresh_episodes", len(records[name].fresh_at) > 0, plan.fresh_episodes > 0 and run.sb3 is None),
            ("sb3", hide(json.loads(about.get("sb3", "{}")), "kwargs"), hide(run.sb3 or {}, "kwargs")),
            ("faults", recorded_faults, faults),
            # Early records lack settings, whose defaults may have changed since.
            first_difference(hide(take_stored_settings(recorded_job, planned_job)), hide(planned_job)),
        )
        for key, recorded, expected in filter(None, differences):
            if recorded != expected:
                raise UserError(f"{path}: does not fit the plan: {key} is {recorded!r}; the plan has {expected!r}")
        if module := find_changed_module(about.get("modules", "{}"), run.job.modules_folder):
            raise UserError(
                f"{path}: was trained with another version of the module {module}; restore that, or remove "
                f"{path.parent} and the runs to train them again"
            )
    return records


def choose_factors(plan: Plan, folder: Path, arms: Collection[str]) -> dict[str, float]:
    """Return for each arm the factor whose recorded runs have the largest mean area under the learning curve."""
    planned = {name: run for name, run in plan_tuning(plan, folder).items() if run.arm in arms}
    records = read_records(folder, "tuning", plan, planned)
    if missing := [name for name in planned if name not in records]:
        path = folder / "tuning" / f"{missing[0]}.h5"
        raise UserError(f"{path}: this run of the tuning is not recorded; --runs DIR trains it")
    areas: dict[str, dict[float, list[float]]] = {}
    for name, run in planned.items():
        areas.setdefault(run.arm, {}).setdefault(run.factor, []).append(records[name].area)
    factors: dict[str, float] = {}
    for arm, by_factor in areas.items():
        means = {factor: np.mean(each) for factor, each in by_factor.items() if np.isfinite(each).all()}
        if not means:
            raise UserError(f"{folder}: the tuning of {arm} has no run with ten episodes, so no factor can be chosen")
        factors[arm] = max(means, key=lambda factor: float(means[factor]))
    return factors
