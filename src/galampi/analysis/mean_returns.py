"""Mean returns and learning curves. `count_recent` defines the episodes of every final figure."""

import math
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import Literal, NamedTuple

import numpy as np

from galampi.analysis.statistics import Floats, total_env_steps
from galampi.results.reader import RankFile, Run
from galampi.results.schema import EPISODES

WINDOW_EPISODES = 100
"""Maximum number of episodes over which a return is averaged."""
MIN_EPISODES = 10
"""Minimum number of ended episodes for a mean return."""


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


def recent_returns(ended: Iterable[tuple[float, float]]) -> list[float]:
    """Return the returns of the recent ones among (env steps, return) pairs."""
    pairs = sorted(ended, key=itemgetter(0))
    return [value for _, value in pairs[-count_recent([moment for moment, _ in pairs]) :]]


def read_last_100(rank: RankFile) -> list[tuple[float, float]]:
    """Return job time and return of a rank's last 100 episodes."""
    rows = rank.episodes.read("time_s", "return", start=-WINDOW_EPISODES)
    return list(zip(rows["time_s"].tolist(), rows["return"].tolist(), strict=True))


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

    @property
    def recent(self) -> Floats:
        """Returns of the recent episodes."""
        return self.returns[-count_recent(self.env_steps) :]


def episodes(run: Run) -> Episodes:
    """Collect the episodes of all ranks, including ranks that have left the job."""
    tables = [rank.episodes.read("time_s", "return") for rank in run.all_ranks]
    time_s = np.concatenate([table["time_s"] for table in tables])
    returns = np.concatenate([table["return"] for table in tables])
    order = np.argsort(time_s, kind="stable")
    return Episodes(time_s[order], total_env_steps(run, time_s[order]), returns[order])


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
    ended = np.searchsorted(getattr(finished, along), at, side="right")
    return np.array([mean_of_recent(finished.env_steps[:end], finished.returns[:end]) for end in ended.tolist()])


def curve_of_100(finished: Episodes, along: Literal["env_steps", "time_s"], at: Floats) -> Floats:
    """Return `learning_curve` for the last 100 episodes, as papers draw it; NaN where fewer than 10 had ended."""
    ended = np.searchsorted(getattr(finished, along), at, side="right")
    return np.array([mean_of_last_100(finished.returns[:end], MIN_EPISODES) for end in ended.tolist()])


def mean_of_recent(env_steps: Floats, returns: Floats) -> float:
    """Return the mean of the recent ones among returns that ended at ascending env steps; NaN without any."""
    return mean_of_last_100(returns[-count_recent(env_steps) :])


def returns_by_time(ended: Iterable[tuple[float, float]]) -> list[float]:
    """Return the returns of (job time, return) pairs, in the order the episodes ended."""
    return [value for _, value in sorted(ended, key=itemgetter(0))]


def final_return(finished: Episodes) -> float | None:
    """Return the mean return of the recent episodes of a run; None if fewer than 10 ended."""
    return float(finished.recent.mean()) if len(finished.returns) >= MIN_EPISODES else None


def numbers(run: Run) -> dict[str, Episodes]:
    """Return each number that the environment reported at the ends of episodes, in the place of their returns.

    Episodes without the number are left out.
    """
    known = {column.name for column in EPISODES}
    if not (names := sorted({name for rank in run.all_ranks for name in rank.episodes if name not in known})):
        return {}
    tables = [rank.episodes.read() for rank in run.all_ranks]
    time_s = np.concatenate([table["time_s"] for table in tables])
    order = np.argsort(time_s, kind="stable")
    time_s, found = time_s[order], {}
    env_steps = total_env_steps(run, time_s)
    for name in names:
        values = np.concatenate([table.get(name, np.full(len(table["time_s"]), np.nan)) for table in tables])[order]
        if (is_known := np.isfinite(values)).any():
            found[name] = Episodes(time_s[is_known], env_steps[is_known], values[is_known])
    return found
