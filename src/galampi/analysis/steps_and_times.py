"""Numbers of a run that are computed from its tables: counts, times and the effective step."""

import re
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from galampi.job import Tag, is_among, parse_job, tagged_settings
from galampi.job.hide_private import QUOTED
from galampi.results.best_policy_file import read_best
from galampi.results.counters import sum_counters
from galampi.results.evaluation import Evaluation
from galampi.results.reader import RankFile, Run

Floats = NDArray[np.float64]
Rows = dict[str, NDArray[Any]]
"""Some columns of a table, by name."""

PHASES = (
    ("env_s", "simulators"),
    ("act_s", "acting"),
    ("learn_s", "learning"),
    ("gossip_s", "gossip"),
    ("record_s", "recording"),
)
"""Columns of `/updates` that hold the time of each phase of an update, with their labels."""


def total_env_steps(run: Run, at_s: Floats) -> Floats:
    """Return the env steps of all ranks at ascending job times, [M], interpolated between updates."""
    return sum_counters((rank.updates.read("time_s", "env_steps") for rank in run.all_ranks), "env_steps", at_s)


def env_steps_per_s(rank: RankFile, edges_s: Floats) -> Floats:
    """Return the speed of a rank between each two of K + 1 job times, [K]; NaN beyond its last row."""
    rows = rank.updates.read("time_s", "env_steps")
    speeds = np.diff(sum_counters([rows], "env_steps", edges_s)) / np.diff(edges_s)
    return np.where(edges_s[:-1] >= rows["time_s"][-1:].sum(), np.nan, speeds)


def bin_means(edges: Floats, x: Floats, values: Floats) -> Floats:
    """Return the mean of the finite values in each bin of x, [K]; NaN where a bin has none."""
    known = np.isfinite(values)
    num_bins = len(edges) - 1
    bins = np.clip(np.searchsorted(edges, x[known], side="right") - 1, 0, num_bins - 1)
    counts = np.bincount(bins, minlength=num_bins)
    sums = np.bincount(bins, weights=values[known], minlength=num_bins)
    return np.where(counts > 0, sums / np.maximum(counts, 1), np.nan)


def duration_s(run: Run) -> float:
    """Return the job time of the last row of any rank, in s; 0 before there is one."""
    return max(float(rank.updates.read("time_s", start=-1)["time_s"].sum()) for rank in run.all_ranks)


def total(run: Run, column: str) -> int:
    """Return the sum of the last counts of all ranks, including ranks that have left the job."""
    return sum(int(rank.updates.read(column, start=-1)[column].sum()) for rank in run.all_ranks)


def since_start(counts: NDArray[Any]) -> NDArray[Any]:
    """Turn counts that begin at 0 after every restart into counts since the start of the job, [R]."""
    steps = np.diff(counts, prepend=0)
    restarted = steps < 0
    steps[restarted] = counts[restarted]
    return np.cumsum(steps)


def num_updates(rank: RankFile) -> int:
    """Return the number of updates that a rank has made itself, up to its last row."""
    # A step beyond the thinning is one in which the rank was out of the job.
    steps = np.diff(rank.updates["update"], prepend=int(rank.attributes.get("joined_after_update", 0)))
    return int(np.minimum(steps, int(rank.attributes.get("thinning", 1))).sum())


def effective_step(run: Run) -> float | None:
    """Return how far the ensemble has moved, relative to the optimizer steps of its ranks; None if not recorded.

    That is the sum of moved_i over the sum of the ranks' updates. moved_i, at the end of each (re)start, is how far a
    parameter would have moved if every optimizer step moved it by its scale (`schema.UpdateRow.moved`). 1 with
    allreduce; below 1, learning rate is lost. Without allreduce, the last update before a stop has only its first step.
    """
    moved = num_stops = 0.0
    for rank in run.ranks:
        rows = rank.updates.read("update", "moved")
        if not len(rows["update"]) or np.isnan(rows["moved"]).any():
            return None
        ends = np.append(np.searchsorted(rows["update"], rank.restarts["update"], side="right"), len(rows["update"]))
        last_rows = np.unique(ends[ends > 0]) - 1
        moved, num_stops = moved + float(rows["moved"][last_rows].sum()), num_stops + len(last_rows)
    is_synchronous = parse_job(str(run.attributes.get("job_toml", "")), str(run.path)).gossip.traits.averages_gradients
    not_taken = 0 if is_synchronous else num_stops * (1 - 1 / run.num_optimizer_steps)
    return moved / (sum(map(num_updates, run.ranks)) - not_taken)


def settings_changed(run: Run) -> list[tuple[int, str]]:
    """Return changes of settings at restarts that affect learning: rank 0's update before it, and the settings."""
    restarts, neutral = run.ranks[0].restarts, tagged_settings(Tag.NEUTRAL)
    changed = []
    for update, text in zip(restarts["update"], restarts["changes"], strict=True):
        changes = (each.strip() for each in re.findall(f"(?:{QUOTED}|[^;])+", str(text)))
        relevant = [each for each in changes if each and not is_among(each.split()[0], neutral)]
        if relevant:
            changed.append((int(update), "; ".join(relevant)))
    return changed


def is_outdated(evaluation: Evaluation, run: Run) -> bool:
    """Return whether the policy of an evaluation is no longer the newest of its run, or no longer the best."""
    if evaluation.attributes.get("policy") == "best":
        return bool(evaluation.attributes.get("env_steps") != read_best(run).get("counters", {}).get("env_steps"))
    trained = (int(rank.updates["update"][-1]) for rank in run.ranks if rank.updates.num_rows)
    return bool(np.max(evaluation.attributes.get("updates", np.inf)) < min(trained, default=0))


def count_failures(ranks: Iterable[RankFile]) -> int:
    """Return how often the simulators of some ranks have failed."""
    return sum(rank.failures.num_rows for rank in ranks)
