"""A plan as one sweep, which `submit` or `sweep` trains and `experiment` records.

The folder of the sweep gets a copy of the plan, and so is an experiment too. Options may change that copy.
"""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import tomli_w

from galampi.errors import UserError
from galampi.job import Job, find_modules, setting_fields, setting_to_toml
from galampi.job.parsing import flatten_overrides
from galampi.launch import slurm
from galampi.launch.local_sweep import lay_out_or_compare_jobs
from galampi.launch.plans.plan import Plan, parse_plan, plan_results, read_plan, split_names
from galampi.launch.submit import submit_new_sweep
from galampi.launch.sweep_combinations import parse_axes
from galampi.launch.sweep_folder import PLAN, Options, last_options
from galampi.runtime.format_numbers import plural


def change_plan(folder: Path, overrides: Mapping[str, str], sweeps: Sequence[str], num_seeds: int | None) -> Plan:
    """Return the plan of an experiment as some options change it. Its paths are absolute, so it can lie anywhere.

    Args:
        folder: Folder of the experiment.
        overrides: Settings of all runs.
        sweeps: `key=a,b,c` texts, which replace the values of an axis, or make a setting an axis.
        num_seeds: Number of seeds: the plan's first ones, and then the numbers after its largest.
    """
    plan = read_plan(folder)
    table, axes = plan.model_dump(exclude_unset=True), parse_axes(sweeps, None, 0)
    parse_axes(sweeps, num_seeds, 0)  # Checks the number of seeds.
    seeds = [_parse("seed", text) for text in axes.pop("seed", ())]
    for key in [*overrides, *(key for key in axes if key not in plan.axes)]:
        _check_common_setting(plan, key)
    table["settings"] = plan.settings | dict(flatten_overrides(overrides))
    for key, texts in axes.items():
        _replace_axis(table, key, texts)
    for part in (table, *table.get("cases", {}).values()):
        if own := part.get("seeds"):
            part["seeds"] = seeds or [*own, *(max(own) + 1 + k for k in range(num_seeds or 0))][: num_seeds or None]
        if "job" in part:
            part["job"] = _locate(part["job"], folder)
    if "job" in table["axes"]:
        table["axes"]["job"] = [_locate(job, folder) for job in table["axes"]["job"]]
    return parse_plan(Plan, table, "command line")


def _check_common_setting(plan: Plan, key: str) -> None:
    if key in plan.axes or key == "seed":
        raise UserError(f"--{key} is not allowed: the plan varies it; choose its values with --sweep {key}=A,B")
    if case := next((name for name, case in plan.cases.items() if key in case.settings), None):
        raise UserError(f"{key} cannot be changed by an option: the plan sets it for the case {case!r}")
    if not _is_setting(key):
        raise UserError(f"--sweep {key}: must be a setting, or an axis of the plan: {', '.join(plan.axes)}")


def _replace_axis(table: dict[str, Any], key: str, texts: Sequence[str]) -> None:
    """Give an axis new values, and drop the parts of the plan that name its other values."""
    known = {setting_to_toml(key, value): value for value in table["axes"].get(key, ())}
    if not _is_setting(key) and (unknown := [text for text in texts if text not in known]):
        raise UserError(f"--sweep {key}: {unknown[0]!r} is not in the plan; must be among {', '.join(known)}")
    table["axes"][key] = [known[text] if text in known else _parse(key, text) for text in texts]
    remaining = {setting_to_toml(axis, value) for axis, values in table["axes"].items() for value in values}
    if "cases" in table:
        table["cases"] = {name: case for name, case in table["cases"].items() if set(split_names(name)) <= remaining}
    if "left_out" in table:
        table["left_out"] = [arm for arm in table["left_out"] if key not in arm or arm[key] in table["axes"][key]]
    if key == table["compared"] and table["baseline"] not in texts:
        table["baseline"] = setting_to_toml(key, table["axes"][key][0])


def _is_setting(key: str) -> bool:
    """Return whether a key is meant as a setting. The job checks it, because a user's learner has its own."""
    return "." in key or key in dict(setting_fields())


def _parse(key: str, text: str) -> Any:
    return dict(flatten_overrides({key: text}))[key]


def _locate(job: str, folder: Path) -> str:
    """Return the absolute path of a job file beside the plan; the name of a shipped job stays."""
    return str((folder / job).resolve()) if (folder / job).is_file() else job


def submit_plan(plan: Plan, folder: Path, out: Path | None, options: Options, *, dry_run: bool) -> int:
    """Print the cost of the plan from `folder`, submit its runs as the sweep `out`, and return the exit code.

    The plan's ranks are spread over the nodes, unless the options give the number of ranks.
    """
    options = _spread(_num_ranks(plan, folder), options)
    num_ranks = slurm.count_ranks(slurm.batch_file("sweep.sbatch"), options.resources)
    jobs, text = _prepare(plan, folder, num_ranks)
    return submit_new_sweep(jobs, folder.name, out, options, dry_run=dry_run, plan=text)


def spread_planned_ranks(sweep: Path, given: Options) -> Options:
    """Return the options of a further submission of a plan's sweep; raise UserError if they change its ranks."""
    earlier = last_options(sweep)
    kept = {name: value for name, value in earlier.resources.items() if name != "ntasks_per_node"}
    options = _spread(planned_ranks(sweep), given.complete(replace(earlier, resources=kept)))
    planned_ranks(sweep, slurm.count_ranks(slurm.batch_file("sweep.sbatch"), options.resources))
    return options


def planned_ranks(sweep: Path, requested: int | None = None) -> int:
    """Return the number of ranks in the plan of a sweep; raise UserError if another is requested."""
    planned = _num_ranks(read_plan(sweep), sweep)
    if requested not in (None, planned):
        raise UserError(
            f"{sweep}: these options give each run {plural(requested, 'rank')}; must be {planned}, as in its plan; "
            "for another number, begin a new sweep"
        )
    return planned


def _spread(num_ranks: int, options: Options) -> Options:
    """Add the number of ranks on each node to the options, unless they give it."""
    num_nodes = slurm.count_ranks(slurm.batch_file("sweep.sbatch"), {**options.resources, "ntasks_per_node": 1})
    return replace(options, resources={"ntasks_per_node": -(-num_ranks // num_nodes), **options.resources})


def lay_out_plan(plan: Plan, folder: Path, out: Path, num_ranks: int | None) -> None:
    """Print the cost of the plan from `folder`, and lay out its sweep `out` unless it exists."""
    lay_out_or_compare_jobs(out, *_prepare(plan, folder, num_ranks or _num_ranks(plan, folder)))


def _num_ranks(plan: Plan, folder: Path) -> int:
    """Return the number of ranks of all runs; raise UserError if the plan is more than one sweep."""
    cases = list(map(plan.case_of, plan.arms))
    obstacles = {
        "a tuning": plan.tuning is not None,
        "runs of Stable-Baselines3": any(case.sb3 is not None for case in cases),
        "several numbers of ranks": len({case.num_ranks for case in cases}) > 1,
    }
    if obstacle := next(filter(obstacles.get, obstacles), None):
        raise UserError(
            f"{folder}: has {obstacle}, so it is not one sweep; `galampi experiment {folder} --runs DIR` trains it"
        )
    return cases[0].num_ranks


def _prepare(plan: Plan, folder: Path, num_ranks: int) -> tuple[dict[str, Job], str]:
    """Return the jobs of a plan by the names of their runs, and its text for some ranks; print its cost."""
    if num_ranks != _num_ranks(plan, folder):
        if "num_ranks" in plan.axes or any("num_ranks" in case.model_fields_set for case in plan.cases.values()):
            raise UserError(f"{folder}: its axes or cases set num_ranks, so its runs cannot have {num_ranks} ranks")
        plan = plan.model_copy(update={"num_ranks": num_ranks})
    jobs = {name: run.job for name, run in plan_results(plan, folder, {}, f"{folder / PLAN} or options").items()}
    for job in jobs.values():
        find_modules(job)
    env_steps = sum(job.total_env_steps for job in jobs.values())
    cost = f"{plural(len(jobs), 'run')} of {plural(num_ranks, 'rank')}, {env_steps:,} env steps in all"
    if speed := plan.env_steps_per_core_s:
        hours = env_steps / speed / 3600
        cost += f": about {hours:,.{int(hours < 10)}f} core hours, if each core makes {speed:,.0f} env steps a second"
    print(cost, file=sys.stderr)  # stdout holds the commands of `submit`.
    return jobs, tomli_w.dumps(plan.model_dump(exclude_unset=True))
