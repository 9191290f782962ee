"""Tables of the runs that have several tasks: the mean over the tasks, the worst task, and each task."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np

from galampi.analysis.comparison import interquartile_mean
from galampi.analysis.experiments.methods import compare_numbers, format_estimate
from galampi.analysis.experiments.outcome import Arm, ExperimentOutcome
from galampi.analysis.experiments.run_record import TASK_RETURNS, RecordedRun
from galampi.analysis.experiments.scores import format_score
from galampi.analysis.text_format import align_columns


def describe_tasks(outcome: ExperimentOutcome, arms: Sequence[Arm], baseline: Arm | None) -> Iterator[str]:
    """Yield a table for each kind of episodes that the runs have by task, and its comparisons with the baseline."""
    for kind, episodes in TASK_RETURNS.items():
        if names := dict.fromkeys(name for arm in arms for run in arm.runs.values() for name in run.task_returns(kind)):
            numbers = {"mean": partial(_over_tasks, np.mean, kind), "worst task": partial(_over_tasks, np.min, kind)}
            rows = [["", *numbers, *names]]
            for arm in arms:
                overall = (arm.estimate(number, interquartile_mean) for number in numbers.values())
                of_tasks = (arm.estimate(partial(_of_task, name, kind), interquartile_mean).value for name in names)
                rows.append([arm.value, *map(format_estimate, overall), *map(format_score, of_tasks)])
            yield from ["", f"  by task, in {episodes}: interquartile means of the runs; each has its own worst task"]
            yield from align_columns(rows)
            for arm in arms:
                if baseline is not None and arm is not baseline:
                    yield from compare_numbers(numbers, arm, baseline, outcome.plan.margin)


def _over_tasks(summarize: Callable[[list[float]], Any], kind: str, run: RecordedRun) -> float:
    return float(summarize(list(run.task_returns(kind).values()) or [np.nan]))


def _of_task(name: str, kind: str, run: RecordedRun) -> float:
    return run.task_returns(kind).get(name, np.nan)
