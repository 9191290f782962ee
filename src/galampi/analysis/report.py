"""`report`: figures, a page and a summary of one or several runs.

Groups runs into jobs and writes the files. `report_page` owns the content of the page.
"""

import json
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any

import numpy as np

from galampi.analysis.curves import sent_bytes
from galampi.analysis.diagnosis import diagnose, read_forecasts
from galampi.analysis.figures.drawing import FORMATS
from galampi.analysis.polling import poll_runs, terminated_as_interrupted
from galampi.analysis.report_page import TITLE, make_figures, make_page, terminal_text
from galampi.analysis.seed_groups import algorithm_of, describe_job_differences, describe_unfinished, drop_copies
from galampi.analysis.summary import SUMMARY_VERSION, JobReport, RunReport, has_rows
from galampi.analysis.text_format import printable
from galampi.errors import UserError, explain_os_errors
from galampi.job import are_equal
from galampi.job.hide_private import MARK, Hider
from galampi.results.atomic_files import replace_text
from galampi.results.file_lock import exclusive_writer
from galampi.results.file_names import Entry
from galampi.results.reader import Run, open_run
from galampi.results.run_folder import has_begun
from galampi.runtime.format_numbers import plural

FOLLOW_PERIOD_S = 30.0
"""Time between two reports of runs that are followed."""
_DEFAULT_OUT = Path(Entry.REPORT)


def follow(
    paths: Sequence[Path], out: Path | None, *, mixed: bool = False, pdf: bool = False, to_come: Sequence[Path] = ()
) -> str:
    """Write the report every 30 s until all runs are finished or the user interrupts; the page reloads itself.

    Prints a line after each report. There is no page before the first update. Raises as `poll_runs`.

    Args:
        paths: Folders of the runs.
        out: See `report`.
        mixed: See `report`.
        pdf: See `report`; only the report of the finished runs has them.
        to_come: Folders of runs that are included once they begin.

    Returns:
        Text to print at the end.
    """
    for path in paths:
        open_run(path)  # A missing run is an error at the start, and may be a resume later.
    if out is None and len(paths) + len(to_come) > 1:
        out = _DEFAULT_OUT  # The report must not move when a second run begins.
    text = "interrupted; the page remains as last written"

    def write(_: Path) -> str:
        nonlocal text
        begun = [*paths, *filter(has_begun, to_come)]
        # Open the runs first, so that the report includes the last rows of a run that is seen as finished.
        runs = [open_run(path) for path in begun]
        if len(runs) == len(paths) + len(to_come) and all(run.status == "finished" for run in runs):
            text = report(begun, out, mixed=mixed, pdf=pdf)
            return "finished"
        line = "no update yet"
        if any(map(has_rows, runs)):
            line = f"wrote {report(begun, out, mixed=mixed, refresh_s=FOLLOW_PERIOD_S).splitlines()[-1]}"
        print(f"{time.strftime('%F %T')}  {line}", flush=True)
        return "running"

    # All runs share one page, so they are polled as one.
    with suppress(KeyboardInterrupt), terminated_as_interrupted():
        for _ in poll_runs(paths[:1], write, FOLLOW_PERIOD_S):
            pass
    return text


@np.errstate(all="ignore")  # The files of a run that has diverged hold NaN and infinities.
def report(
    paths: Sequence[Path],
    out: Path | None = None,
    *,
    mixed: bool = False,
    pdf: bool = False,
    refresh_s: float | None = None,
) -> str:
    """Write the report of one or several runs.

    Args:
        paths: Folders of the runs.
        out: Folder to write to; None for `report` in the folder of a single run, or in the current folder.
        mixed: Compare runs of different environments or units.
        pdf: Also write each figure as PDF, which doubles the time.
        refresh_s: Seconds after which the page reloads itself; None for never.

    Returns:
        Text to print.

    Raises:
        UserError: A run cannot be read, the runs cannot be compared, or `out` cannot be written.
    """
    found, notes = drop_copies([open_run(path) for path in paths])
    notes += [line for run in found if (line := _describe_missing_ranks(run))]
    begun = [run for run in found if has_rows(run)]
    if begun:
        notes += [f"{run.path}: holds no update yet; not in the report" for run in found if run not in begun]
    hide = Hider(run.path for run in found)
    runs = [RunReport(run.path, hide) for run in begun or found]
    if not mixed:
        _check_comparable(runs)
    jobs = _group_jobs(runs)
    notes += [score["reason"] for run in runs for score in run.evaluations if "reason" in score]
    if count := sum(run.num_ranks > 1 and not len(sent_bytes(run, np.zeros(1))) for run in begun):
        notes.append(f"no curve against bytes for {plural(count, 'run')}: earlier releases recorded none")
    notes += _describe_diagnoses(jobs)
    notes += [f"{run.path}: {forecasts.describe()}" for run in begun if (forecasts := read_forecasts(run))]
    for job in jobs:
        members = [run.run for run in job.runs]
        notes += [
            *describe_job_differences(members),
            *(f"{job.short_label}: {line}" for line in describe_unfinished(members)),
        ]
    environment = hide.settings(jobs[0].runs[0].job).environment.model_dump(mode="json")
    summary = {
        "summary_version": SUMMARY_VERSION,
        "galampi": version("galampi"),
        "environment": _replace_non_finite(environment, lambda name: str(float(name))),
        "jobs": [job.summary() for job in jobs],
    }
    out = out or (runs[0].run.path / _DEFAULT_OUT if len(runs) == 1 else _DEFAULT_OUT)
    previous_figures = _find_previous_figures(out)
    with explain_os_errors(out):
        (out / "figures").mkdir(parents=True, exist_ok=True)
        with exclusive_writer(out):
            figures = make_figures(jobs)
            for name in previous_figures - {figure.name for section in figures for figure in section}:
                for suffix in FORMATS:
                    (out / "figures" / f"{name}{suffix}").unlink(missing_ok=True)
            page = make_page(jobs, summary, figures, out / "figures", notes, refresh_s, pdf=pdf)
            # A browser may be reading the page: each file is replaced in one step.
            replace_text(out / "index.html", page)
            numbers = _replace_non_finite(summary, lambda name: None)
            replace_text(out / "summary.json", json.dumps(numbers, indent=2) + "\n")
    return "\n".join([terminal_text(jobs, summary), "", *notes, str(out / "index.html")])


def _describe_diagnoses(jobs: Sequence[JobReport]) -> Iterator[str]:
    """Yield one line for each diagnosis: the runs, and the figures of the first."""
    by_reason: dict[str, tuple[str, dict[str, list[int]]]] = {}
    for job in jobs:
        for run in job.runs:
            if reason := diagnose(run.run, run.job):
                _, seeds = by_reason.setdefault(re.sub(r"[-\d][\d.,e+-]*", "", reason), (reason, {}))
                seeds.setdefault(job.short_label, []).append(run.job.seed)
    for reason, seeds in by_reason.values():
        runs = (f"{label} (seed{'s' * (len(own) > 1)} {', '.join(map(str, own))})" for label, own in seeds.items())
        yield f"{'; '.join(runs)}: {reason}"


def _find_previous_figures(out: Path) -> set[str]:
    """Return the names of the figures of an earlier report in a folder; refuse other files of the same names."""
    texts = []
    for name, mark in (("index.html", f"{TITLE}</title>"), ("summary.json", '"summary_version"')):
        path = out / name
        texts.append(path.read_text(encoding="utf-8", errors="replace") if path.is_file() else "")
        if texts[-1] and mark not in texts[-1]:
            raise UserError(f"{path}: exists and is not part of a report; choose another --out")
    return set(re.findall(r'<figure id="([\w-]+)"', texts[0]))


def _describe_missing_ranks(run: Run) -> str:
    """Describe files of ranks that are lost; '' if there are none, or the ranks may not have begun."""
    missing = run.missing_ranks
    if not missing or run.status in ("running", "unknown"):
        return ""
    ranks = f"rank {missing[0]}" if len(missing) == 1 else f"{len(missing)} of {run.num_ranks} ranks"
    return f"{run.path}: the file of {ranks} is missing; steps, speed and returns are of the other ranks"


_HOW_SIMULATORS_RUN = "num_envs", "vectorization", "num_workers", "own_process", "scratch_folder", "max_failures"
_PARTS_OF_POLICY = "controller", "controller_kwargs", "controller_authority", "observe_task", "task_placement"


def _check_comparable(runs: Sequence[RunReport]) -> None:
    """Raise UserError if returns or env steps of the runs have different meanings."""
    first = runs[0]
    for other in runs[1:]:
        for key, value in first.job.environment:
            if key not in _HOW_SIMULATORS_RUN + _PARTS_OF_POLICY and not are_equal(
                other_value := getattr(other.job.environment, key), value
            ):
                raise UserError(
                    f"environment.{key} is {printable(value)} in {first.path} and {printable(other_value)} in "
                    f"{other.path}: their returns or env steps cannot be compared; add --mixed to do it nevertheless"
                )


def _group_jobs(runs: Sequence[RunReport]) -> list[JobReport]:
    """Group runs that differ in the seed alone, and label each group by its differences to the others."""
    groups: dict[str, list[RunReport]] = {}
    for run in runs:
        groups.setdefault(json.dumps(algorithm_of(run.run, run.job), sort_keys=True), []).append(run)
    of_groups = [json.loads(group) for group in groups]
    # The traits of a user's method follow from its name.
    keys = dict.fromkeys(key for settings in of_groups for key in settings if not key.startswith("gossip.traits."))
    differing = [key for key in keys if len({str(settings.get(key)) for settings in of_groups}) > 1]
    names = Counter(group[0].job.name for group in groups.values())
    jobs = []
    for settings, group in zip(of_groups, groups.values(), strict=True):
        label = short = group[0].job.name
        if names[label] > 1:
            hide, own = group[0].hide, [key for key in differing if settings.get(key) not in (None, "")]
            gossip = group[0].job.gossip  # A user's method may mix with its neighbours.
            own = [key for key in own if key != "gossip.topology" or gossip.traits.gossips or gossip.is_own]
            shown = hide.settings(settings | {"changes": hide.changes(settings["changes"])})
            words = [_describe_setting(hide.name(key), shown[hide.name(key)]) for key in own]
            words += [f"run {group[0].path.name}"] * (MARK in str(words))
            label = ": ".join(filter(None, (label, ", ".join(words))))
            short = (len(names) == 1 and ", ".join(words)) or label
        jobs.append(JobReport(printable(label), printable(short), sorted(group, key=lambda run: run.job.seed)))
    return jobs


def _describe_setting(key: str, value: object) -> str:
    if key == "ranks" and isinstance(value, int):
        return plural(value, "rank")
    forms = {
        "environment.num_envs": "{} simulators per rank",
        "total_env_steps": "{:,} steps",
        "changes": "later {}",
    }
    if key in forms or (isinstance(value, str) and MARK not in value):
        return forms.get(key, "{}").format(value)
    name = key.rpartition(".")[2]
    # Arguments of the user's environment keep their names.
    return f"{name if '.kwargs.' in key else name.replace('_', ' ')} {value}"


def _replace_non_finite(summary: dict[str, Any], replace: Callable[[str], str | None]) -> Any:
    """Replace `NaN`, `Infinity` and `-Infinity`, which Python writes as JSON and the standard lacks."""
    return json.loads(json.dumps(summary), parse_constant=replace)
