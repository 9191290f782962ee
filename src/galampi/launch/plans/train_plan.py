"""`experiment --runs`: train the runs of a plan that have no record, as sweeps on this machine, and record them.

The folder of a recorded run may be deleted. Runs that used another version of a module are trained again.
"""

from collections.abc import Mapping
from pathlib import Path

from galampi.analysis.experiments.run_record import find_recorded, make_writable, read_record, user_modules
from galampi.errors import UserError
from galampi.job import find_modules, first_difference, load_job
from galampi.launch import local_sweep, sweep_folder
from galampi.launch.plans.plan import Plan, PlannedRun, plan_results, plan_tuning
from galampi.launch.plans.plan_records import (
    changed_modules,
    choose_factors,
    read_records,
    record_finished,
    set_aside_if_replaced,
)
from galampi.launch.plans.runs_folder import sweep_path
from galampi.launch.run_state import run_state
from galampi.results import open_run
from galampi.results.file_lock import exclusive_writer, is_lock_held
from galampi.results.run_folder import has_begun, move_old_run
from galampi.results.schema import JOB_FILE_NAME


def train_plan(plan: Plan, folder: Path, runs: Path, at_once: int) -> int:
    """Train the plan from `folder` in the folder `runs`, and return the exit code of `sweep`."""
    arms = [arm for arm in plan.arms if plan.case_of(arm).sb3 is None]

    def train(part: str, planned: Mapping[str, PlannedRun]) -> int:
        for num_ranks in sorted({run.num_ranks for run in planned.values()}):
            own = {name: run for name, run in planned.items() if run.num_ranks == num_ranks and run.arm in arms}
            sweep = sweep_path(runs, part, num_ranks, plan.num_ranks)
            if code := _train_sweep(plan, own, folder / part, sweep, num_ranks, at_once):
                return code
        return 0

    if code := train("tuning", plan_tuning(plan, folder)):
        return code
    factors = choose_factors(plan, folder, arms)
    for arm, factor in factors.items():
        print(f"{arm}: factor {factor:g}", flush=True)
    if len(arms) < len(plan.arms):
        print(f"`python benchmarks/sb3_runs.py {folder} PYTHON` trains the arms of Stable-Baselines3", flush=True)
    return train("results", plan_results(plan, folder, factors))


def _train_sweep(
    plan: Plan, planned: Mapping[str, PlannedRun], records: Path, sweep: Path, num_ranks: int, at_once: int
) -> int:
    """Train and record the missing and outdated ones of runs that have one number of ranks."""
    for name in find_recorded(records) & planned.keys():
        out, record = sweep / name, records / f"{name}.h5"
        # An older or unfinished run is left over from before the experiment went on in another folder.
        if run_state(out) == "finished" and (out / JOB_FILE_NAME).stat().st_mtime > record.stat().st_mtime:
            set_aside_if_replaced(record, out)
    # An outdated record stays until its run has finished again, so it is valid again if the user restores the module.
    recorded = find_recorded(records)
    current = {
        name: run
        for name, run in planned.items()
        if name in recorded and not changed_modules(read_record(records / f"{name}.h5").about.get("modules", "{}"), run)
    }
    read_records(records, plan, current)
    missing = planned.keys() - current.keys()
    if not missing:
        return 0
    for name in missing:
        find_modules(planned[name].job)
    make_writable(records)
    make_writable(sweep)

    def record_runs(names: set[str]) -> str:
        for name in names & recorded:
            if run_state(sweep / name) == "finished":
                set_aside_if_replaced(records / f"{name}.h5", sweep / name)
        return record_finished(plan, sorted(names), sweep, records)

    def record_one(run: sweep_folder.SweptRun) -> None:
        record_runs(missing & {run.name})

    with exclusive_writer(sweep):
        for name in sorted(missing):
            _move_outdated_run(sweep / name, planned[name])
        _lay_out_sweep(planned, missing, sweep)
        code = local_sweep.train_sweep(sweep, num_ranks, at_once, after_each=record_one)
    # An earlier command may have trained some runs, and a record that failed is tried once more.
    if errors := record_runs(missing):
        raise UserError(errors)
    return code


def _move_outdated_run(out: Path, planned: PlannedRun) -> None:
    """Move the files of a run aside if it used another version of a module, unless it still trains."""
    if not has_begun(out) or is_lock_held(out / "lock"):
        return
    if changed := changed_modules(user_modules(open_run(out).attributes.get("modules", ())), planned):
        print(f"the module {changed[0]} has changed; the run that used it is now in {move_old_run(out)}", flush=True)


def _lay_out_sweep(planned: Mapping[str, PlannedRun], missing: set[str], runs: Path) -> None:
    if not sweep_folder.is_sweep(runs):
        local_sweep.lay_out_or_compare_jobs(runs, {name: run.job for name, run in planned.items() if name in missing})
        return
    swept = sweep_folder.read_sweep(runs)
    begun = {run.name: run for run in swept if run.state in ("queued", "running") or has_begun(run.out)}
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
