"""The plan of an experiment: a claim, and the runs that test it.

An experiment is a folder:

    EXPERIMENT/plan.toml       the plan, committed before its runs
    EXPERIMENT/tuning/*.h5     records of the runs that chose a value for each arm
    EXPERIMENT/results/*.h5    records of the runs that count
"""

import itertools
import math
from collections import Counter
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError, model_validator

from galampi.analysis.experiments.outcome import Claim
from galampi.errors import UserError
from galampi.job import (
    Job,
    find_job,
    flatten_settings,
    load_job,
    read_toml,
    setting_fields,
    setting_to_toml,
    shipped_jobs,
)
from galampi.job.user_modules import named_modules
from galampi.launch.sweep_combinations import MAX_RUNS, free_name, run_name
from galampi.launch.sweep_folder import PLAN

Scalar = bool | int | float | str


def _refuse_duplicates(values: tuple[Any, ...]) -> tuple[Any, ...]:
    if repeated := [value for value, count in Counter(values).items() if count > 1]:
        raise ValueError(f"has {repeated[0]!r} twice")
    return values


type Values[Value] = Annotated[tuple[Value, ...], Field(min_length=1), AfterValidator(_refuse_duplicates)]


class _Section(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True)


class Tuning(_Section):
    """Choice of a setting's value for each arm, with seeds that are not used afterwards."""

    key: str
    """The setting."""
    factors: Values[Annotated[float, Field(gt=0, allow_inf_nan=False)]]
    """Factors on its value in the job; the one with the largest area under the learning curve is chosen."""
    seeds: Values[int]


class Case(_Section):
    """What differs for some arms: keys of the plan, and any settings of the job."""

    model_config = ConfigDict(extra="allow")

    job: str = ""
    num_ranks: int = Field(default=1, ge=1)
    seeds: Values[int] = (0,)
    sb3: dict[str, Any] | None = None
    """Arguments of Stable-Baselines3, by which benchmarks/sb3_runs.py trains these arms."""
    published: dict[str, Values[tuple[float, float]]] = {}
    """Published pairs of env steps and return, by their source."""
    random_return: float = Field(default=math.nan, allow_inf_nan=False)
    """Mean return of random actions."""

    @property
    def settings(self) -> dict[str, Any]:
        """The settings of the job."""
        return self.model_extra or {}


class Plan(Claim):
    """A plan that trains every arm, a combination of the axes' values, with every seed."""

    job: str
    """Job file, relative to the plan, or the name of a shipped job."""
    num_ranks: int = Field(ge=1)
    settings: dict[str, Any] = Field(default_factory=dict)
    """Settings of every run, which override those of the job."""
    axes: dict[str, Values[Scalar]]
    """Values of the settings that differ between arms, or names that `cases` explains."""
    cases: dict[str, Case] = Field(default_factory=dict)
    """What differs for the arms that have a value on some axis, or several values: "pong", "pong, 4". The last wins."""
    left_out: tuple[dict[str, Scalar], ...] = ()
    """Arms that are not trained: those with all values of an entry."""
    env_steps_per_core_s: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    """Measured speed of one core, from which `submit` and `sweep` estimate the cost."""
    seeds: Values[int]
    tuning: Tuning | None = None

    @model_validator(mode="after")
    def _check(self) -> Plan:
        num_seeds = max([len(self.seeds), *(len(case.seeds) for case in self.cases.values())])
        per_arm = num_seeds + (len(self.tuning.seeds) * len(self.tuning.factors) if self.tuning else 0)
        if (num_runs := math.prod(map(len, self.axes.values())) * per_arm) > MAX_RUNS:
            raise ValueError(f"axes and seeds give {num_runs:,} runs; must be at most {MAX_RUNS:,}")
        if self.baseline not in (values := self._values(self.compared)):
            raise ValueError(f"baseline is {self.baseline!r}; must be a value of the axis {self.compared!r}: {values}")
        for key, value in [pair for each in self.left_out for pair in each.items()]:
            if key not in self.axes:
                raise ValueError(f"left_out names {key!r}; must name axes: {list(self.axes)}")
            if setting_to_toml(key, value) not in self._values(key):
                raise ValueError(f"left_out names {value!r}; must be a value of the axis {key!r}: {self._values(key)}")
        if not self.arms:
            raise ValueError("left_out leaves no arm")
        all_values = {value for key in self.axes for value in self._values(key)}
        for names in self.cases:
            if unknown := [name for name in split_names(names) if name not in all_values]:
                raise ValueError(f"cases names {unknown[0]!r}; must name values of axes")
        cases = [self.case_of(arm) for arm in self.arms]
        if self.tuning is not None and any(set(self.tuning.seeds) & set(case.seeds) for case in cases):
            raise ValueError("tuning.seeds and seeds must have no seed in common")
        if any("seed" in case.settings for case in cases):
            raise ValueError("seed is not allowed as a setting or axis; use `seeds`")
        if math.isnan(self.threshold) and self.statistic not in ("score", "methods"):
            raise ValueError(f"statistic {self.statistic!r} needs a threshold")
        if self.statistic == "methods" and any(math.isnan(case.random_return) for case in cases):
            raise ValueError("statistic 'methods' needs a random_return for each arm, in [settings] or [cases]")
        if self.statistic == "distance" and any(case.num_ranks == 1 for case in cases):
            raise ValueError("num_ranks is 1; statistic 'distance' needs at least 2")
        return self

    def _values(self, key: str) -> list[str]:
        return [setting_to_toml(key, value) for value in self.axes.get(key, ())]

    def case_of(self, arm: str) -> Case:
        """Return all that holds for an arm: the plan's keys and settings, then its values, then its cases."""
        chosen = self.arms[arm]
        merged = {"job": self.job, "num_ranks": self.num_ranks, "seeds": self.seeds, **_as_overrides(self.settings)}
        merged |= {key: value for key, value in chosen.items() if key not in self._name_axes}
        for names, case in self.cases.items():
            if set(split_names(names)) <= set(chosen.values()):
                merged |= case.model_dump(exclude_unset=True) | _as_overrides(case.settings)
        return Case(**merged)

    @cached_property
    def _name_axes(self) -> set[str]:
        """Axes that are no settings: their values only name cases."""
        named = {name for names in self.cases for name in split_names(names)}
        settings = {*dict(setting_fields()), *Case.model_fields}
        others = [key for key in self.axes if key not in settings and "." not in key]
        return {key for key in others if named & set(self._values(key))}

    @cached_property
    def arms(self) -> dict[str, dict[str, str]]:
        """The settings of each arm, as text, by the arm's name."""
        left_out = [{(key, setting_to_toml(key, value)) for key, value in each.items()} for each in self.left_out]
        arms: dict[str, dict[str, str]] = {}
        for values in itertools.product(*map(self._values, self.axes)):
            settings = dict(zip(self.axes, values, strict=True))
            if not any(each <= settings.items() for each in left_out):
                arms[free_name(run_name(settings), arms)] = settings
        return arms

    @property
    def groups(self) -> dict[str, dict[str, str]]:
        """Names of the arms that are compared with one another, by their common settings and their compared value."""
        groups: dict[str, dict[str, str]] = {}
        for name, settings in self.arms.items():
            common = ", ".join(f"{key} = {value}" for key, value in settings.items() if key != self.compared)
            groups.setdefault(common, {})[settings[self.compared]] = name
        return groups


def split_names(names: str) -> list[str]:
    """Return the values of axes that the name of a case lists."""
    return [name.strip() for name in names.split(",")]


def _as_overrides(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings as `load_job` takes them: text that looks like a number stays text."""
    return {key: setting_to_toml(key, value) if isinstance(value, str) else value for key, value in settings.items()}


def read_plan(folder: Path) -> Plan:
    """Read the plan of an experiment."""
    table = read_toml(path := folder / PLAN)
    if "conditions" in table:
        raise UserError(f"{path}: measures speed, and is no sweep; `python benchmarks/conditions.py {folder}` reads it")
    return parse_plan(Plan, table, str(path))


def parse_plan[Model: BaseModel](kind: type[Model], table: Mapping[str, Any], source: str) -> Model:
    """Check the tables of a plan; `source` names them in errors."""
    try:
        return kind.model_validate(table)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        where = ".".join(map(str, first["loc"])) or "plan"
        raise UserError(f"{source}: {where}: {first['msg'].removeprefix('Value error, ')}") from None


class PlannedRun(NamedTuple):
    """A run of a plan."""

    job: Job
    arm: str
    factor: float = 1.0  # Factor on the tuned setting.
    num_ranks: int = 1
    sb3: dict[str, Any] | None = None  # Arguments of Stable-Baselines3, if that trains it; {} for A2C as in the job.


def plan_tuning(plan: Plan, folder: Path) -> dict[str, PlannedRun]:
    """Return the runs that choose a value for each arm, by their names, seed by seed."""
    if plan.tuning is None:
        return {}
    return {
        f"{arm}_x{repr(factor).removesuffix('.0')}_seed-{seed}": _plan_run(plan, folder, arm, seed, factor)
        for seed, arm, factor in itertools.product(plan.tuning.seeds, plan.arms, plan.tuning.factors)
    }


def plan_results(plan: Plan, folder: Path, factors: Mapping[str, float], source: str = "") -> dict[str, PlannedRun]:
    """Return the runs that count, by their names, seed by seed.

    `factors` holds the factor that the tuning chose for each arm; it is empty without a tuning. `source` names
    the plan in errors, instead of its file.
    """
    turns = [(turn, arm, seed) for arm in plan.arms for turn, seed in enumerate(plan.case_of(arm).seeds)]
    return {
        f"{arm}_seed-{seed}": _plan_run(plan, folder, arm, seed, factors.get(arm, 1.0), source)
        for _, arm, seed in sorted(turns, key=lambda each: each[0])
    }


def _plan_run(plan: Plan, folder: Path, arm: str, seed: int, factor: float, source: str = "") -> PlannedRun:
    where, case = source or str(folder / PLAN), plan.case_of(arm)
    file = folder / case.job if (folder / case.job).is_file() else find_job(case.job)
    settings = {**case.settings, "seed": seed}
    job = load_job(file, settings, where)
    is_beside_plan = any((folder / f"{module}.py").is_file() for _, module in named_modules(job))
    if is_beside_plan and case.job in shipped_jobs():  # The folder of a shipped job cannot hold the user's modules.
        settings.setdefault("modules_folder", str(folder.resolve()))
        job = load_job(file, settings, where)
    if plan.tuning is not None:
        key = plan.tuning.key
        value = flatten_settings(job).get(key)
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise UserError(f"{where}: tuning.key is {key!r}; must be a setting whose value is a number, not {value!r}")
        tuned = value * factor
        # An integer setting takes no float.
        settings[key] = int(tuned) if isinstance(value, int) and tuned.is_integer() else tuned
        job = load_job(file, settings, where)
    return PlannedRun(job, arm, factor, num_ranks=case.num_ranks, sb3=case.sb3)
