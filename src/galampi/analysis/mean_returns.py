"""Mean returns, learning curves, and returns by task. `count_recent` defines the episodes of every final figure.

Episodes may fall into groups that count the same, however many episodes each has: the tasks of a job, or else its
ranks if `"{simulator}"` makes them differ. Every mean is then the mean over the means of the groups.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import repeat
from math import inf, isnan, nan
from typing import Literal, NamedTuple

import numpy as np

from galampi.analysis.steps_and_times import Floats, total_env_steps
from galampi.job.environment_settings import NUMBER_PLACEHOLDER
from galampi.results.evaluation import Scores
from galampi.results.reader import RankFile, Run, Table
from galampi.results.schema import TASK, episodes_schema
from galampi.runtime.format_numbers import format_return

WINDOW_EPISODES = 100
"""Maximum number of episodes over which a return is averaged."""
MIN_EPISODES = 10
"""Minimum number of ended episodes for a mean return."""
_OLD_SHARE = 0.75
"""Share of the env steps before which episodes are old. The last fifth of evenly spaced episodes ends later."""


def mean_of_last_100(returns: Sequence[float] | Floats, min_episodes: int = 1) -> float:
    """Return the mean of the last 100 returns, or of all if there are fewer; NaN if fewer than `min_episodes`.

    `returns` are in the order the episodes ended.
    """
    return float(np.mean(returns[-WINDOW_EPISODES:])) if len(returns) >= min_episodes else math.nan


def count_recent(moments: Sequence[float] | Floats) -> int:
    """Return how many episodes show the present policy: those of the last twentieth of a run, but 10 to 100.

    A hundred long episodes may span a whole run, and so may ten: of fewer than 50 episodes, a fifth is enough.
    `moments` are the ascending env steps at which the episodes ended, so that the count does not depend on the clock.
    """
    last = np.asarray(moments[-WINDOW_EPISODES:])
    return max(min(MIN_EPISODES, math.ceil(len(last) / 5)), int(np.count_nonzero(last >= 0.95 * last.max(initial=0))))


class LastEpisodes(dict[int, deque[tuple[float, float]]]):
    """Moment and return of a rank's last 100 episodes of each task; a job without tasks has only the task 0."""

    def add(self, task: int, moment: float, episodic_return: float) -> None:
        """Add the newest episode."""
        self.setdefault(task, deque(maxlen=WINDOW_EPISODES)).append((moment, episodic_return))

    def read(self, table: Table, start: int = 0, stop: int | None = None) -> None:
        """Add rows of the table `episodes`, with their job times."""
        has_tasks = TASK in table.schema.columns
        start = start if has_tasks else max(start, (table.num_rows if stop is None else stop) - WINDOW_EPISODES)
        rows = table.read("time_s", "return", *[TASK.name] * has_tasks, start=start, stop=stop)
        tasks = rows[TASK.name].tolist() if has_tasks else repeat(0)
        for task, time_s, value in zip(tasks, rows["time_s"].tolist(), rows["return"].tolist(), strict=False):
            self.add(task, time_s, value)

    def recent(self) -> list[list[float]]:
        """Return the recent returns of each task, if the moments grow as the env steps do."""
        pairs = [list(own) for own in self.values()]
        return [[value for _, value in own[-count_recent([moment for moment, _ in own]) :]] for own in pairs]

    def means(self) -> dict[int, float]:
        """Return the mean return of each task."""
        return {task: mean_of_last_100([value for _, value in own]) for task, own in self.items()}


def in_rounds(returns: Sequence[Sequence[float]]) -> list[float]:
    """Return the mean over the tasks of their last episodes, and before it those of the ones before, as far as all go.

    Each task counts the same in such a round, so rounds can stand for the episodes of a single task.
    """
    return [sum(each) / len(each) for each in zip(*map(reversed, returns), strict=False)][::-1]


def last_reward(ranks: Iterable[RankFile]) -> float:
    """Return the mean reward of an env step in the last two updates of some ranks; the very last may be short."""
    rewards, counts = np.zeros((2, 0))
    for rank in ranks:
        rows = rank.updates.read("mean_reward", "env_steps", start=-3)
        rewards = np.append(rewards, rows["mean_reward"][-2:])
        counts = np.append(counts, np.diff(rows["env_steps"], prepend=0)[-2:])
    known = np.isfinite(rewards) & (counts > 0)
    return float(np.average(rewards[known], weights=counts[known])) if known.any() else math.nan


def first_length(ranks: Iterable[RankFile]) -> float:
    """Return the mean length of the first episodes of some ranks; NaN without any.

    Before episodes end, the mean reward of an env step times this length stands in for their return.
    """
    lengths = np.concatenate([rank.episodes.read("length", stop=MIN_EPISODES)["length"] for rank in ranks])
    return float(lengths.mean()) if len(lengths) else math.nan


class Episodes(NamedTuple):
    """Episodes of all ranks of a run, in the order they ended."""

    time_s: Floats
    """[E] job time at which each ended."""
    env_steps: Floats
    """[E] env steps of all ranks by then."""
    returns: Floats
    groups: np.ndarray | None = None
    """[E] task of each, or else its rank if ranks differ; None if all episodes are alike."""
    task_names: tuple[str, ...] = ()

    def split(self) -> list[Episodes]:
        """Return the episodes of each group. Every task has an entry, but a rank without episodes has none."""
        if self.groups is None:
            return [self]
        groups = range(len(self.task_names)) or np.unique(self.groups).tolist() or [0]
        return [Episodes(*(column[self.groups == group] for column in self[:3])) for group in groups]

    def by_task(self) -> dict[str, Episodes]:
        """Return the episodes of each task, by its name; nothing for a job without tasks."""
        return dict(zip(self.task_names, self.split(), strict=False))

    @property
    def recent(self) -> Floats:
        """Returns of the recent episodes of all groups."""
        return np.concatenate([each.returns[-count_recent(each.env_steps) :] for each in self.split()])

    @property
    def mean_return(self) -> float:
        """Mean over the groups of the mean return of their recent episodes; NaN if a task has none."""
        return float(np.mean([mean_of_last_100(each.recent) for each in self.split()]))

    @property
    def task_returns(self) -> dict[str, float]:
        """Mean return of the recent episodes of each task; NaN for a task without any."""
        return {name: own.mean_return for name, own in self.by_task().items()}

    def describe_ages(self, env_steps: float) -> dict[str, str]:
        """Return a note for each task whose recent episodes are old after `env_steps`; without tasks, its name is ''.

        A policy may have learnt to make its episodes so long that no more of them end.
        """
        groups = {name: own.env_steps for name, own in (self.by_task() or {"": self}).items() if len(own.returns)}
        moments = {name: own[-count_recent(own) :].mean() for name, own in groups.items()}
        return {name: f" (near step {at:,.0f})" for name, at in moments.items() if at < _OLD_SHARE * env_steps}


def read_groups(run: Run, rank: RankFile) -> np.ndarray | None:
    """Return the group of a rank's episodes; None if all episodes of the run are alike.

    A rank that has left the job joins the group of one that stays, so that its last episodes do not count forever.
    """
    if run.task_names:
        return rank.episodes.read(TASK.name)[TASK.name] if rank.episodes.num_rows else np.zeros(0, int)
    if run.num_ranks > 1 and NUMBER_PLACEHOLDER in run.attributes.get("job_toml", ""):
        return np.full(rank.episodes.num_rows, rank.rank % run.num_ranks)
    return None


def episodes(run: Run, column: str = "return") -> Episodes:
    """Collect the episodes of all ranks, including ranks that have left the job.

    Another `column` takes the place of the returns; it is NaN for ranks that lack it.
    """
    tables = [rank.episodes.read("time_s", *[column] * (column in list(rank.episodes))) for rank in run.all_ranks]
    time_s = np.concatenate([table["time_s"] for table in tables])
    values = np.concatenate([table.get(column, np.full(len(table["time_s"]), np.nan)) for table in tables])
    order = np.argsort(time_s, kind="stable")
    found = [groups for rank in run.all_ranks if (groups := read_groups(run, rank)) is not None]
    groups = np.concatenate(found)[order] if found else None
    return Episodes(time_s[order], total_env_steps(run, time_s[order]), values[order], groups, run.task_names)


def _curve_over_groups(
    finished: Episodes, along: str, at: Floats, mean: Callable[[Floats, Floats], float], min_episodes: int = 1
) -> Floats:
    """Return the mean over the groups of `mean(env_steps, returns)` of the episodes that had ended at each moment.

    It is NaN until `min_episodes` have ended, and until every task has an episode.
    """
    sums, counts = np.zeros((2, len(at)))
    for own in finished.split():
        for k, end in enumerate(np.searchsorted(getattr(own, along), at, side="right").tolist()):
            if end or finished.task_names:
                sums[k] += mean(own.env_steps[:end], own.returns[:end])
                counts[k] += 1
    has_enough = np.searchsorted(getattr(finished, along), at, side="right") >= min_episodes
    return np.where(has_enough, sums / np.maximum(counts, 1), np.nan)


def learning_curve(finished: Episodes, along: Literal["env_steps", "time_s"], at: Floats) -> Floats:
    """Return the mean return of the episodes that were recent at each moment.

    Args:
        finished: Episodes of a run.
        along: Unit of `at`.
        at: [M] moments, in env steps or in s.

    Returns:
        [M]; NaN before the first episode has ended, and everywhere if the run has fewer than 10.
    """
    if len(finished.returns) < MIN_EPISODES:
        return np.full(len(at), np.nan)
    return _curve_over_groups(finished, along, at, mean_of_recent)


def task_curves(finished: Episodes, along: Literal["env_steps", "time_s"], at: Floats) -> dict[str, Floats]:
    """Return the mean return of each task's recent episodes at each moment; NaN before its first has ended."""
    return {name: _curve_over_groups(own, along, at, mean_of_recent) for name, own in finished.by_task().items()}


def curve_of_100(finished: Episodes, along: Literal["env_steps", "time_s"], at: Floats) -> Floats:
    """Return `learning_curve` for the last 100 episodes, as papers draw it; NaN where fewer than 10 had ended."""
    return _curve_over_groups(finished, along, at, lambda _, returns: mean_of_last_100(returns), MIN_EPISODES)


def mean_of_recent(env_steps: Floats, returns: Floats) -> float:
    """Return the mean of the recent ones among returns that ended at ascending env steps; NaN without any."""
    return mean_of_last_100(returns[-count_recent(env_steps) :])


def final_return(finished: Episodes) -> float | None:
    """Return the mean return of the recent episodes of a run; None if fewer than 10 ended, or none of some task."""
    lacks_task = any(not len(own.returns) for own in finished.split())
    return None if len(finished.returns) < MIN_EPISODES or lacks_task else finished.mean_return


def worst_task(returns: Mapping[str, float]) -> str:
    """Return the name of the task with the lowest return, among those that have one."""
    return min(returns, key=lambda name: (math.isnan(returns[name]), returns[name]), default="")


def numbers(run: Run) -> dict[str, Episodes]:
    """Return each number that the environment reported at the ends of episodes, in the place of their returns.

    Episodes without the number are left out, and so are tasks that never report it.
    """
    known, found = {column.name for column in episodes_schema(run.attributes)}, {}
    for name in sorted({name for rank in run.all_ranks for name in rank.episodes} - known):
        every = episodes(run, name)
        if (is_known := np.isfinite(every.returns)).any():
            groups = None if every.groups is None else every.groups[is_known]
            found[name] = Episodes(every.time_s[is_known], every.env_steps[is_known], every.returns[is_known], groups)
    return found


def describe_tasks(returns: Mapping[str, float], max_characters: float = inf, ages: Mapping[str, str] = {}) -> str:
    """Return each task with its return and any age, and mark the worst; only that one if the line would be too long."""
    if not returns:
        return ""
    worst = worst_task(returns)
    texts = {name: f"{name} {format_return(value, 1)}{ages.get(name, '')}" for name, value in returns.items()}
    texts[worst] += " (worst)" * (len(returns) > 1 and not any(map(isnan, returns.values())))
    return line if len(line := ", ".join(texts.values())) <= max_characters else texts[worst]


def task_table(columns: Mapping[str, Scores]) -> list[list[str]]:
    """Return a heading, a row for each task, one for the worst, and the same for the held-out tasks."""
    rows = [["mean return by task", *columns]]
    for kind, suffix in (("task_returns", ""), ("held_out_returns", " (held out)")):
        returns: list[Mapping[str, float]] = [getattr(scores, kind) for scores in columns.values()]
        names = dict.fromkeys(name for own in returns for name in own)
        rows += [[f"in {name}{suffix}", *(format_return(own.get(name, nan)) for own in returns)] for name in names]
        if len(names) > 1:
            rows.append([f"worst task{suffix}", *(format_return(own.get(worst_task(own), nan)) for own in returns)])
    return rows
