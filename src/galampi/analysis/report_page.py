"""Content of a report: its figures, and a page that needs no other files.

Every text goes through `_text`, so that no text from a run becomes markup.
"""

import html
import re
from base64 import b64encode
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from string import Template
from typing import Any

import numpy as np

from galampi.analysis.baselines import comparison_table, verdicts
from galampi.analysis.confidence_intervals import interquartile_mean
from galampi.analysis.controller_verdict import describe_verdict, summarize_verdict
from galampi.analysis.figures.drawing import Figure
from galampi.analysis.figures.learning_curves import describe_scores, learning_figures
from galampi.analysis.figures.run_figures import run_figures
from galampi.analysis.mean_returns import task_table
from galampi.analysis.steps_and_times import is_outdated, settings_changed
from galampi.analysis.summary import JobReport, RunReport
from galampi.analysis.text_format import format_number, name_environments, printable
from galampi.job import dump_job
from galampi.results.best_policy_file import count_evaluation_env_steps
from galampi.results.evaluation import EVALUATION_FILE_NAME, Evaluation, Scores
from galampi.runtime.format_numbers import format_return, plural
from galampi.runtime.paths import numbered_names

_PAGE = Template("""<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'; img-src data:">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<link rel="icon" href="data:,">$refresh
<title>$title</title>
<style>
:root { --paper: #ffffff; --raised: #f6f7f8; --line: #dfe2e6; --ink: #1b1e22; --faint: #6d747c; }
@media (prefers-color-scheme: dark) {
  :root { --paper: #14171a; --raised: #1d2125; --line: #343a40; --ink: #e7e9eb; --faint: #9ba3ab; }
  img { filter: invert(0.93) hue-rotate(180deg); } }
body { margin: 0 auto; max-width: 76rem; padding: 2rem 1.25rem 4rem; background: var(--paper); color: var(--ink);
  font: 1rem/1.5 system-ui, sans-serif; overflow-wrap: anywhere; }
h2 { margin: 3rem 0 .25rem; }
h3 { font-size: 1rem; margin: 0 0 .25rem; }
.section { font-size: 1.2rem; margin: 2rem 0 1rem; border-bottom: 1px solid var(--line); }
p { margin: .25rem 0 1rem; max-width: 48rem; }
.faint, figcaption, summary { color: var(--faint); }
.table, pre { overflow-x: auto; overflow-wrap: normal; }
table { border-collapse: collapse; font-size: .9rem; font-variant-numeric: tabular-nums; margin: 1rem 0; }
th, td { text-align: left; padding: .35rem 1.2rem .35rem 0; border-bottom: 1px solid var(--line); }
td:first-child { min-width: 8rem; max-width: 24rem; overflow-wrap: anywhere; }
.figures { display: grid; grid-template-columns: repeat(auto-fill, minmax(min(100%, 30rem), 1fr)); gap: 2rem 2.5rem; }
figure { margin: 0; break-inside: avoid; }
img { display: block; width: 100%; height: auto; }
figcaption { font-size: .85rem; margin-top: .4rem; }
pre { background: var(--raised); padding: .8rem 1rem; font-size: .8rem; }
</style>
</head>
<body>
$body
</body>
</html>
""")
TITLE = "\u2013 galampi report"
"""End of the title of every page."""
_LEGENDS = {
    "reward": " Reward: mean of an env step in the last updates, until ten episodes have ended.",
    "failures": " Failures: of simulators, in all runs; see their table /failures.",
    "step": " Step: effective step, how far the ensemble moved relative to the optimizer steps of its ranks; mean over "
    "runs.",
    "max distance": " Max distance: the largest distance of a rank to the mean of all at any recorded time, in "
    "percent of the parameters' norm; train prints the distance at the end.",
    "kWh / M steps": " Energy: of the sources that could be read; see below.",
}
"""Explanations of the columns that may be empty."""
_SHOWN_TEXTS = re.compile(r"status|hostnames|processor|precision|device|mpi_library|git_commit|\w+_version")
"""Attributes of a run whose texts are on the page. Others, such as the command line, may be private."""
_ACTIONS = {"sample": "stochastic", "greedy": "deterministic"}


def make_figures(jobs: Sequence[JobReport]) -> list[list[Figure]]:
    """Compute the figures of returns, which compare all jobs, and then those of the first run of each job."""
    of_jobs = [
        [figure._replace(name=f"job{number}-{figure.name}") for figure in run_figures(job.runs[0])]
        for number, job in enumerate(jobs, 1)
    ]
    return [_name_apart(figures) for figures in (learning_figures(jobs), *of_jobs)]


def _name_apart(figures: Iterable[Figure]) -> list[Figure]:
    """Number the figures whose files would have the same name, as those of the keys `cost/total` and `cost_total`."""
    named: dict[str, Figure] = {}
    for figure in figures:
        name = next(name for name in numbered_names(figure.name[:200]) if name.lower() not in named)
        named[name.lower()] = figure._replace(name=name)
    return list(named.values())


def make_page(
    jobs: Sequence[JobReport],
    summary: dict[str, Any],
    figures: Sequence[Sequence[Figure]],
    folder: Path,
    notes: Sequence[str],
    refresh_s: float | None,
    *,
    pdf: bool,
) -> str:
    """Write the files of the figures to a folder, and return the page, which reloads itself if asked to."""
    render = partial(_render, folder=folder, pdf=pdf)
    title = ", ".join(dict.fromkeys(job.runs[0].job.name for job in jobs))
    environments = ", ".join(dict.fromkeys(name_environments(job.runs[0].job) for job in jobs))
    first, hide = jobs[0].runs[0].job.environment, jobs[0].runs[0].hide
    frames = f", {first.frame_skip} emulator frames per env step" if first.is_atari else ""
    overview = _job_table(jobs, summary)
    body = [
        _element("h1", title),
        _faint(f"{environments}{frames}"),
        *(_element("p", hide.message(sentence)) for sentence in _verdicts(jobs)),
        _table(overview),
        _faint(
            "Return: mean of the recent training episodes of all ranks, so of the newest policy with its noise; "
            f"{'with tasks the mean over their means; ' * any(job.runs[0].run.task_names for job in jobs)}"
            f"{describe_scores(jobs)}; over several runs the interquartile mean with its 95 % t interval."
            f"{''.join(_LEGENDS.get(name, '') for name in overview[0])}"
        ),
        *(_element("p", hide.message(note)) for note in notes),
    ]
    for heading, table in (("Tasks", _task_table(jobs, summary)), ("Evaluations", _evaluation_table(summary))):
        if table:
            body += [_element("h2", heading), _table(table)]
    for each in (run for job in jobs for run in job.runs):
        for name, evaluation in each.comparisons.items():
            heading = f"Baselines in {each.run.path.name}/{name}"
            body += [_element("h3", heading), _table(comparison_table(evaluation.comparison))]
    body += [_element("h2", "Learning"), render(figures[0], environments)]
    for job, entry, of_job in zip(jobs, summary["jobs"], figures[1:], strict=True):
        lines = "\n".join(map(_text, _settings_and_machines(job.runs[0])))
        body += [
            _element("h2", job.label),
            _faint(_describe_job(job, entry["runs"][0])),
            *(
                _element("h3", section, " class=section") + render(list(group), name_environments(job.runs[0].job))
                for section, group in groupby(of_job, attrgetter("section"))
            ),
            f"<details><summary>Settings and machines</summary><pre>{lines}</pre></details>",
        ]
    footer = f"Made by galampi {summary['galampi']}. Figures as PNG and SVG: figures/. Numbers: summary.json."
    refresh = "" if refresh_s is None else f'\n<meta http-equiv="refresh" content="{refresh_s:g}">'
    return _PAGE.substitute(title=_text(f"{title} {TITLE}"), body="\n".join([*body, _faint(footer)]), refresh=refresh)


def _settings_and_machines(run: RunReport) -> Iterator[str]:
    yield from [*dump_job(run.hide.settings(run.job)).splitlines(), ""]
    for key, value in sorted(run.run.attributes.items()):
        if isinstance(value, int | float) or _SHOWN_TEXTS.fullmatch(key):
            yield f"{key} = {run.hide.message(str(value))}"
    for name, *_, digest in map(str.split, run.run.attributes.get("modules", ())):
        yield f"SHA-256 of module {name} = {digest}"


def _render(figures: Sequence[Figure], subject: str, *, folder: Path, pdf: bool) -> str:
    """Write the files of figures to a folder, and return the figures as part of the page."""
    pictures = []
    for figure in figures:
        files = figure.render(printable(subject), pdf=pdf)
        (folder / f"{figure.name}.pdf").unlink(missing_ok=True)  # That of an earlier report would be out of date.
        for suffix, content in files.items():
            (folder / f"{figure.name}{suffix}").write_bytes(content)
        source = f"data:image/svg+xml;base64,{b64encode(files['.svg']).decode()}"
        picture = f'<img src="{source}" alt="{_text(figure.title)}">'
        title, caption = _element("h3", figure.title), _element("figcaption", figure.caption)
        pictures.append(f'<figure id="{figure.name}">{title}{picture}{caption}</figure>')
    return f'<div class="figures">{"".join(pictures)}</div>'


def _describe_job(job: JobReport, summary: dict[str, Any]) -> str:
    first = job.runs[0]
    num_ranks, simulators = first.run.num_ranks, plural(first.job.environment.num_envs, "simulator")
    sentences = [f"{plural(num_ranks, 'rank')} with {simulators}{' each' * (num_ranks > 1)}; {first.run.status}."]
    if num_left := len(first.run.all_ranks) - num_ranks:
        sentences.append(f"{num_left} more ranks left when the run was resumed; they are included in all sums.")
    for update, text in settings_changed(first.run):
        sentences.append(f"From update {update:,} of rank 0 on: {printable(first.hide.changes(text))}.")
    if len(job.runs) > 1:
        sentences.append(f"The figures show seed {first.job.seed} of {len(job.runs)} runs.")
    if numbers := ", ".join(f"{printable(name)} {value:.4g}" for name, value in summary["last_numbers"].items()):
        sentences.append(f"Values in the environment's info, mean of the recent episodes: {numbers}.")
    energy = summary["energy"]
    sentences.append("Energy: not known." if energy["kwh"] is None else f"Energy: {energy['kwh']:.3g} kWh.")
    if energy["reason"]:
        sentences.append(f"Not read: {energy['reason']}.")
    if isinstance(first.distance, str) and num_ranks > 1:
        sentences.append(f"No distances between ranks: {first.distance}.")
    return " ".join(sentences)


def _job_table(jobs: Sequence[JobReport], summary: dict[str, Any]) -> list[Sequence[str]]:
    """Return the names of the columns, and a row for each job; without the columns that are empty for all jobs."""
    # The sentences above the table may be about another policy than the newest.
    heading = "training return" if any(_verdicts(jobs)) else "return"
    rows = [_job_cells(job.short_label, entry, heading) for job, entry in zip(jobs, summary["jobs"], strict=True)]
    names = [name for name in rows[0] if name not in _LEGENDS or any(row[name] != "-" for row in rows)]
    return [names, *([row[name] for name in names] for row in rows)]


def _task_table(jobs: Sequence[JobReport], summary: dict[str, Any]) -> list[list[str]]:
    """Return the table of the tasks, in training and in the `evaluation.h5` that all runs of a job have; or none."""
    columns = {}
    for job, entry in zip(jobs, summary["jobs"], strict=True):
        owner = f"{job.short_label}, " * (len(jobs) > 1)
        if tasks := entry.get("task_returns"):
            columns[f"{owner}training"] = Scores(np.nan, {name: each["iqm"] for name, each in tasks.items()})
        scores = [each for run in entry["runs"] for each in run.get("evaluations", ()) if "task_returns" in each]
        for actions in _ACTIONS:
            own = [each for each in scores if (each["file"], each["actions"]) == (EVALUATION_FILE_NAME, actions)]
            if len(own) == len(job.runs):
                both = (_over_runs([each.get(key, {}) for each in own]) for key in ("task_returns", "held_out_returns"))
                columns[f"{owner}evaluation, {actions}"] = Scores(np.nan, *both)
    return task_table(columns) if columns else []


def _over_runs(returns: Sequence[dict[str, float]]) -> dict[str, float]:
    return {name: interquartile_mean([own.get(name) for own in returns]).value for name in returns[0]}


def _job_cells(label: str, job: dict[str, Any], return_heading: str) -> dict[str, str]:
    final, runs = job["final_return"], job["runs"]
    final_return = format_number(final["iqm"], ".4g")
    if final["low"] == final["low"]:
        final_return += f" [{final['low']:.4g}, {final['high']:.4g}]"
    distances = [run["distance"]["relative_max"] for run in runs if "relative_max" in run["distance"]]
    steps = [run["effective_step"] for run in runs]
    reward = np.mean([run["last_reward"] for run in runs]) if final_return == "-" else np.nan
    return {
        "job": label,
        "ranks": str(job["num_ranks"]),
        "runs": str(len(runs)),
        "env steps": f"{np.mean([run['env_steps'] for run in runs]):,.0f}",
        "steps/s": f"{job['env_steps_per_s']:,.0f}",
        return_heading: final_return,
        "reward": format_number(float(reward), ".4g"),
        "failures": str(sum(run["num_failures"] for run in runs) or "-"),
        "step": "-" if None in steps or job["num_ranks"] == 1 else f"{np.mean(steps):.3f}",
        "max distance": f"{max(distances):.2%}" if distances else "-",
        "kWh / M steps": format_number(job["kwh_per_million_env_steps"], ".3g"),
    }


def _verdicts(jobs: Sequence[JobReport]) -> Iterator[str]:
    """Yield for each run the verdict on its controller, and a sentence for each evaluated policy and baseline.

    That sentence comes from the newest evaluation; one without --kwargs goes first.
    """
    runs = [run for job in jobs for run in job.runs]
    for run in runs:
        if text := _verdict_on_controller(run):
            yield printable(f"{run.run.path.name}: {text}" if len(runs) > 1 else text)
        sentences: dict[tuple[str, str], str] = {}
        for file, evaluation in sorted(run.comparisons.items(), key=lambda item: "kwargs" not in item[1].attributes):
            env_steps = evaluation.attributes.get("env_steps")
            age = f", after {env_steps:,} env steps" if isinstance(env_steps, int) else ""
            source = printable(f"{run.run.path.name}/{file}{age}")
            policy = _name_policy(run, evaluation)
            for name, text in verdicts(evaluation.comparison).items():
                sentences[policy, name] = f"{text[:-1].replace('he policy', f'he {policy}', 1)} ({source})."
        yield from sentences.values()


def _name_policy(run: RunReport, evaluation: Evaluation) -> str:
    """Return which policy an evaluation has played, as things stand now: the run may have trained on."""
    source = str(evaluation.attributes.get("policy"))
    age = "earlier" if is_outdated(evaluation, run.run) else "best" if source == "best" else "newest"
    return f"{age} policy" + f" of {source}" * source.startswith("rank")


def _verdict_on_controller(run: RunReport) -> str:
    """Return the verdict of training and its cost, or how to get a verdict, unless `evaluate` has given one."""
    controller = run.job.environment.controller
    played = {each.name.partition(" ")[0] for evaluation in run.comparisons.values() for each in evaluation.comparison}
    if not controller or (controller in played and not summarize_verdict(run.run)):
        return ""
    env_steps = count_evaluation_env_steps(run.run)
    cost = [f"The evaluations cost {env_steps:,} env steps, beside those of training."] if env_steps else []
    return " ".join(["Verdict:", *describe_verdict(run.run), *cost])


def _evaluation_table(summary: dict[str, Any]) -> list[list[str]]:
    """Return the table of the evaluation files that can be read; or none."""
    runs = [(job["label"], run) for job in summary["jobs"] for run in job["runs"]]
    rows = []
    for label, run in runs:
        owner = f"{label}, seed {run['seed']}: " if len(runs) > 1 else ""
        rows += [_evaluation_cells(owner, score) for score in run.get("evaluations", ()) if "reason" not in score]
    headings = ["evaluated policy", "after env steps", "date", "actions", "episodes", "mean return", "file"]
    return [headings, *rows] if rows else []


def _evaluation_cells(owner: str, score: dict[str, Any]) -> list[str]:
    mean, deviation = format_return(score["mean"]), score["standard_deviation"]
    return [
        f"{owner}{score['policy']} {score.get('kwargs', '')}".rstrip(),
        f"{score['env_steps']:,}" if isinstance(score["env_steps"], int) else "-",
        str(score["wall_clock"] or "-").partition("T")[0],
        _ACTIONS[score["actions"]],
        str(score["num_episodes"]) + (f", {score['num_failed']} failed" if "num_failed" in score else ""),
        mean if deviation is None else f"{mean} \u00b1 {format_return(deviation)}",
        score["file"],
    ]


def terminal_text(jobs: Sequence[JobReport], summary: dict[str, Any]) -> str:
    """Return the verdicts on baselines, and the tables of jobs and of evaluations, as text for a terminal."""
    tables: list[Sequence[Sequence[str]]]
    tables = [_job_table(jobs, summary), _task_table(jobs, summary), _evaluation_table(summary)]
    return "\n\n".join(filter(None, ["\n".join(_verdicts(jobs)), *map(_text_table, tables)]))


def _text_table(rows: Sequence[Sequence[str]]) -> str:
    rows = [[*map(printable, row)] for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(
        "  ".join([row[0].ljust(widths[0]), *map(str.rjust, row[1:], widths[1:], strict=True)]).rstrip() for row in rows
    )


def _text(value: object) -> str:
    return html.escape(printable(value))


def _element(tag: str, content: str, attributes: str = "") -> str:
    return f"<{tag}{attributes}>{_text(content)}</{tag}>"


def _faint(content: str) -> str:
    return _element("p", content, " class=faint")


def _table(cells: Sequence[Sequence[str]]) -> str:
    """Return a table whose first row has the headings. It scrolls on a narrow page."""
    columns, *rows = cells
    head = "".join(_element("th", column) for column in columns)
    body = "".join(f"<tr>{''.join(_element('td', cell) for cell in row)}</tr>" for row in rows)
    return f'<div class="table"><table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>'
