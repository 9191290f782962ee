"""The command `submit`: a run, a sweep, the missing runs of a sweep, or a rehearsal.

A job is checked and written to a file before it waits in the queue. It reads that file, not the user's, which may
change meanwhile.
"""

import itertools
import os
import shlex
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from galampi import exit_codes
from galampi.analysis.steps_and_times import total
from galampi.errors import UserError, explain_os_errors
from galampi.job import (
    Job,
    changed_settings,
    describe_updates,
    dump_job,
    find_modules,
    load_job,
    parse_job,
    take_stored_settings,
)
from galampi.job.error_messages import require_environment
from galampi.job.parsing import SUBMITTED_JOBS
from galampi.launch import rehearsal, slurm, sweep_folder
from galampi.launch.run_state import run_state
from galampi.launch.slurm import Submission
from galampi.launch.sweep_combinations import combinations, parse_axes
from galampi.launch.try_algorithm import try_algorithms
from galampi.results import open_run
from galampi.results.atomic_files import replace_text
from galampi.results.run_folder import check_no_orphaned_results, new_folder
from galampi.results.schema import JOB_FILE_NAME
from galampi.runtime.paths import exists, numbered_paths


def submit(
    job_file: Path,
    overrides: Mapping[str, str],
    out: Path | None,
    options: sweep_folder.Options,
    sweeps: Sequence[str],
    num_seeds: int | None,
    *,
    dry_run: bool,
    rehearse: bool,
) -> int:
    """Submit jobs, and return the exit code.

    `job_file` may be the folder of a sweep, and `sweeps` are `key=a,b,c` texts. Without `out` a new folder
    is named after the job and the time. Paths are absolute, because the job may run in another folder.
    """
    is_new_sweep = bool(sweeps) or num_seeds is not None
    # Path.is_dir raises without permission to read the parent folder.
    is_folder = os.path.isdir(job_file)
    if rehearse and (is_folder or is_new_sweep):
        raise UserError("--rehearse takes one run: give a job file, and no --sweep")
    if is_folder:
        if not sweep_folder.is_sweep(job_file):
            raise UserError(f"{job_file}: neither a job file nor the folder of a sweep")
        if is_new_sweep or out or overrides:
            raise UserError(
                f"{job_file}: the settings of an existing sweep are fixed; give a job file to begin another"
            )
        return _submit_missing_runs(job_file, options, dry_run=dry_run)
    # Mistakes in the job show now, not after the wait in the queue.
    job = load_job(job_file, overrides)
    if is_new_sweep:
        jobs = combinations(job_file, overrides, parse_axes(sweeps, num_seeds, job.seed))
        return submit_new_sweep(jobs, job.name, out, options, dry_run=dry_run)
    script = Path(options.script) if options.script is not None else slurm.batch_file("requeue.sbatch")
    submission = Submission(script=script, name=job.name, log="", resources=options.resources)
    if rehearse:
        job = load_job(job_file, {**overrides, **rehearsal.OVERRIDES})
        require_environment(job, job_file)
        return _rehearse(job, out, submission, dry_run=dry_run)
    return _submit_run(job, job_file, overrides, out, submission, dry_run=dry_run)


def submit_new_sweep(
    jobs: Mapping[str, Job],
    name: str,
    out: Path | None,
    options: sweep_folder.Options,
    *,
    dry_run: bool,
    plan: str = "",
) -> int:
    """Lay out a sweep of some jobs, by the names of their runs, and submit it; return the exit code."""
    script = slurm.batch_file("sweep.sbatch")  # Its options size each run, also with --script.
    slurm.check_time_limit(script, options.resources)
    try_algorithms(jobs.values(), num_ranks := slurm.count_ranks(script, options.resources))
    array_size, folder = slurm.max_array_tasks(), _output_folder(out, name, dry_run=dry_run)
    _print_updates(jobs.values(), num_ranks)
    if not dry_run:
        sweep_folder.lay_out(folder, jobs, plan)
    return _submit_arrays(folder, range(len(jobs)), options, name, array_size, dry_run=dry_run)


def _print_updates(jobs: Iterable[Job], num_ranks: int, num_done: int = 0) -> None:
    """Print the size and number of the jobs' updates, and warnings; to stderr, because stdout holds commands."""
    for line in dict.fromkeys(line for job in jobs for line in describe_updates(job, num_ranks, num_done=num_done)):
        print(line, file=sys.stderr)


def _output_folder(out: Path | None, name: str, *, dry_run: bool) -> Path:
    out = out or new_folder(slurm.slug(name), dry_run=dry_run)
    if "\\" in str(out):
        # In a path with a backslash Slurm replaces no pattern of a log's name.
        raise UserError(f"{out}: Slurm cannot name a log in a path with a backslash; choose another --out")
    return out


def _submit_run(
    job: Job, job_file: Path, overrides: Mapping[str, str], out: Path | None, submission: Submission, *, dry_run: bool
) -> int:
    slurm.check_time_limit(submission.script, submission.resources)
    folder = _output_folder(out, job.name, dry_run=dry_run)
    job = _job_to_train(job, job_file, overrides, folder)
    find_modules(job)
    try_algorithms([job], num_ranks := slurm.count_ranks(submission.script, submission.resources))
    num_done = total(open_run(folder), "env_steps") if exists(folder / JOB_FILE_NAME) else 0
    _print_updates([job], num_ranks, num_done)
    is_new = out is None or not exists(folder)
    earlier = set(folder.glob(SUBMITTED_JOBS))
    submitted = write_submitted_job(job, folder, dry_run=dry_run)
    submission = replace(
        submission,
        log=f"{slurm.log_pattern(folder.parent)}/{slurm.slug(folder.name)}-%j.log",
        arguments=[str(submitted), str(folder), *(word for key in overrides for word in (f"--{key}", overrides[key]))],
    )
    job_ids: list[str] = []
    try:
        for job_id in _submit_chain(submission, dry_run=dry_run):
            job_ids.append(job_id)
    except UserError as error:
        # A job that Slurm may have accepted needs its file.
        if not (job_ids or submitted in earlier or isinstance(error, slurm.UnansweredError)):
            submitted.unlink(missing_ok=True)
            if is_new:
                with suppress(OSError):  # Not empty.
                    folder.rmdir()
        raise
    if job_ids:
        print(slurm.describe_submission(job_ids, folder, submission))
    return exit_codes.OK


def _job_to_train(job: Job, path: Path, overrides: Mapping[str, str], out: Path) -> Job:
    """Return the job that a run in `out` would train: `job` from `path`, or the stored job of a run that is resumed."""
    with explain_os_errors(out, "cannot be the folder of a run"):
        if not exists(out / JOB_FILE_NAME):
            if exists(out):
                check_no_orphaned_results(out)
            if any(out.glob(SUBMITTED_JOBS)):
                print(f"{out}: an earlier job for this folder has not begun; `squeue --me` says whether it still waits")
            require_environment(job, path)
            return job
    text = open_run(out).job_toml
    stored = parse_job(text, f"{out}/job.h5", overrides)
    if run_state(out) == "finished" and stored == parse_job(text, f"{out}/job.h5"):
        raise UserError(f"{out}: finished already; raise --total_env_steps to train further, or choose another --out")
    if changed := [key for key in changed_settings(stored, take_stored_settings(job, stored)) if key != "name"]:
        raise UserError(
            f"{out}: holds a run, from whose job {path} differs in {', '.join(changed)}; give these settings as "
            "options, or choose another --out"
        )
    return stored


def write_submitted_job(job: Job, out: Path, *, dry_run: bool) -> Path:
    """Write a job into the folder of its run, as `submitted.toml`, `submitted-2.toml`, ..., and return the path.

    An existing file never changes, because a queued job may still need it.
    """
    text = dump_job(job, only_given=True)
    paths = numbered_paths(out / "submitted.toml")
    with explain_os_errors(out):
        path = next(path for path in paths if not exists(path) or path.read_text(encoding="utf-8") == text)
        if not dry_run and not exists(path):
            out.mkdir(parents=True, exist_ok=True)
            replace_text(path, text)
    return path


def _submit_chain(submission: Submission, *, dry_run: bool) -> Iterator[str]:
    """Print and submit a job, or each job of a chain; yield the job IDs, none for a dry run."""
    after: str | None = None
    for number in range(1, submission.resources.get("chain", 1) + 1):
        arguments = slurm.sbatch_arguments(replace(submission, number_in_chain=number, after=after))
        print(shlex.join(arguments))
        if dry_run:
            after = "PREVIOUS"
            continue
        try:
            job_id = slurm.sbatch(arguments)
        except UserError as error:
            raise type(error)(f"{error}{f'; the chain ends with job {after}' if after else ''}") from None
        after = job_id.partition(";")[0]
        yield job_id


def _rehearse(job: Job, out: Path | None, submission: Submission, *, dry_run: bool) -> int:
    """Submit a short job for each kind of interruption; return 0 if every run resumed."""
    resources, folder = submission.resources, _output_folder(out, f"{submission.name}-rehearsal", dry_run=dry_run)
    notice = slurm.check_time_limit(submission.script, resources)
    short = {"time": str(rehearsal.LENGTH_MIN + -(-notice.before_s // 60))}
    # Jobs of a chain may not be requeued.
    events = [event for event in rehearsal.EVENTS if event != "requeue" or "chain" not in resources]
    if earlier := next((folder / event for event in events if exists(folder / event / JOB_FILE_NAME)), None):
        raise UserError(f"{earlier}: holds the run of an earlier rehearsal; give another --out")
    job_ids: dict[str, list[str]] = {event: [] for event in events}
    try:
        for event in events:
            event_submission = replace(
                submission,
                log=f"{slurm.log_pattern(folder)}/{event}-%j.log",
                resources={**resources, **short, **({"chain": 2} if "chain" in resources else {})},
                arguments=[str(write_submitted_job(job, folder / event, dry_run=dry_run)), str(folder / event)],
            )
            for job_id in _submit_chain(event_submission, dry_run=dry_run):
                number, _, cluster = job_id.partition(";")
                job_ids[event].append(number)
                if cluster:
                    os.environ["SLURM_CLUSTERS"] = cluster  # All commands of Slurm read it.
        if dry_run:
            return exit_codes.OK
        print(f"each job is interrupted as soon as it trains; runs and logs will be in {folder}", flush=True)
        return exit_codes.OK if rehearsal.rehearse(folder, job_ids, notice) else exit_codes.FAILED
    finally:
        rehearsal.cancel([job_id for own_ids in job_ids.values() for job_id in own_ids])


def _submit_missing_runs(folder: Path, options: sweep_folder.Options, *, dry_run: bool) -> int:
    runs = sweep_folder.read_sweep(folder)
    print(sweep_folder.table(runs))
    indices = [run.index for run in runs if run.state in sweep_folder.TO_TRAIN]
    if not indices:
        print("nothing to submit")
        return exit_codes.OK
    options = options.complete(sweep_folder.last_options(folder))
    slurm.check_time_limit(slurm.batch_file("sweep.sbatch"), options.resources)
    return _submit_arrays(folder, indices, options, folder.resolve().name, slurm.max_array_tasks(), dry_run=dry_run)


def _submit_arrays(
    folder: Path, indices: Sequence[int], options: sweep_folder.Options, name: str, array_size: int, *, dry_run: bool
) -> int:
    """Submit some runs of a sweep, as arrays of at most `array_size` tasks; task 0 trains the run `offset`."""
    if not dry_run:
        # Recorded first: if Slurm refuses, the next submission reuses these options.
        sweep_folder.record_options(folder, options)
        (folder / "logs").mkdir(exist_ok=True)
    for block, in_block in itertools.groupby(indices, key=lambda index: index // array_size):
        offset = block * array_size
        submission = Submission(
            script=slurm.batch_file("sweep.sbatch"),
            name=name,
            log=f"{slurm.log_pattern(folder / 'logs')}/%A_%a.log",
            resources=options.resources,
            arguments=[str(folder), str(offset), *([options.script] if options.script else [])],
            array=_ranges([index - offset for index in in_block]) + (f"%{options.at_once}" if options.at_once else ""),
        )
        job_ids = []
        for job_id in _submit_chain(submission, dry_run=dry_run):
            sweep_folder.record_submission(folder, job_id, offset)
            job_ids.append(job_id)
        if job_ids:
            print(slurm.describe_submission(job_ids, folder, submission))
    return exit_codes.OK


def _ranges(numbers: Sequence[int]) -> str:
    """Format ascending numbers as Slurm does: 0-3,5,7-8."""
    texts = []
    for _, group in itertools.groupby(enumerate(numbers), key=lambda pair: pair[1] - pair[0]):
        run = [number for _, number in group]
        texts.append(str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}")
    return ",".join(texts)
