"""Experiments on speed: env steps per second of each method while ranks are disturbed.

Samples lie in `results/rounds.json`. Each has its `round`, `condition` and `method`; `steps_per_s` of all ranks; the
`effective_step`, movement of the ranks' mean over the movement that the optimizer steps ask for; `processor`, `date`
and `load_average`; and as `measured` the settings of its condition, which early files lack. The methods take turns
within a round, in reverse order in every other round, and only samples of the same round are compared.
"""

import json
import os
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from galampi.analysis.comparison import Estimate, geometric_mean
from galampi.analysis.experiments.run_record import make_writable, verify_checksum, write_checksums
from galampi.errors import ResultsError, UserError, explain_os_errors
from galampi.lab.bench import contestants
from galampi.lab.programs import Sample, in_turns
from galampi.launch.plans.plan import SpeedPlan
from galampi.results.atomic_files import replace_text
from galampi.runtime.processor_name import processor_and_date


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
        raise UserError(f"{folder}: has no samples; --runs DIR measures them")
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
