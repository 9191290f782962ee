"""Record the finished runs of a plan, and read the records again, checked against the plan."""

import dataclasses
import json
from collections.abc import Collection, Iterable, Mapping
from itertools import filterfalse
from pathlib import Path

import numpy as np

from galampi.analysis.experiments.outcome import Arm, ExperimentOutcome
from galampi.analysis.experiments.run_record import (
    RecordedRun,
    RecordHider,
    find_recorded,
    make_writable,
    read_record,
    verify_checksum,
    write_checksums,
    write_run_record,
)
from galampi.analysis.mean_returns import WINDOW_EPISODES
from galampi.analysis.steps_and_times import Floats, duration_s, total_env_steps
from galampi.errors import ResultsError, UserError, explain_os_errors
from galampi.job import first_difference, parse_job, take_stored_settings
from galampi.job.user_modules import find_changed_modules
from galampi.launch.plans.plan import Plan, PlannedRun, plan_results, plan_tuning
from galampi.launch.run_state import run_state
from galampi.launch.sweep_folder import is_sweep
from galampi.policies.stored_policy import find_policy, kept_updates
from galampi.results import open_run
from galampi.results.file_lock import exclusive_writer
from galampi.results.file_names import Entry
from galampi.runtime.machine import processor_and_date
from galampi.runtime.paths import exists, numbered_paths


def record_sweep(plan: Plan, folder: Path) -> None:
    """Record the finished runs of a plan's sweep that have no record, or were trained again."""
    records = folder / "results"
    for name in find_recorded(records):
        set_aside_if_replaced(records / f"{name}.h5", folder / name)
    recorded, planned = find_recorded(records), plan_results(plan, folder, {})
    if any(run_state(folder / name) == "finished" for name in planned.keys() - recorded):
        make_writable(records)
        with exclusive_writer(records):
            if errors := record_finished(plan, planned, folder, records):
                raise UserError(errors)
    elif not recorded:
        raise UserError(f"{folder}: none of its runs has finished; `galampi status {folder}` lists them")


def record_finished(plan: Plan, names: Iterable[str], sweep: Path, records: Path) -> str:
    """Record the finished runs that have no record. Return the errors, so that one run does not stop the others."""
    errors, recorded = [], find_recorded(records)
    for name in names:
        out, path = sweep / name, records / f"{name}.h5"
        try:
            if name not in recorded and run_state(out) == "finished":
                fresh = play_fresh_episodes(out, plan.fresh_episodes) if plan.fresh_episodes else ({}, {})
                write_run_record(out, path, processor_and_date(), plan.window, *fresh)
                write_checksums(records)
                print(f"recorded {path}", flush=True)
        except (OSError, UserError) as error:
            errors.append(f"{path}: cannot be written: {error}")
    return "; ".join(errors)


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
            record.rename(next(filterfalse(exists, numbered_paths(record.parent / "replaced" / record.name))))
            write_checksums(record.parent)
        print(f"{out} was trained again; its earlier record is now in {record.parent / 'replaced'}", flush=True)


def read_outcome(plan: Plan, folder: Path) -> ExperimentOutcome:
    """Read the recorded runs of an experiment."""
    cases = {arm: plan.case_of(arm) for arm in plan.arms}
    arms = {arm for arm in cases for seed in cases[arm].seeds if exists(folder / f"results/{arm}_seed-{seed}.h5")}
    if not arms:
        raise UserError(f"{folder}: has no recorded runs; --runs DIR trains them")
    # The tuning of an arm without runs may be incomplete.
    factors = choose_factors(plan, folder, arms)
    planned = plan_results(plan, folder, factors)
    runs: dict[str, dict[int, RecordedRun]] = {arm: {} for arm in plan.arms}
    records = read_records(folder / "results", plan, planned)
    is_alike = all("num_recent" in record.about for record in records.values())
    for name, record in records.items():
        if not is_alike:  # Records of earlier releases give only the last 100 episodes, so all are compared by these.
            record.about.pop("num_recent", None)
        runs[planned[name].arm][planned[name].job.seed] = record
    groups = {
        common: [
            Arm(value, factors.get(arm), runs[arm], cases[arm].published, cases[arm].random_return)
            for value, arm in group.items()
        ]
        for common, group in plan.groups.items()
    }
    return ExperimentOutcome(plan, groups, [run.num_ranks for run in planned.values()])


def read_records(folder: Path, plan: Plan, planned: Mapping[str, PlannedRun]) -> dict[str, RecordedRun]:
    """Read the records of planned runs, by name; runs without a record are left out."""
    records: dict[str, RecordedRun] = {}
    hide = RecordHider().settings
    for name, run in planned.items():
        path = folder / f"{name}.h5"
        if not exists(path):
            continue
        verify_checksum(path)
        records[name] = read_record(path)
        about = records[name].about
        recorded_job = parse_job(str(about["job_toml"]), str(path))
        # Training chooses the settings of learner, network and method that the plan does not give; defaults may change.
        of_method = [f"gossip.{key}" for key in recorded_job.gossip.own_settings]
        chosen = ("learner.", "network.", "environment.max_failures", "gossip.rounds", *of_method)
        planned_job = take_stored_settings(run.job, recorded_job, chosen)
        differences = (
            ("num_ranks", about["num_ranks"], run.num_ranks if run.sb3 is None else 1),
            ("window", about.get("window", WINDOW_EPISODES), plan.window),
            ("fresh_episodes", len(records[name].fresh_at) > 0, plan.fresh_episodes > 0 and run.sb3 is None),
            ("sb3", hide(json.loads(about.get("sb3", "{}")), "kwargs"), hide(run.sb3 or {}, "kwargs")),
            # Early records lack settings, whose defaults may have changed since.
            first_difference(hide(take_stored_settings(recorded_job, planned_job)), hide(planned_job)),
        )
        for key, recorded, expected in filter(None, differences):
            if recorded != expected:
                raise UserError(f"{path}: does not fit the plan: {key} is {recorded!r}; the plan has {expected!r}")
        if changed := changed_modules(about.get("modules", "{}"), run):
            again = f"train the runs that use it again by `galampi experiment {folder.parent} --runs DIR`"
            if is_sweep(folder.parent):
                again = f"move this record and {folder.parent / name} away, and let `sweep` or `submit` train that run"
            raise UserError(
                f"{path}: was trained with another version of the module {changed[0]}; restore that, or {again}"
            )
    return records


def changed_modules(digests: str, run: PlannedRun) -> list[str]:
    """Return the modules that have changed since a run used them; `digests` is the result of `user_modules`."""
    return find_changed_modules(json.loads(digests), run.job.modules_folder)


def choose_factors(plan: Plan, folder: Path, arms: Collection[str]) -> dict[str, float]:
    """Return for each arm the factor whose recorded runs have the largest mean area under the learning curve."""
    planned = {name: run for name, run in plan_tuning(plan, folder).items() if run.arm in arms}
    records = read_records(folder / "tuning", plan, planned)
    if missing := [name for name in planned if name not in records]:
        path = folder / "tuning" / f"{missing[0]}.h5"
        raise UserError(f"{path}: this run of the tuning is not recorded; --runs DIR trains it")
    areas: dict[str, dict[float, list[float]]] = {}
    for name, run in planned.items():
        areas.setdefault(run.arm, {}).setdefault(run.factor, []).append(records[name].area)
    factors: dict[str, float] = {}
    for arm, by_factor in areas.items():
        means = {factor: np.mean(each) for factor, each in by_factor.items() if np.isfinite(each).all()}
        if not means:
            raise UserError(f"{folder}: the tuning of {arm} has no run with ten episodes, so no factor can be chosen")
        factors[arm] = max(means, key=lambda factor: float(means[factor]))
    return factors


def play_fresh_episodes(out: Path, num_episodes: int) -> tuple[dict[str, Floats], dict[str, Mapping[str, float]]]:
    """Play P policies with stochastic actions: random play, the kept checkpoints of rank 0, and the mean of all ranks.

    Where tasks have policies of their own, these play. The episodes of the last policy are replayed, as by `verify`.

    Returns:
        `fresh_at`, [P] env steps of all ranks, and `fresh_returns`, [P, episodes of all tasks]; and the last
        policy's return in each task, as `write_run_record` takes them.
    """
    # These import torch, which reading records does not need.
    from galampi.policies.evaluation import evaluate
    from galampi.policies.verify import verify

    run, path = open_run(out), out / Entry.FRESH_EPISODES
    # Ranks that have learnt the same task alone have no mean, so rank 0 stands for them.
    has_mean = run.task_names or parse_job(run.job_toml, str(out)).gossip.traits.one_policy
    last = find_policy(out, rank=None if has_mean else 0, update="newest")
    ranks = run.ranks if last.of_tasks else run.ranks[:1]
    kept = [update for update in kept_updates(out) if all(update < rank.updates["update"][-1] for rank in ranks)]
    earlier = (find_policy(out, rank=None if last.of_tasks else 0, update=update) for update in kept)
    # With parameters of 0, all discrete actions are equally probable, and continuous ones standard normal.
    random = dataclasses.replace(last, z=np.zeros_like(last.z), of_tasks={}, has_common_policy=True)
    returns = []
    for number, policy in enumerate([random, *earlier, last]):
        played = evaluate(policy, path, num_episodes=num_episodes, ways=["sample"], seed=1000 * last.job.seed + number)
        if error := next((episode.error for episode in played.episodes["sample"] if episode.error), ""):
            raise UserError(error)
        returns.append(played.returns("sample"))
    if mismatches := [line for way in verify(path, lambda line: None) for line in way.mismatches]:
        raise ResultsError(f"{path}: its replay differs: {mismatches[0]}")
    rows, scores = run.ranks[0].updates.read("update", "time_s"), played.scores("sample")
    at = total_env_steps(run, np.append(np.interp(kept, rows["update"], rows["time_s"]), np.inf))
    by_task = {"fresh_task_returns": scores.task_returns, "held_out_returns": scores.held_out_returns}
    return {"fresh_at": np.append(0.0, at), "fresh_returns": np.array(returns)}, by_task
