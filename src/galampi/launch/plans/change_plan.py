"""Applies the options of `submit` and `sweep` to a plan: other settings, values of axes, and numbers of seeds."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from galampi.errors import UserError
from galampi.job import setting_fields, setting_to_toml
from galampi.job.parsing import flatten_overrides
from galampi.launch.plans.plan import Plan, parse_plan, read_plan, split_names
from galampi.launch.sweep_combinations import parse_axes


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
