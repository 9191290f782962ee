"""The folder of a sweep: a job file and a run folder for each combination of some settings.

    SWEEP/jobs/0-Pong-v5_seed-1.toml     the job of run 0; task 0 of a job array trains it
    SWEEP/Pong-v5_seed-1/                run 0
    SWEEP/logs/123_0.log                 output of run 0 as task 0 of Slurm's job 123
    SWEEP/logs/0.log                     output of run 0 on this machine; locked while its launcher lives
    SWEEP/options.json                   options of the last submission, the defaults of the next
    SWEEP/submissions.jsonl              the job arrays submitted so far
    SWEEP/plan.toml                      only in the sweep of an experiment: its plan
    SWEEP/results/                       the records that `experiment` has made of its runs

The job files define the sweep: adding or removing one adds or removes a run.
"""

import itertools
import json
import os
import shutil
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from galampi import exit_codes
from galampi.errors import UnreadableError, UserError, explain_os_errors
from galampi.job import Job, dump_job
from galampi.launch.run_state import run_state
from galampi.launch.slurm import ENDED, WAITING, Resources, job_states
from galampi.results.atomic_files import replace_text
from galampi.results.file_lock import is_lock_held
from galampi.results.schema import JOB_FILE_NAME
from galampi.runtime.paths import exists

OPTIONS, SUBMISSIONS, PLAN = "options.json", "submissions.jsonl", "plan.toml"
STATES = ("done", "running", "queued", "failed", "stopped", "lost", "missing", "unreadable")
TO_TRAIN = ("failed", "stopped", "lost", "missing")
"""States of runs that `submit SWEEP` and `sweep SWEEP` train."""


@dataclass(frozen=True, kw_only=True)
class Options:
    """Options of a submission of a sweep."""

    resources: Resources = field(default_factory=dict)
    script: str | None = None  # Batch file that trains one run; None for requeue.sbatch.
    at_once: int | None = None  # Maximum number of runs of an array at the same time.

    def complete(self, earlier: Options) -> Options:
        """Fill in missing options from an earlier submission."""
        # --chain replaces an earlier --max-restarts, and the reverse.
        replaced = {"chain": "max_restarts", "max_restarts": "chain"}
        kept = {name: value for name, value in earlier.resources.items() if replaced.get(name) not in self.resources}
        kept.update(self.resources)
        return Options(resources=kept, script=self.script or earlier.script, at_once=self.at_once or earlier.at_once)


@dataclass(frozen=True)
class SweptRun:
    """One run of a sweep.

    Its state is `done`; `running` or `queued`; `failed`; `stopped`: saved and not queued; `lost`: begun, neither saved
    nor queued; `missing`: never begun; `unreadable`: no permission to read its files.
    """

    index: int
    name: str
    job_file: Path
    out: Path
    state: str
    log: Path | None  # Output of its last job; None if it never began.
    local_log: Path  # Output of the run when it trains on this machine.


def lay_out(folder: Path, jobs: Mapping[str, Job], plan: str = "") -> None:
    """Write the job files of a new sweep, all or none, and the text of its plan if it has one."""
    if os.path.exists(folder / JOB_FILE_NAME):
        raise UserError(f"{folder}: holds a run; choose another folder")
    if is_sweep(folder):
        raise UserError(
            f"{folder}: holds a sweep; `submit {folder}` submits its missing runs, `sweep {folder}` trains them here"
        )
    if os.path.exists(folder / "jobs"):
        raise UserError(f"{folder}: has a folder `jobs` that does not belong to a sweep; choose another folder")
    if plan and os.path.exists(folder / PLAN):
        raise UserError(f"{folder}: holds a plan; choose another folder")
    part = folder / "jobs.part"
    with explain_os_errors(folder):
        shutil.rmtree(part, ignore_errors=True)
        part.mkdir(parents=True)
        (folder / "logs").mkdir(exist_ok=True)
        for index, (name, job) in enumerate(jobs.items()):
            (part / f"{index}-{name}.toml").write_text(dump_job(job, only_given=True), encoding="utf-8")
        if plan:
            replace_text(folder / PLAN, plan)
        part.rename(folder / "jobs")


def change(folder: Path, jobs: Mapping[str, Job]) -> None:
    """Replace the jobs of a sweep. Runs with the same name keep their index; folders of removed runs stay."""
    existing = {name: (index, job_file) for index, name, job_file in _job_files(folder)}
    new_indices = itertools.count(max((index for index, _ in existing.values()), default=-1) + 1)
    with explain_os_errors(folder):
        for name, job in jobs.items():
            index = existing[name][0] if name in existing else next(new_indices)
            replace_text(folder / "jobs" / f"{index}-{name}.toml", dump_job(job, only_given=True))
        for name in existing.keys() - jobs.keys():
            existing[name][1].unlink()


def is_sweep(folder: Path) -> bool:
    """Whether a folder holds a sweep."""
    return bool(_job_files(folder)) and not exists(folder / JOB_FILE_NAME)


def is_plan(folder: Path) -> bool:
    """Whether a folder holds the plan of an experiment, and no sweep of it."""
    return os.path.isfile(folder / PLAN) and not is_sweep(folder)


def has_plan(folder: Path) -> bool:
    """Whether a folder holds the sweep of an experiment."""
    return os.path.isfile(folder / PLAN) and is_sweep(folder)


def run_folders(folder: Path) -> list[Path]:
    """Return the run folders of a sweep, in order; for a run its own folder; for SWEEP/logs and the like none."""
    if folder.name in ("jobs", "logs", "results", OPTIONS, SUBMISSIONS, PLAN) and is_sweep(folder.parent):
        return []
    return [folder / name for _, name, _ in _job_files(folder)] if is_sweep(folder) else [folder]


def runs_among(paths: Sequence[Path]) -> Sequence[Path]:
    """Drop files other than job.h5, which `runs/*` may match too. Return all paths if none would be left."""
    return [path for path in paths if path.name == JOB_FILE_NAME or not path.is_file()] or paths


def read_sweep(folder: Path) -> list[SweptRun]:
    """Return the runs of a sweep, in order.

    Raises:
        QueueError: squeue does not answer.
        UserError: squeue is missing, or a file of the sweep is damaged.
    """
    # Job number, cluster, and the run that task 0 trains, of each job array.
    submissions = _read_lines(folder / SUBMISSIONS, lambda job_id, offset: (*job_id.partition(";")[::2], offset))
    queue = _queue(submissions) if submissions else {}
    runs = []
    for index, name, job_file in _job_files(folder):
        local_log = folder / "logs" / f"{index}.log"
        logs = [folder / "logs" / f"{job_id}_{index - offset}.log" for job_id, _, offset in submissions]
        log = max(
            (path for path in (*logs, local_log) if exists(path)), key=lambda path: path.stat().st_mtime, default=None
        )
        try:
            state = run_state(folder / name)
            if state == "finished":
                state = "done"
            elif index in queue or is_lock_held(local_log):
                state = "queued" if queue.get(index) in WAITING else "running"
            elif state == "missing" and log is not None:
                state = "failed"  # Its job ended before the run began.
            else:
                state = {"partial": "stopped", "running": "lost"}.get(state, state)
        except UnreadableError:
            state = "unreadable"
        runs.append(SweptRun(index, name, job_file, folder / name, state, log, local_log))
    return runs


def table(runs: Sequence[SweptRun]) -> str:
    """Return a line for each run, and one with the number of runs in each state."""
    lines = [
        f"{run.index:>5}  {run.state:<8}  {run.out}"
        + (f"  (its log: {run.log})" if run.log is not None and run.state in ("failed", "lost") else "")
        for run in runs
    ]
    counts = Counter(run.state for run in runs)
    total = ", ".join(f"{counts[state]} {state}" for state in STATES if counts[state])
    return "\n".join([*lines, f"{len(runs)} runs: {total}"])


def exit_code(runs: Sequence[SweptRun]) -> int:
    """Return the exit code of `status` and `sweep` for the runs of a sweep."""
    states = {run.state for run in runs}
    if "failed" in states:
        return exit_codes.FAILED
    if "unreadable" in states:
        return exit_codes.USER_ERROR
    return exit_codes.OK if states <= {"done"} else exit_codes.UNFINISHED


def record_submission(folder: Path, job_id: str, offset: int) -> None:
    """Record a job array, so that its tasks are found in the queue."""
    with (folder / SUBMISSIONS).open("a", encoding="utf-8") as file:
        print(json.dumps({"job_id": job_id, "offset": offset}), file=file)


def record_options(folder: Path, options: Options) -> None:
    """Record the options of a submission as the defaults of the next."""
    replace_text(folder / OPTIONS, json.dumps(asdict(options)) + "\n")


def last_options(folder: Path) -> Options:
    """Return the options of the last submission of a sweep."""
    options = next(iter(_read_lines(folder / OPTIONS, Options)), Options())
    # Earlier versions wrote null for options that were not given.
    return replace(options, resources={k: value for k, value in options.resources.items() if value is not None})


def _job_files(folder: Path) -> list[tuple[int, str, Path]]:
    """Return index, name and job file of each run of a sweep, in order.

    Raises:
        UnreadableError: No permission to read the folder.
    """
    with explain_os_errors(folder, "cannot be read", UnreadableError):
        paths = list((folder / "jobs").glob("*-*.toml"))
    parts = [(*path.stem.partition("-")[::2], path) for path in paths]
    return sorted((int(number), name, path) for number, name, path in parts if number.isdigit())


def _read_lines[T](path: Path, make: Callable[..., T]) -> list[T]:
    if not exists(path):
        return []
    try:
        return [make(**json.loads(line)) for line in path.read_text(encoding="utf-8").splitlines()]
    except (ValueError, TypeError) as error:
        raise UserError(f"{path}: damaged: {error}") from None


def _queue(submissions: Sequence[tuple[str, str, int]]) -> dict[int, str]:
    states: dict[int, str] = {}
    for cluster in dict.fromkeys(cluster for _, cluster, _ in submissions):
        offsets = {job_id: offset for job_id, own_cluster, offset in submissions if own_cluster == cluster}
        for job_id, task, state in job_states(offsets, cluster):
            if job_id in offsets and task.isdigit() and state not in ENDED:
                index = offsets[job_id] + int(task)
                # One job of a chain may run while the others wait.
                if index not in states or state not in WAITING:
                    states[index] = state
    return states
