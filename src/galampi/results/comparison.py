"""The group `comparison` of an evaluation file: a policy and its baselines, on the same seeds."""

from collections.abc import Sequence
from dataclasses import dataclass

import h5py
import numpy as np

from galampi.results.schema import TASK_PREFIX
from galampi.results.table import describe

_GROUP = "comparison"
_MATRICES = {
    "episodes": "whole episodes: seed, return (also by task), length, and mean and last value of the info's numbers",
    "outcomes": "all episodes: return, NaN if it failed, and length, 0 if its reset failed or it was not played",
    "first_episode": "env steps of episode 1: reward, action in the environment's units, and the info",
}
INFO_PREFIX = "info: "
"""Start of the name of a column that comes from the info."""


@dataclass(frozen=True, eq=False, kw_only=True)
class Contender:
    """Results of a baseline, or of one way in which the policy acts."""

    name: str
    is_baseline: bool
    num_failed: int
    num_stuck: int
    difference: tuple[float, float, float]  # Mean return minus the first contender's, and its 95 % interval; or NaN.
    episodes: dict[str, np.ndarray]
    outcomes: dict[str, np.ndarray]
    first_episode: dict[str, np.ndarray]
    num_players: int  # Episodes of one game; 1 unless the environment is multi-agent.
    num_pairs: int  # Episodes, or multi-agent games, that `difference` counts.
    caveat: str  # Reason to doubt the comparison, or ''.

    def mean(self, column: str) -> float:
        """Return the mean over the episodes that have a value in a column; NaN if none has."""
        values = self.episodes.get(column, np.zeros(0))
        return float(values[~np.isnan(values)].mean()) if (~np.isnan(values)).any() else np.nan

    @property
    def task_returns(self) -> dict[str, float]:
        """Mean return of each task; nothing in a job without tasks."""
        return {
            name.removeprefix(TASK_PREFIX): self.mean(name) for name in self.episodes if name.startswith(TASK_PREFIX)
        }

    @property
    def mean_return(self) -> float:
        """Mean return; with tasks, the mean over their means."""
        return float(np.mean([*self.task_returns.values()] or self.mean("return")))


def write_comparison(file: h5py.File, contenders: Sequence[Contender]) -> None:
    """Write a group for each contender. Names of columns are attributes, because they may hold any character."""
    for number, contender in enumerate(contenders):
        group = file.create_group(f"{_GROUP}/{number}")
        group.attrs.update({key: value for key, value in vars(contender).items() if key not in _MATRICES})
        for name, description in _MATRICES.items():
            columns = getattr(contender, name)
            group[name] = np.array(list(columns.values()), np.float64, ndmin=2).T
            describe(group[name], "1", description)
            group[name].attrs.create("columns", list(columns), dtype=h5py.string_dtype())


def read_comparison(file: h5py.File) -> list[Contender]:
    """Read the contenders; none if the evaluation has no baselines."""
    return [_read_contender(file[f"{_GROUP}/{number}"]) for number in range(len(file.get(_GROUP, ())))]


def _read_contender(group: h5py.Group) -> Contender:
    value, low, high = map(float, group.attrs["difference"])
    # Older files do not count their pairs.
    ours, theirs = [_read_matrix(each["episodes"]).get("seed", ()) for each in (group, group.parent["0"])]
    return Contender(
        name=str(group.attrs["name"]),
        is_baseline=bool(group.attrs["is_baseline"]),
        num_failed=int(group.attrs["num_failed"]),
        num_stuck=int(group.attrs.get("num_stuck", 0)),
        difference=(value, low, high),
        num_players=int(group.attrs.get("num_players", 1)),
        num_pairs=int(group.attrs.get("num_pairs", len({*ours} & {*theirs}))),
        caveat=str(group.attrs.get("caveat", "")),
        episodes=_read_matrix(group["episodes"]),
        outcomes=_read_matrix(group["outcomes"]) if "outcomes" in group else _recover_outcomes(group),
        first_episode=_read_matrix(group["first_episode"]),
    )


def _recover_outcomes(group: h5py.Group) -> dict[str, np.ndarray]:
    """Return the outcomes of an older file: a contender with failures has failed on the seeds that only others have."""
    seeds = [int(seed) for each in group.parent.values() for seed in _read_matrix(each["episodes"]).get("seed", ())]
    episodes = _read_matrix(group["episodes"])
    own = dict(zip(episodes.get("seed", ()), episodes.get("return", ()), strict=True))
    returns = np.array([own.get(seed, np.nan) for seed in range(min(seeds), max(seeds) + 1)])
    return {"return": returns, "length": np.where(np.isnan(returns), group.attrs["num_failed"] > 0, 1)}


def _read_matrix(dataset: h5py.Dataset) -> dict[str, np.ndarray]:
    return dict(zip(dataset.attrs["columns"], dataset[:].T, strict=False))
