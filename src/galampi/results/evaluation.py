"""The results file of an evaluation, written when the last episode has ended, or at an interruption.

In `outcomes`, the length is 0 if the reset failed or the episode was not played. The attribute `in_turn` says that one
simulator played all episodes.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter
from pathlib import Path
from typing import Any, Literal, NamedTuple, Self, get_args

import h5py
import numpy as np
from numpy.typing import NDArray

from galampi.errors import ResultsError
from galampi.results.atomic_files import MissingFileError, open_run_file, replace_file
from galampi.results.file_names import Entry
from galampi.results.job_file import Attribute
from galampi.results.reader import read_attributes
from galampi.results.schema import (
    HELD_OUT_PREFIX,
    NUM_ROWS,
    TASK,
    TASK_NAMES,
    TASK_PREFIX,
    Column,
    TableSchema,
    make_table,
)
from galampi.results.table import append_rows, check_num_rows, create_table, describe, read_column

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


EVALUATION_FILE_NAME = Entry.EVALUATION
EVALUATION_FORMAT = "galampi evaluation"

Actions = Literal["sample", "greedy"]
"""Action selection: stochastic, as in training, or deterministic, which takes the most probable action."""

EVALUATED = make_table(
    "episodes",
    "one row for each episode that was played, in the order of their seeds",
    Column("episode", "int64", "1", "number of the episode, from 1"),
    Column("return", "float64", "1", "episodic return: sum of the raw, unclipped rewards; in Atari of all lives"),
    Column("length", "int64", "env step", "length of the episode"),
    Column("end", "string", "1", "how it ended: terminated, truncated, stuck (no reward for too long) or cut"),
    Column("seed", "int64", "1", "seed of its simulator"),
    chunk_rows=64,
)


HELD_OUT_NAMES = "held_out_names"
"""Root attribute with the name of each held-out task. In the column `task`, these follow the `task_names`."""


class Scores(NamedTuple):
    """Mean returns of some episodes; NaN for a task without any."""

    mean_return: float  # With tasks, the mean over their means; held-out tasks do not count.
    task_returns: Mapping[str, float] = {}
    held_out_returns: Mapping[str, float] = {}

    @classmethod
    def of(
        cls, rows: Mapping[str, NDArray[Any]], task_names: Sequence[str], held_out_names: Sequence[str] = ()
    ) -> Self:
        """Average the column `return` by the column `task`, which only a job with tasks needs."""
        if not task_names:
            return cls(float(rows["return"].mean()))
        groups = [rows["return"][rows[TASK.name] == task] for task in range(len(task_names) + len(held_out_names))]
        means, size = [float(own.mean()) if len(own) else np.nan for own in groups], len(task_names)
        tasks, held_out = zip(task_names, means[:size], strict=True), zip(held_out_names, means[size:], strict=True)
        return cls(float(np.mean(means[:size])), dict(tasks), dict(held_out))

    @classmethod
    def of_episodes(cls, episodes: Sequence[EvaluatedEpisode], *names: Sequence[str]) -> Self:
        """Average the episodes that have not failed; `names` are those of the tasks and of the held-out tasks."""
        whole = [(each.episodic_return, each.task) for each in episodes if not each.error]
        returns, tasks = np.reshape(whole, (-1, 2)).T
        return cls.of({"return": returns, TASK.name: tasks}, *names)

    @classmethod
    def from_columns(cls, row: Mapping[str, Any], task_names: Sequence[str] = ()) -> Self:
        """Return the scores in a row of the table `evaluations`, with the tasks in the order of their names."""
        tasks, held_out = (
            {name.removeprefix(prefix): value for name, value in row.items() if name.startswith(prefix)}
            for prefix in (TASK_PREFIX, HELD_OUT_PREFIX)
        )
        return cls(row["mean_return"], {name: tasks[name] for name in task_names if name in tasks} | tasks, held_out)

    @property
    def columns(self) -> dict[str, float]:
        """Return of each task by its column in the table `evaluations`."""
        prefixed = (TASK_PREFIX, self.task_returns), (HELD_OUT_PREFIX, self.held_out_returns)
        return {prefix + name: value for prefix, returns in prefixed for name, value in returns.items()}


@dataclass(frozen=True, kw_only=True)
class EvaluatedEpisode:
    """One row of `episodes`, as `EVALUATED` describes it, and the actions that were taken, [length(, k)].

    `rewards` [length] are for `verify` and videos; they are not stored. An episode with an `error` has failed, and is
    only counted. `numbers` and `steps` are for a comparison.
    """

    episode: int
    episodic_return: float
    length: int
    end: str
    seed: int
    task: int = 0
    taken: NDArray[Any] = field(repr=False, compare=False)
    rewards: NDArray[Any] = field(default_factory=lambda: np.zeros(0), repr=False, compare=False)
    error: str = ""
    numbers: Mapping[str, float] = field(default_factory=dict, repr=False)
    steps: Sequence[Mapping[str, float]] = field(default=(), repr=False)


@dataclass(frozen=True, eq=False)
class Evaluation:
    """Contents of an evaluation file."""

    attributes: dict[str, Any]  # Root attributes: run, environment, versions.
    episodes: dict[Actions, dict[str, NDArray[Any]]]  # Columns, [num_episodes] each, by the way to choose actions.
    # Actions of all episodes in turn, [sum of lengths(, k)], by the way to choose them; older files have none.
    taken: dict[Actions, NDArray[Any]]
    comparison: Sequence[Contender] = ()  # The policy and its baselines; empty without baselines.

    def scores(self, actions: Actions) -> Scores:
        """Return the mean returns of one way of choosing actions."""
        return Scores.of(
            self.episodes[actions], *(self.attributes.get(key, ()) for key in (TASK_NAMES, HELD_OUT_NAMES))
        )


def save_evaluation(
    path: Path,
    episodes: Mapping[Actions, Sequence[EvaluatedEpisode]],
    attributes: Mapping[str, Attribute],
    comparison: Sequence[Contender] = (),
) -> None:
    """Write an evaluation, over an existing one.

    The first kind of episodes becomes the table `episodes`, and the root attribute `actions` names the kind. A second
    kind becomes `greedy_episodes`. The actions are in `taken/sample` and `taken/greedy`.
    """
    with replace_file(path, EVALUATION_FORMAT) as file:
        file.attrs.update({**attributes, "actions": next(iter(episodes))})
        write_comparison(file, comparison)
        for actions, played in episodes.items():
            rows = [each for each in played if not each.error]
            table = create_table(file, replace(_schema(file), name=_table_name(file, actions)))
            values = attrgetter("episode", "episodic_return", "length", "end", "seed", "task")
            append_rows(table, [values(each)[: len(table)] for each in rows])
            taken = np.concatenate([episode.taken for episode in rows])
            if np.issubdtype(taken.dtype, np.integer):
                # Discrete actions mostly fit into a byte.
                taken = taken.astype(np.result_type(np.min_scalar_type(taken.min()), np.min_scalar_type(taken.max())))
            dataset = file.create_dataset(f"taken/{actions}", data=taken, compression="gzip", shuffle=True)
            describe(dataset, "1", "actions of all episodes, one after the other, as the policy has them")


def _schema(file: h5py.File) -> TableSchema:
    return replace(EVALUATED, columns=(*EVALUATED.columns, TASK)) if TASK_NAMES in file.attrs else EVALUATED


def _table_name(file: h5py.File, actions: Actions) -> str:
    return EVALUATED.name if file.attrs["actions"] == actions else f"{actions}_{EVALUATED.name}"


def _read_table(group: h5py.Group) -> dict[str, NDArray[Any]]:
    """Read the committed rows, or raise ValueError if there are none, or a column does not match `EVALUATED`."""
    num_rows = int(group[NUM_ROWS][()])
    if num_rows < 1 or any(column.name not in group for column in EVALUATED):
        raise ValueError(f"{group.name} has {num_rows} rows and the columns {', '.join(group)}")
    check_num_rows(group[EVALUATED.scale], num_rows)
    return {column.name: read_column(group, column, slice(0, num_rows)) for column in _schema(group.file)}


def load_evaluation(path: Path) -> Evaluation:
    """Read a file that `save_evaluation` wrote.

    Raises:
        ResultsError: The file is missing, truncated, foreign or of a newer schema.
    """
    try:
        with open_run_file(path, EVALUATION_FORMAT) as file:
            if file.attrs["actions"] not in get_args(Actions):
                raise ValueError(f"actions is {file.attrs['actions']!r}; must be one of {get_args(Actions)}")
            names = {actions: _table_name(file, actions) for actions in get_args(Actions)}
            episodes = {actions: _read_table(file[name]) for actions, name in names.items() if name in file}
            if not episodes:
                raise KeyError(EVALUATED.name)
            taken = {actions: file["taken"][actions][:] for actions in episodes} if "taken" in file else {}
            return Evaluation(read_attributes(file), episodes, taken, read_comparison(file))
    except MissingFileError as error:
        raise ResultsError(f"{path}: no such evaluation; python -m galampi evaluate writes it") from error
