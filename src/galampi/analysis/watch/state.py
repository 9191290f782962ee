"""State of runs that are watched, updated from their files."""

import time
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from galampi.analysis.mean_returns import Episodes, describe_tasks, first_length, last_reward, read_groups
from galampi.analysis.polling import poll_runs
from galampi.analysis.steps_and_times import Floats, Rows, bin_means, count_failures
from galampi.analysis.text_format import format_duration, printable
from galampi.errors import ResultsError
from galampi.job import parse_job
from galampi.results.counters import sum_counters
from galampi.results.reader import RankFile, Run, Table, open_run
from galampi.results.schema import flush_period_s
from galampi.runtime.format_numbers import format_return, format_speed, plural

_RECENT_S = 60.0
_SILENT_AFTER_S = 28.0
"""Time without a row after which a rank is silent, in addition to the time between two flushes; updates are faster."""
_MAX_RECENT_ROWS = 2000
_NAN = float("nan")


@dataclass
class RankView:
    """State of one rank; NaN where a value is unknown.

    Attributes:
        time_s: Job time of its last row; None before the first.
        env_steps_per_s: Speed over its last minute.
        effective_step: Movement of the ensemble in its last minute relative to the optimizer steps.
        message_age_s: Mean age of the messages it averaged in its last minute.
        distance: Distance to the mean of all ranks, relative to the norm of the parameters.
        seen_s: Monotonic time of this machine at which its file last changed.
        updates, episodes: Some columns of these tables. They are kept, so that a poll reads only new rows.
        groups: Group of each episode, if the run averages over groups.
    """

    rank: int
    hostname: str = "-"
    time_s: float | None = None
    env_steps: int = 0
    env_steps_per_s: float = _NAN
    weight: float = _NAN
    effective_step: float = _NAN
    message_age_s: float = _NAN
    distance: float = _NAN
    seen_s: float = 0.0
    updates: Rows = field(default_factory=dict)
    episodes: Rows = field(default_factory=dict)
    groups: np.ndarray | None = None
    _known: tuple[tuple[int, float | None], int, float] | None = None

    @property
    def mean_return(self) -> float:
        """Mean return of its recent episodes."""
        return _join_episodes([self]).mean_return

    def rewards_until(self, at_s: float) -> Floats:
        """Return job times and mean rewards [2, U] of its updates, up to the first that ends at a job time or later."""
        stop = np.searchsorted(self.updates["time_s"], at_s) + 1
        return np.array([self.updates["time_s"][:stop], self.updates["mean_reward"][:stop]])

    def poll(self, run: Run, file: RankFile, now_s: float) -> None:
        """Read new rows of its file."""
        changed_s = time.time()
        with suppress(OSError):
            changed_s = file.path.stat().st_mtime
        known, self._known = self._known, (file.version, file.updates.num_rows, changed_s * file.path.exists())
        if known is None or known[0] != file.version:
            self.updates = dict.fromkeys(("time_s", "env_steps", "mean_reward"), np.zeros(0))
            self.episodes = dict.fromkeys(("time_s", "return"), np.zeros(0))
        if known is None:
            # The file may have been silent before this command began; clocks of machines may differ.
            self.seen_s = now_s - max(0.0, time.time() - changed_s)
        elif known != self._known:
            self.seen_s = now_s
        self.hostname = str(file.attributes.get("hostname", "-"))
        self.updates, self.episodes = _extend(self.updates, file.updates), _extend(self.episodes, file.episodes)
        self.groups = read_groups(run, file)
        if not file.updates.num_rows:
            return
        columns = ("time_s", "update", "env_steps", "weight", "moved", "message_age_s")
        rows = file.updates.read(*columns, start=-_MAX_RECENT_ROWS)
        since_s = min(rows["time_s"][-1] - _RECENT_S, rows["time_s"][-2:][0])
        recent = {name: values[rows["time_s"] >= since_s] for name, values in rows.items()}
        self.time_s, self.env_steps, self.weight = (
            recent[name][-1].item() for name in ("time_s", "env_steps", "weight")
        )
        span = {name: float(recent[name][-1] - recent[name][0]) for name in ("time_s", "env_steps")}
        if span["time_s"] > 0:
            self.env_steps_per_s = span["env_steps"] / span["time_s"]
        elif self.time_s:
            self.env_steps_per_s = self.env_steps / self.time_s
        # `moved` begins at 0 after a restart.
        is_current = recent["update"] > file.restarts["update"][-1:].max(initial=0)
        if is_current.sum() > 1:
            self.effective_step = float(np.ptp(recent["moved"][is_current]) / np.ptp(recent["update"][is_current]))
        self.message_age_s = _mean(recent["message_age_s"])


def _extend(rows: Rows, table: Table) -> Rows:
    """Return all rows of some columns of a table, given their first rows."""
    if len(rows["time_s"]) == table.num_rows:
        return rows
    new = table.read(*rows, start=len(rows["time_s"]))
    return {name: np.append(rows[name], new[name])[: table.num_rows] for name in rows}


def _join_episodes(views: Collection[RankView], task_names: tuple[str, ...] = ()) -> Episodes:
    """Return the episodes of some ranks in the order they ended."""
    ended_s, returns = (np.concatenate([view.episodes[name] for view in views]) for name in ("time_s", "return"))
    order = np.argsort(ended_s, kind="stable")
    env_steps = sum_counters((view.updates for view in views), "env_steps", ended_s[order])
    found = [view.groups for view in views if view.groups is not None]
    groups = np.concatenate(found)[order] if found else None
    return Episodes(ended_s[order], env_steps, returns[order], groups, task_names)


def _first(ended: Episodes, count: int) -> Episodes:
    groups = None if ended.groups is None else ended.groups[:count]
    return Episodes(ended.time_s[:count], ended.env_steps[:count], ended.returns[:count], groups, ended.task_names)


class RunView:
    """State of a run.

    Attributes:
        ranks: Ranks that are part of the job.
        env_steps: Env steps of all ranks, including ranks that have left.
        silent: Ranks of a running job that have stopped writing, each with a message. Their last row is half a minute
            older than that of another rank, in job time, or their file has not changed for as long.
        env_steps_per_s: Speed of all ranks that are not silent.
        effective_step: Mean effective step of the ranks in the last minute; NaN if unknown.
        evaluated_return: Mean return of the newest evaluation during training; NaN if there is none.
        evaluation: That return and its env steps as text; '' if there is none.
        tasks: Recent mean return of each task, as text; '' in a job without tasks.
        remarks: The mean reward until episodes end, and the number of failures, as text; may be ''.
        left_s: Time until the env steps or the time of the job are used up; None if no rank is making progress.
    """

    def __init__(self, folder: Path) -> None:
        """Read the run for the first time.

        Raises:
            ResultsError: There is no run, or a file is damaged.
        """
        self.folder = folder
        self._views: dict[int, RankView] = {}
        self.poll()

    def poll(self) -> None:
        """Read new rows of all ranks; raises as `__init__`."""
        run = open_run(self.folder)
        now_s = time.monotonic()
        views = {file.rank: self._views.get(file.rank) or RankView(file.rank) for file in run.all_ranks}
        for file in run.all_ranks:
            views[file.rank].poll(run, file, now_s)
        self._views, self.ranks = views, [views[rank] for rank in range(run.num_ranks)]
        for view, distance in zip(self.ranks, _distances(run), strict=True):
            view.distance = distance
        self.status, self.job = run.status, parse_job(run.job_toml, f"{run.path}/job.h5")
        self._episodes = _join_episodes(views.values(), run.task_names)
        self._first_length = first_length(run.all_ranks)
        self.env_steps = sum(view.env_steps for view in views.values())
        self._ages = self._episodes.describe_ages(self.env_steps)
        self.tasks = describe_tasks(self._episodes.task_returns, ages=self._ages)
        self.evaluated_return, self.evaluation = _newest_evaluation(run)
        reward = _NAN if len(self._episodes.returns) else last_reward(run.ranks)
        num_failures = count_failures(run.all_ranks)
        remarks = (
            f"reward {format_return(reward)}" * (reward == reward),
            plural(num_failures, "failure") * bool(num_failures),
        )
        self.remarks = "  ".join(filter(None, remarks))
        self.effective_step = _mean([view.effective_step for view in self.ranks])
        newest_s = max((view.time_s or 0.0 for view in self.ranks), default=0.0)
        self.silent = self._find_silent(now_s, newest_s) if run.status == "running" else {}
        active = [view.env_steps_per_s for view in self.ranks if view.rank not in self.silent]
        self.env_steps_per_s = float(np.nansum(active))
        self.left_s = None
        if self.env_steps_per_s > 0:
            self.left_s = max(0.0, self.job.total_env_steps - self.env_steps) / self.env_steps_per_s
            if self.job.max_time_s:
                self.left_s = min(self.left_s, max(0.0, self.job.max_time_s - newest_s))

    def _find_silent(self, now_s: float, newest_s: float) -> dict[int, str]:
        silent = {}
        for view in self.ranks:
            quiet_s = max(now_s - view.seen_s, 0.0 if view.time_s is None else newest_s - view.time_s)
            # A straggler has no new rows for a whole rollout, but touches its file after each env step.
            step_s = self.job.environment.num_envs / view.env_steps_per_s if view.env_steps_per_s > 0 else 0.0
            rollout_s = step_s * self.job.rollouts.max_length
            limit_s = _SILENT_AFTER_S + flush_period_s(len(self.ranks))
            if now_s - view.seen_s > max(limit_s, 3 * step_s) or quiet_s > max(limit_s, 2 * rollout_s):
                message = f"rank {view.rank} on {printable(view.hostname)} silent for {format_duration(quiet_s)}"
                silent[view.rank] = message + " (no update yet)" * (view.time_s is None)
        return silent

    def mean_return(self) -> float:
        """Return the mean return of the recent episodes of all ranks."""
        return self._episodes.mean_return

    def curve(self, num_points: int) -> tuple[float, list[float], int]:
        """Return the job time of the last episode, and recent mean returns at equal distances up to it.

        The third result is the number of values before the first episode has ended. They are estimates from rewards.
        Without any episode, all values are mean rewards of an env step, up to the last update.
        """
        ended_s = self._episodes.time_s
        time_s, rewards = np.hstack([view.rewards_until(ended_s.min(initial=np.inf)) for view in self._views.values()])
        end_s = float(ended_s[-1] if len(ended_s) else time_s.max(initial=0))
        edges = np.linspace(0, end_s, num_points + 1)
        counts = np.searchsorted(ended_s, edges[1:], side="right").tolist()
        returns = [_first(self._episodes, count).mean_return for count in counts if count]
        num_early, is_shown = num_points - len(returns), time_s <= end_s
        means = bin_means(edges, time_s[is_shown], rewards[is_shown]) * (self._first_length if returns else 1)
        # A long rollout spans several points, and its row comes at its end.
        known = np.append(np.flatnonzero(np.isfinite(means)), num_points)
        early = np.append(means, _NAN)[known[np.searchsorted(known, np.arange(num_early))]]
        return end_s, [*early.tolist(), *returns], num_early

    def line(self) -> str:
        """Describe the run in one line."""
        weights = [view.weight for view in self.ranks if view.weight == view.weight]
        distances = [view.distance for view in self.ranks if view.distance == view.distance]
        is_running = self.status == "running"
        parts = [
            printable(self.status),
            f"{self.env_steps:,} / {self.job.total_env_steps:,} steps",
            format_speed(self.env_steps_per_s) if is_running else "",
            f"return {format_return(self.mean_return(), 1)}{self._ages.get('', '')}",
            self.tasks and f"({self.tasks})",
            self.remarks,
            self.evaluation,
            f"weights {min(weights):.2f}-{max(weights):.2f}" if weights else "",
            f"distance {max(distances):.2%}" if distances else "",
            f"step {self.effective_step:.2f}" if self.effective_step == self.effective_step else "",
            f"left {format_duration(self.left_s)}" if is_running and self.left_s is not None else "",
            *self.silent.values(),
        ]
        return "  ".join(filter(None, parts))


class WatchedRuns:
    """State of the runs that are watched.

    Attributes:
        states: Status of each run by folder; `missing` before it begins, `unreadable` when it is gone.
        views: State of each run that has begun, by folder.
    """

    def __init__(self, folders: Sequence[Path]) -> None:
        """Read the runs for the first time; those of a sweep may not have begun."""
        self.views: dict[Path, RunView] = {}
        self._polls = poll_runs(folders, self._read, 0)
        self.states = next(self._polls)

    def refresh(self) -> None:
        """Read new rows; raises as `poll_runs`."""
        self.states = next(self._polls, self.states)

    def _read(self, folder: Path) -> str:
        if folder in self.views:
            self.views[folder].poll()
        else:
            with suppress(ResultsError):
                self.views[folder] = RunView(folder)
        return self.views[folder].status if folder in self.views else "missing"

    @property
    def single(self) -> RunView | None:
        """The run, if only one is watched and it has begun."""
        return next(iter(self.views.values()), None) if len(self.states) == 1 else None

    @property
    def status(self) -> str:
        """`running` if any run is, otherwise the state of all runs; `waiting` if they differ."""
        states = set(self.states.values())
        return "running" if "running" in states else states.pop() if len(states) == 1 else "waiting"

    def line(self) -> str:
        """Describe the runs in one line; a single run in more detail."""
        if self.single:
            return self.single.line()
        states = Counter(self.states.values()).most_common()
        running = [view for folder, view in self.views.items() if self.states[folder] == "running"]
        left_s = max((view.left_s for view in running if view.left_s is not None), default=None)
        parts = [
            f"{len(self.states)} runs: {', '.join(f'{count} {printable(state)}' for state, count in states)}",
            f"{sum(view.env_steps for view in self.views.values()):,} steps",
            format_speed(sum(view.env_steps_per_s for view in running)) if running else "",
            f"left {format_duration(left_s)}" if left_s is not None else "",
        ]
        return "  ".join(filter(None, parts))


def _newest_evaluation(run: Run) -> tuple[float, str]:
    rows = run.ranks[0].evaluations.read("mean_return", "job_env_steps", "num_failed", start=-1)
    if not len(rows["mean_return"]):
        return _NAN, ""
    mean_return = float(rows["mean_return"][0])
    failed = f" ({rows['num_failed'][0]} failed)" if rows["num_failed"][0] > 0 else ""
    return mean_return, f"evaluation {format_return(mean_return, 1)}{failed} at {rows['job_env_steps'][0]:,}"


def _distances(run: Run) -> list[float]:
    """Return each rank's newest distance to the mean of all, relative to the parameters; NaN if unknown."""
    if run.num_ranks > 1:
        with suppress(ResultsError):  # A rank has no sketch yet, or the job records none.
            relative = run.consensus_distance(last=8, pairs=False).relative
            if len(relative):
                return [float(value) for value in relative[-1]]
    return [_NAN] * run.num_ranks


def _mean(values: Floats | list[float]) -> float:
    """Return the mean of the known values; NaN if there are none."""
    known = np.asarray(values)[~np.isnan(values)]
    return float(known.mean()) if len(known) else _NAN
