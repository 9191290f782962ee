"""Records of runs: about 15 KB each, from which every number of an experiment can be computed again."""

import hashlib
import json
import tempfile
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from galampi.analysis.curves import sent_bytes
from galampi.analysis.mean_returns import (
    MIN_EPISODES,
    WINDOW_EPISODES,
    Episodes,
    final_return,
    learning_curve,
    mean_of_last_100,
    task_curves,
)
from galampi.analysis.steps_and_times import Floats, effective_step, since_start, total_env_steps
from galampi.analysis.summary import RunReport
from galampi.errors import ResultsError, explain_os_errors
from galampi.job import Job, dump_job, parse_job
from galampi.job.hide_private import MARK, Hider
from galampi.results.atomic_files import open_run_file, replace_file, replace_text
from galampi.results.reader import read_attributes
from galampi.runtime.paths import exists

FORMAT = "galampi recorded run"
CHECKSUMS = "SHA256SUMS"
NUM_MOMENTS = 200
"""Number of points of a learning curve, equally spaced in env steps."""
TASK_RETURNS = {
    "task_returns": "recent episodes of training",
    "fresh_task_returns": "fresh episodes",
    "held_out_returns": "fresh episodes of held-out tasks",
}
"""Attributes that hold the mean return of each task as JSON, with the episodes that they average."""
_MAX_DISTANCES = 100
_EMPTY = partial(np.zeros, 0)
_REQUIRED = ("job_toml", "num_ranks", "effective_step", "processor", "date")
_VERSIONS = ("galampi_version", "torch_version", "numpy_version", "gymnasium_version", "ale_py_version", "git_commit")
_COPIED = (*_VERSIONS, "mpi_library", "processor", "precision", "device", "num_parameters", "num_restarts")


class RecordHider(Hider):
    """Hides texts behind a part of their hash, so that a record can still be compared with its plan."""

    def _mark(self, text: str) -> str:
        return f"{MARK}{hashlib.sha256(text.encode()).hexdigest()[:6]}>"


@dataclass(frozen=True, eq=False)
class RecordedRun:
    """The record of a run. Arrays without values are empty."""

    about: dict[str, Any]  # The job, the machine, versions, and single numbers.
    curve_at: Floats  # [M] env steps of all ranks.
    curve: Floats  # [M] mean return of the last 100 episodes (`window`) at `curve_at`; NaN before the tenth episode.
    last_returns: Floats  # Returns of the last 100 episodes; `num_recent` in `about` counts the recent ones.
    distance_at_s: Floats = field(default_factory=_EMPTY)  # [K] job time of `distance` and `norm`, s.
    distance: Floats = field(default_factory=_EMPTY)  # [K] norm of the stacked differences of ranks to their mean.
    norm: Floats = field(default_factory=_EMPTY)  # [K] norm of a rank's parameters, mean over the ranks.
    bound_at_s: Floats = field(default_factory=_EMPTY)  # [L] job time of `bound` and `bounded_distance`, s.
    bound: Floats = field(default_factory=_EMPTY)  # [L] bound on `distance` by Proposition 1 of the paper.
    bounded_distance: Floats = field(default_factory=_EMPTY)  # [L] distance at `bound_at_s`.
    worst_curve: Floats = field(default_factory=_EMPTY)  # [M] lowest mean return of a task at `curve_at`.
    recent_curve: Floats = field(default_factory=_EMPTY)  # [M] `curve` of the recent episodes, as reports draw it.
    recent_worst_curve: Floats = field(default_factory=_EMPTY)  # [M] `worst_curve` of the recent episodes.
    clock_at: Floats = field(default_factory=_EMPTY)  # [T] env steps of all ranks.
    time_s: Floats = field(default_factory=_EMPTY)  # [T] job time at `clock_at`, s.
    cpu_s: Floats = field(default_factory=_EMPTY)  # [T] mean CPU time of a rank at `clock_at`, s.
    sent_bytes: Floats = field(default_factory=_EMPTY)  # [T] bytes that all ranks had sent at `clock_at`.
    fresh_at: Floats = field(default_factory=_EMPTY)  # [P] env steps at which policies played; 0 is random play.
    fresh_returns: Floats = field(default_factory=_EMPTY)  # [P, E] returns of their episodes.

    @cached_property
    def job(self) -> Job:
        """The job; early records lack some settings."""
        return parse_job(str(self.about["job_toml"]), "record")

    @property
    def env_steps(self) -> float:
        """Env steps that the run has taken, up to those of the job; the latter if the record lacks their number."""
        return min(float(self.about.get("env_steps", np.inf)), self.job.total_env_steps)

    def seconds_at(self, env_steps: Any, clock: Literal["time_s", "cpu_s"] = "time_s") -> Any:
        """Return the seconds by which the run had taken some env steps; NaN if it did not record them."""
        seconds = getattr(self, clock)
        return np.interp(env_steps, self.clock_at, seconds) if len(seconds) else np.nan * env_steps

    @property
    def total_bytes(self) -> float:
        """Bytes that all ranks have sent; NaN in records of earlier releases."""
        return _summarize(np.max, self.sent_bytes)

    @property
    def curve_by_bytes(self) -> tuple[Floats, Floats]:
        """The bytes sent at the points of the learning curve, and its returns; without those before the first byte."""
        sent = np.interp(self.curve_at, self.clock_at, self.sent_bytes) if len(self.sent_bytes) else 0 * self.curve_at
        return sent[sent > 0], self.curve[sent > 0]

    @property
    def area(self) -> float:
        """Mean of the learning curve from the tenth episode on; NaN without a curve."""
        return _summarize(np.mean, self.curve[np.isfinite(self.curve)])

    @property
    def final_return(self) -> float:
        """Mean return of the recent episodes, or of the last 100 without `num_recent`; NaN if fewer than 10 ended."""
        if "mean_over_groups" in self.about:
            return float(self.about["mean_over_groups"])
        recent = self.last_returns[-self.about.get("num_recent", WINDOW_EPISODES) :]
        return float(recent.mean()) if len(self.last_returns) >= MIN_EPISODES else float("nan")

    def task_returns(self, kind: str) -> dict[str, float]:
        """Return the mean return of each task in one of `TASK_RETURNS`; nothing if the run has no such episodes."""
        return dict(json.loads(self.about.get(kind, "{}")))

    @property
    def evaluated(self) -> float:
        """Mean return of the last policy in fresh episodes; NaN without them."""
        return _summarize(np.mean, self.fresh_returns[-1:])

    def steps_to(self, threshold: float) -> float:
        """Return the env steps until the learning curve reaches a threshold; NaN if it never does."""
        return _summarize(np.min, self.curve_at[reaches(self.curve, threshold)])

    @property
    def steps_per_s(self) -> float:
        """Env steps of all ranks per second of job time."""
        return float(self.about.get("env_steps", np.nan) / self.about.get("duration_s", np.nan))

    @property
    def relative_distances(self) -> Floats:
        """The distances over the norm of all ranks' parameters, %; [K]."""
        return np.asarray(100 * self.distance / self._stacked_norm)

    @property
    def relative_distance(self) -> float:
        """Median over time of the distance over the norm of all ranks' parameters, %; NaN without distances."""
        return _summarize(np.median, self.relative_distances)

    @property
    def relative_bound(self) -> float:
        """Median over time of the bound over the same norm, %; NaN without a bound."""
        if not len(self.bound):
            return float("nan")
        norm = np.interp(self.bound_at_s, self.distance_at_s, self._stacked_norm)
        return float(np.median(100 * self.bound / norm))

    @property
    def _stacked_norm(self) -> Floats:
        return np.asarray(self.norm * np.sqrt(float(self.about["num_ranks"])))

    @property
    def is_inside(self) -> bool:
        """Whether the distance was within the bound whenever both are known."""
        return bool((self.bounded_distance <= self.bound).all())


_ARRAYS = tuple(name for name in RecordedRun.__dataclass_fields__ if name != "about")


def _summarize(function: Callable[[Floats], Any], values: Floats) -> float:
    """Return a number computed from values; NaN if there are none."""
    return float(function(values)) if len(values) else float("nan")


def reaches(returns: Floats | float, threshold: float) -> NDArray[np.bool_]:
    """Whether each mean return is at least a threshold, in the single precision of records."""
    return np.asarray(np.asarray(returns, np.float32) >= np.float32(threshold))


def write_run_record(
    run: Path,
    path: Path,
    machine: Mapping[str, str],
    window: int = WINDOW_EPISODES,
    fresh: Mapping[str, Floats] | None = None,
    by_task: Mapping[str, Mapping[str, float]] | None = None,
) -> None:
    """Write the record of a run, with the arrays of its fresh episodes and their `TASK_RETURNS`."""
    report = RunReport(run)
    if missing := report.run.missing_ranks:
        raise ResultsError(f"{run}: the file of rank {missing[0]} is missing")
    step, by_task = effective_step(report.run), {"task_returns": report.episodes.task_returns, **(by_task or {})}
    about = {
        "status": report.run.status,
        "num_ranks": report.run.num_ranks,
        "env_steps": report.env_steps,
        "duration_s": report.duration_s,
        "first_update_s": report.run.ranks[0].version[1] or 0.0,
        "modules": user_modules(report.run.attributes.get("modules", ())),
        "effective_step": float("nan") if step is None else step,
        **{kind: json.dumps(returns) for kind, returns in by_task.items() if returns},
        **machine,
        # A run knows its own processor, which may not be that of this machine.
        **{name: report.run.attributes[name] for name in _COPIED if name in report.run.attributes},
    }
    about["mpi_library"] = report.hide.message(str(about.get("mpi_library", "")))
    arrays = {**_clocks(report), **_distances(report), **(fresh or {})}
    write_record(path, report.job, report.episodes, about, arrays, window)


def write_record(
    path: Path, job: Job, episodes: Episodes, about: Mapping[str, Any], arrays: Mapping[str, Floats], window: int
) -> None:
    """Write a record of a job and its episodes."""
    at = np.linspace(0, job.total_env_steps, NUM_MOMENTS + 1)[1:]
    curves = np.array([_window_means(own, at, window) for own in episodes.split()])
    curves[:, np.searchsorted(episodes.env_steps, at, side="right") < MIN_EPISODES] = np.nan
    learned = {"curve_at": at, "curve": curves.mean(axis=0), "last_returns": episodes.returns[-WINDOW_EPISODES:]}
    learned["recent_curve"] = learning_curve(episodes, "env_steps", at)
    if episodes.task_names:
        learned["worst_curve"] = curves.min(axis=0)
        learned["recent_worst_curve"] = np.min([*task_curves(episodes, "env_steps", at).values()], axis=0)
    if episodes.groups is not None:  # Tasks, or ranks that differ, count equally; `last_returns` mixes them.
        final = final_return(episodes)
        about = {**about, "mean_over_groups": np.nan if final is None else final}
    job_toml = dump_job(RecordHider().settings(job.model_copy(update={"modules_folder": ""})))
    path.parent.mkdir(parents=True, exist_ok=True)
    with replace_file(path, FORMAT) as file:
        file.attrs.update({"job_toml": job_toml, "window": window, "num_recent": len(episodes.recent), **about})
        for name, array in {**learned, **arrays}.items():
            if len(array):
                file.create_dataset(name, data=array.astype(np.float32), compression="gzip", shuffle=True)


def _window_means(episodes: Episodes, at: Floats, window: int) -> list[float]:
    ended = np.searchsorted(episodes.env_steps, at, side="right")
    return [mean_of_last_100(episodes.returns[:end][-window:]) for end in ended]


def _clocks(report: RunReport) -> dict[str, Floats]:
    tables = [rank.updates.read("time_s", "cpu_s") for rank in report.run.ranks]
    time_s = np.linspace(0, report.duration_s, NUM_MOMENTS + 1)
    cpu_s = [np.interp(time_s, np.append(0, x["time_s"]), np.append(0, since_start(x["cpu_s"]))) for x in tables]
    clocks = {"clock_at": total_env_steps(report.run, time_s), "time_s": time_s, "cpu_s": np.mean(cpu_s, 0)}
    return clocks | {"sent_bytes": sent_bytes(report.run, time_s)}


def _distances(report: RunReport) -> dict[str, Floats]:
    distance, bound = report.distance, report.bound
    if isinstance(distance, str):
        return {}
    stacked = np.linalg.norm(distance.to_mean, axis=1)
    few = np.unique(np.linspace(0, len(stacked) - 1, min(_MAX_DISTANCES, len(stacked))).astype(int))
    arrays = {
        "distance_at_s": distance.times_s[few],
        "distance": stacked[few],
        "norm": distance.norm.mean(axis=1)[few],
    }
    if not isinstance(bound, str):
        arrays["bound_at_s"] = distance.times_s[bound.moments]
        arrays["bound"], arrays["bounded_distance"] = bound.values, stacked[bound.moments]
    return arrays


def user_modules(recorded: Iterable[str]) -> str:
    """Return the SHA-256 of the user's modules by name, as JSON, from lines of name, path and hash."""
    lines = (line.split() for line in recorded if "site-packages" not in line)
    return json.dumps({name: digest for name, *_, digest in lines if not name.startswith(("galampi.", "__"))})


def read_record(path: Path) -> RecordedRun:
    """Read the record of a run.

    Raises:
        ResultsError: The file is missing or damaged.
    """
    with open_run_file(path, FORMAT) as file:
        about = read_attributes(file)
        if missing := [name for name in _REQUIRED if name not in about]:
            raise KeyError(f"no attribute {missing[0]}")
        arrays = {name: file[name][()] if name in file else np.zeros(0) for name in _ARRAYS}
        record = RecordedRun(about=about, **{name: array.astype(np.float64) for name, array in arrays.items()})
        if len(record.curve) != len(record.curve_at):
            raise ValueError(f"a learning curve of {len(record.curve)} points; must be {len(record.curve_at)}")
        return record


def write_checksums(folder: Path) -> None:
    """Write the SHA-256 of all records in a folder, in the format of `sha256sum -c`."""
    records = sorted([*folder.glob("*.h5"), *folder.glob("*.json")])
    replace_text(folder / CHECKSUMS, "".join(f"{_digest(path)}  {path.name}\n" for path in records))


def read_checksums(folder: Path) -> dict[str, str]:
    """Return the SHA-256 of each record in a folder, by file name; an incomplete record has none."""
    try:
        lines = (folder / CHECKSUMS).read_text(encoding="utf-8").splitlines()
    except FileNotFoundError, NotADirectoryError:
        return {}
    return {name: digest for digest, _, name in (line.partition("  ") for line in lines)}


def find_recorded(records: Path) -> set[str]:
    """Return the names of the runs that have a whole record in a folder."""
    return {name.removesuffix(".h5") for name in read_checksums(records) if exists(records / name)}


def verify_checksum(path: Path) -> None:
    """Compare a record with its checksum."""
    checksums = read_checksums(path.parent)
    if path.name not in checksums:
        raise ResultsError(f"{path}: is not listed in {CHECKSUMS}: it was not completely written, or added by hand")
    if checksums[path.name] != _digest(path):
        raise ResultsError(f"{path}: has changed since it was recorded: its checksum in {CHECKSUMS} differs")


def _digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def make_writable(folder: Path) -> None:
    """Make a folder, and check that files can be written there, before hours of training."""
    with explain_os_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder):
            pass
