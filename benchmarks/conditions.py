"""Experiments on speed: env steps per second of each method while ranks are disturbed.

    python benchmarks/conditions.py experiments/faster [--measure] [--picture FILE]

Samples lie in `results/rounds.json`. Each has its `round`, `condition` and `method`; `steps_per_s` of all ranks; the
`effective_step`, movement of the ranks' mean over the movement that the optimizer steps ask for; `processor`, `date`
and `load_average`; and as `measured` the settings of its condition, which early files lack. The methods take turns
within a round, in reverse order in every other round, and only samples of the same round are compared.
"""

import argparse
import json
import os
import textwrap
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal

import numpy as np
from matplotlib.axes import Axes
from programs import Sample, errors_in_one_line, in_turns
from pydantic import BaseModel, Field, model_validator
from speed import contestants
from speed.disturbance import Disturbance

from galampi.analysis.confidence_intervals import Estimate, finding, geometric_mean
from galampi.analysis.experiments.picture import save_panels
from galampi.analysis.experiments.run_record import make_writable, verify_checksum, write_checksums
from galampi.analysis.experiments.tables import explain_intervals, heading
from galampi.analysis.figures.drawing import LINES
from galampi.analysis.text_format import align_columns
from galampi.errors import ResultsError, UserError, explain_os_errors
from galampi.job import read_toml
from galampi.launch.plans.plan import Values, parse_plan
from galampi.launch.sweep_folder import PLAN
from galampi.results.atomic_files import replace_text
from galampi.runtime.machine import processor_and_date

_LEGEND = {
    "steps/s": "env steps per second; median of the rounds",
    "ratio": "speed divided by the baseline's in the same round; geometric mean of the rounds",
    "moved": "this ratio, with each speed multiplied by its method's effective step",
}


class Condition(BaseModel, frozen=True, extra="forbid"):
    """A disturbance under which speed is measured."""

    seconds: float = Field(gt=0)
    """Measured time of each sample."""
    disturbance: Disturbance = Disturbance()


class SpeedPlan(BaseModel, frozen=True, extra="forbid"):
    """A plan that measures the speed of every method on Pong, in rounds, under every condition."""

    claim: str
    refuted_if: str = ""
    num_ranks: int = Field(ge=1)
    baseline: str
    margin: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    """Maximum difference from the baseline that counts as none, as a fraction of its speed."""
    precision: Literal["float32", "bfloat16"] = "float32"
    methods: Values[Literal["push-sum", "gala", "allreduce", "none"]]
    num_rounds: int = Field(ge=1)
    conditions: dict[str, Condition] = Field(min_length=1)

    @model_validator(mode="after")
    def _check(self) -> SpeedPlan:
        if self.baseline not in self.methods:
            raise ValueError(f"baseline is {self.baseline!r}; must be one of methods: {list(self.methods)}")
        for name, condition in self.conditions.items():
            if mistake := condition.disturbance.find_mistake(
                self.num_ranks, contestants.SETTLING_S + condition.seconds
            ):
                raise ValueError(f"conditions.{name}: {mistake}")
        return self

    def settings_of(self, condition: str) -> dict[str, Any]:
        """Return the settings of a sample under a condition, as JSON has them."""
        each = self.conditions[condition]
        return {
            "num_ranks": self.num_ranks,
            "precision": self.precision,
            "seconds": each.seconds,
            "disturbance": asdict(each.disturbance),
        }


def read_speed_plan(folder: Path) -> SpeedPlan:
    """Read the plan of an experiment on speed."""
    return parse_plan(SpeedPlan, read_toml(folder / PLAN), str(folder / PLAN))


@dataclass(frozen=True)
class SpeedOutcome:
    """The outcome of an experiment on speed."""

    plan: SpeedPlan
    samples: list[Sample]

    def ratio(self, condition: str, method: str, *, moved: bool = False) -> Estimate | None:
        """Return the geometric mean of a method's speed over the baseline's in the same round; None without any."""
        speeds = {
            (each["round"], each["method"]): each["steps_per_s"] * (each["effective_step"] if moved else 1.0)
            for each in self.samples
            if each["condition"] == condition
        }
        baseline = self.plan.baseline
        ratios = [
            speed / speeds[number, baseline]
            for (number, name), speed in speeds.items()
            if name == method != baseline and (number, baseline) in speeds
        ]
        return geometric_mean(np.array(ratios)) if ratios else None


def measure_speed(plan: SpeedPlan, folder: Path) -> None:
    """Measure the samples that are missing, and store each at once."""
    path = folder / "results/rounds.json"
    samples = _read_samples(path)
    _select_planned(plan, samples, path)
    known = {(each["round"], each["condition"], each["method"]) for each in samples}

    def write() -> None:
        lines = ",\n".join(map(json.dumps, samples))
        with explain_os_errors(path):
            replace_text(path, f"[\n{lines}\n]\n")
            write_checksums(path.parent)

    make_writable(path.parent)
    if samples:
        write()  # The checksum may be missing.
    for number in range(1, plan.num_rounds + 1):
        for name, condition in plan.conditions.items():
            for method in in_turns(plan.methods, number):
                if (number, name, method) in known:
                    continue
                sample: Sample = {"round": number, "condition": name, "method": method}
                sample["load_average"] = os.getloadavg()[0]
                measured = contestants.training(
                    plan.num_ranks,
                    condition.seconds,
                    precision=plan.precision,
                    method=method,
                    disturbance=condition.disturbance,
                )
                sample |= {key: measured[key] for key in ("steps_per_s", "effective_step")}
                sample |= processor_and_date()
                samples.append({**sample, "measured": plan.settings_of(name)})
                write()
                speed = f"{measured['steps_per_s']:,.0f} steps/s"
                print(f"round {number} of {plan.num_rounds}  {name}, {method}: {speed}", flush=True)


def read_speed_outcome(plan: SpeedPlan, folder: Path) -> SpeedOutcome:
    """Read the samples of an experiment on speed."""
    path = folder / "results/rounds.json"
    if path.exists():
        verify_checksum(path)
    samples = _select_planned(plan, _read_samples(path), path)
    if not samples:
        raise UserError(f"{folder}: has no samples; --measure measures them")
    return SpeedOutcome(plan, samples)


def _read_samples(path: Path) -> list[Sample]:
    try:
        return list(json.loads(path.read_text(encoding="utf-8"))) if path.exists() else []
    except ValueError as error:
        raise ResultsError(f"{path}: damaged: {error}") from None


def _select_planned(plan: SpeedPlan, samples: list[Sample], path: Path) -> list[Sample]:
    planned = [
        each
        for each in samples
        if each["condition"] in plan.conditions and each["method"] in plan.methods and each["round"] <= plan.num_rounds
    ]
    for each in planned:
        settings = plan.settings_of(each["condition"])
        for key, value in (each.get("measured") or {}).items():
            if settings.get(key) != value:
                raise UserError(
                    f"{path}: round {each['round']} of {each['condition']!r} does not fit the plan: {key} is "
                    f"{value!r}; the plan has {settings.get(key)!r}"
                )
    return planned


def format_speeds(outcome: SpeedOutcome) -> str:
    """Return the table of an experiment on speed."""
    plan, facts = outcome.plan, {(each["processor"], each["date"]) for each in outcome.samples}
    planned = plan.num_rounds * len(plan.conditions) * len(plan.methods)
    count = f"{len(outcome.samples)} of {planned} samples, {plan.num_ranks} ranks each, {plan.precision}"
    lines = [*heading(plan.claim, plan.refuted_if, count, facts, _LEGEND), *explain_intervals(plan.margin)]
    return "\n".join([*lines, "", *align_columns(list(_speed_rows(outcome)))])


def _speed_rows(outcome: SpeedOutcome) -> Iterator[tuple[str, ...]]:
    yield ("", "method", "rounds", "steps/s", "ratio", "moved", "speed is")
    for condition in outcome.plan.conditions:
        for method in outcome.plan.methods:
            speeds = [
                each["steps_per_s"]
                for each in outcome.samples
                if (each["condition"], each["method"]) == (condition, method)
            ]
            if speeds:
                ratios = [outcome.ratio(condition, method, moved=moved) for moved in (False, True)]
                label = condition if method == outcome.plan.methods[0] else ""
                texts = ("-" if ratio is None else f"{ratio:.2f}" for ratio in ratios)
                found = "-" if ratios[0] is None else finding(ratios[0], outcome.plan.margin, equal_at=1)
                yield (label, method, str(len(speeds)), f"{np.median(speeds):,.0f}", *texts, found)


def draw_speeds(outcome: SpeedOutcome, axes: Axes) -> None:
    """Draw the ratio of each method to the baseline, in a row for each condition."""
    plan, ratios = outcome.plan, dict[str, dict[str, Estimate]]()
    for method in plan.methods:
        for condition in plan.conditions:
            if (ratio := outcome.ratio(condition, method)) is not None:
                ratios.setdefault(method, {})[condition] = ratio
    rows = list(dict.fromkeys(condition for own in ratios.values() for condition in own))
    for number, ((name, own), style) in enumerate(zip(ratios.items(), LINES(), strict=False)):
        # Offset the points, or their intervals would overlap.
        offset = min(0.2, 0.8 / len(ratios)) * (number - (len(ratios) - 1) / 2)
        places = [rows.index(condition) + offset for condition in own]
        values, low, high = np.array(list(own.values())).T
        ends = np.abs([values - low, high - values])
        axes.errorbar(values, places, xerr=ends, color=style["color"], capsize=3, fmt="o", markersize=4, label=name)
    axes.set_yticks(range(len(rows)), [textwrap.fill(row, 20) for row in rows])
    axes.set(ylim=(len(rows) - 0.5, -0.5), xlabel=f"env steps per second, divided by those of {plan.baseline}")
    axes.axvline(1, color="0.6", linewidth=1, zorder=0)
    axes.set_xlim(left=0)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path, help="folder with a plan.toml that has [conditions]")
    parser.add_argument("--measure", action="store_true", help="first measure the missing samples")
    parser.add_argument("--picture", type=Path, metavar="FILE", help="also draw the ratios")
    arguments = parser.parse_args()
    with errors_in_one_line():
        if arguments.measure:
            measure_speed(read_speed_plan(arguments.folder), arguments.folder)
        speeds = read_speed_outcome(read_speed_plan(arguments.folder), arguments.folder)
        print(format_speeds(speeds))
        if arguments.picture is not None:
            save_panels([[("Pong", partial(draw_speeds, speeds))]], arguments.picture)
