"""Train the runs of a plan that have no record, as sweeps on this machine, and record them.

The runs lie in the sweeps RUNS/tuning and RUNS/results, which `status`, `submit` and `watch` accept; those with another
number of ranks than the plan's in RUNS/results-4-ranks and the like. The folder of a recorded run may be deleted.
"""

import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from galampi import exit_codes
from galampi.analysis.experiments.outcome import choose_factors, read_records
from galampi.analysis.experiments.run_record import (
    make_writable,
    read_checksums,
    read_record,
    write_checksums,
    write_run_record,
)
from galampi.analysis.polling import terminated_as_interrupted
from galampi.analysis.statistics import duration_s
from galampi.errors import ResultsError, UserError, explain_os_errors
from galampi.job import first_difference, load_job
from galampi.lab.experiments.sb3_runs import record_sb3_run
from galampi.lab.faults import faults_to_json, read_fault_report
from galampi.launch import local_sweep, sweep_folder
from galampi.launch.plans.fresh_episodes import play_fresh_episodes
from galampi.launch.plans.plan import SB3, Plan, PlannedRun, plan_results, plan_tuning
from galampi.launch.run_state import run_state
from galampi.launch.sweep_folder import SweptRun
from galampi.results import open_run
from galampi.results.file_lock import exclusive_writer
from galampi.results.schema import JOB_FILE_NAME
from galampi.runtime.processor_name import processor_and_date

report = partial(print, flush=True)


def train_plan(plan: Plan, folder: Path, runs: Path, at_once: int, sb3_python: Path | None = None) -> int:
    """Train and record the runs that have no record, print a line for each, and return the exit code of `sweep`.

    Args:
        plan: The plan.
        folder: Folder of the experiment.
        runs: Folder of the sweeps.
        at_once: Maximum number of runs at the same time.
        sb3_python: Python of an environment with Stable-Baselines3, for arms that it trains.
    """

    def sweep_of(part: str, num_ranks: int) -> Path:
        return runs / (part if num_ranks == plan.num_ranks else f"{part}-{num_ranks}-ranks")

    def train(part: str, planned: Mapping[str, PlannedRun]) -> int:
        records = folder / part
        for name in find_recorded(records) & planned.keys():
            out, record = sweep_of(part, planned[name].num_ranks) / name, records / f"{name}.h5"
            # An older or unfinished run is left over from before the experiment went on in another folder.
            if run_state(out) == "finished" and (out / JOB_FILE_NAME).stat().st_mtime > record.stat().st_mtime:
                set_aside_if_replaced(record, out)
        recorded = find_recorded(records)
        missing = {name: run for name, run in planned.items() if name not in recorded}
        read_records(folder, part, plan, {name: run for name, run in planned.items() if name not in missing})
        if not missing:
            return 0
        make_writable(records)
        for num_ranks in sorted({run.num_ranks for run in missing.values() if run.sb3 is None}):
            own = {name: run for name, run in planned.items() if run.sb3 is None and run.num_ranks == num_ranks}
            sweep = sweep_of(part, num_ranks)
            if code := _train_sweep(plan, own, own.keys() & missing.keys(), records, sweep, at_once):
                return code
        others = {name: run for name, run in missing.items() if run.sb3 is not None}
        return _train_with_sb3(others, records, plan.window, sb3_python)

    if code := train("tuning", plan_tuning(plan, folder)):
        return code
    factors = choose_factors(plan, folder, plan.arms)
    for arm, factor in factors.items():
        report(f"{arm}: factor {factor:g}")
    return train("results", plan_results(plan, folder, factors))


def _train_sweep(
    plan: Plan, planned: Mapping[str, PlannedRun], missing: set[str], records: Path, runs: Path, at_once: int
) -> int:
    """Train and record the missing ones of runs that have one number of ranks."""
    errors: list[str] = []
    unrecorded = set(missing)

    def record(run: SweptRun) -> None:
        if run.state != "done" or run.name not in unrecorded:
            return
        unrecorded.remove(run.name)
        errors.extend(record_run(plan, planned[run.name], run.out, records))

    faulty = {name: run.faults for name, run in planned.items() if run.faults is not None}
    started_by = {
        name: [sys.executable, "-m", "galampi.lab.faults", faults_to_json(faults), str(runs / name)]
        for name, faults in faulty.items()
    }
    (num_ranks,) = {run.num_ranks for run in planned.values()}
    make_writable(runs)
    with exclusive_writer(runs):
        _lay_out_sweep(planned, missing, runs)
        code = local_sweep.train_sweep(runs, num_ranks, at_once, after_each=record, started_by=started_by)
    for run in sweep_folder.read_sweep(runs):  # An earlier command may have trained some.
        record(run)
    if errors:
        raise UserError("; ".join(errors))
    return code


def record_run(plan: Plan, planned: PlannedRun, out: Path, records: Path) -> list[str]:
    """Record a finished run in the folder `records`. Return the error, if any, so that other runs can continue."""
    path = records / f"{out.name}.h5"
    try:
        remark = _check_faults(out, planned)
        fresh = play_fresh_episodes(out, plan.fresh_episodes) if plan.fresh_episodes else {}
        write_run_record(out, path, processor_and_date(), plan.window, fresh)
        write_checksums(records)
    except (OSError, UserError) as error:
        return [f"{path}: cannot be written: {error}"]
    report(f"recorded {path}{remark}")
    return []


def set_aside_if_replaced(record: Path, out: Path) -> None:
    """Move a record into the subfolder `replaced` if the folder `out` now holds another run.

    The first update of a job never takes equally long. Records of earlier releases note only the duration of their run.
    """
    try:
        about, run = read_record(record).about, open_run(out)
    except ResultsError:  # The run may be deleted. `read_records` names a damaged record.
        return
    if run.status == "finished" and run.missing_ranks:
        return
    if about.get("first_update_s", -1) != run.ranks[0].version[1] and about.get("duration_s") != duration_s(run):
        with explain_os_errors(record):
            (record.parent / "replaced").mkdir(exist_ok=True)
            record.replace(record.parent / "replaced" / record.name)
            write_checksums(record.parent)
        report(f"{out} was trained again; its earlier record is now in {record.parent / 'replaced'}")


def find_recorded(records: Path) -> set[str]:
    """Return the names of the runs that have a whole record in a folder."""
    return {name.removesuffix(".h5") for name in read_checksums(records) if (records / name).exists()}


def _check_faults(out: Path, planned: PlannedRun) -> str:
    """Return a remark on faults that did not happen before the run ended; '' without any."""
    if planned.faults is None:
        return ""
    fault_report = read_fault_report(out)
    if fault_report is None:
        raise UserError(f"{out}: was trained without its faults by another command; remove it to train it again")
    missed = len(planned.faults) - fault_report.num_faults
    return f"; the run ended before {missed} of its {len(planned.faults)} faults" if missed > 0 else ""


def _lay_out_sweep(planned: Mapping[str, PlannedRun], missing: set[str], runs: Path) -> None:
    if not sweep_folder.is_sweep(runs):
        sweep_folder.lay_out(runs, {name: run.job for name, run in planned.items() if name in missing})
        return
    begun = {run.name: run for run in sweep_folder.read_sweep(runs) if run.state != "missing"}
    kept = missing | {name for name, run in begun.items() if run.state == "done"}
    jobs = {name: run.job for name, run in planned.items() if name in kept}
    for name in begun.keys() & jobs.keys():
        if (difference := first_difference(load_job(begun[name].job_file), jobs[name])) is not None:
            key, found, expected = difference
            raise UserError(
                f"{runs}: holds runs of another plan: {key} of {name} is {found!r}; the plan has {expected!r}; choose "
                "another --runs"
            )
    sweep_folder.change(runs, jobs)


def _train_with_sb3(missing: Mapping[str, PlannedRun], records: Path, window: int, python: Path | None) -> int:
    if not missing:
        return 0
    if python is None:
        raise UserError(f"{len(missing)} runs need {SB3}: --sb3 PYTHON names a Python that has it")
    try:
        with terminated_as_interrupted():
            for name, run in missing.items():
                path = records / f"{name}.h5"
                record_sb3_run(python, run, path, window)
                write_checksums(records)
                report(f"recorded {path}")
    except KeyboardInterrupt:
        report("stopped; the same command continues")
        return exit_codes.STOPPED
    return 0
