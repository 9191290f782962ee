"""The command `experiment`."""

import argparse
import sys
from pathlib import Path

from galampi import exit_codes
from galampi.cli.settings import Parser, positive
from galampi.errors import UserError
from galampi.runtime.format_return import plural


def add_experiment(parser: Parser) -> None:
    """Train the missing runs of an experiment and print its results: galampi experiment experiments/ball."""
    parser.epilog = "with --runs, the exit codes are the same as for sweep"
    add = parser.add_argument
    add("folders", type=Path, nargs="+", metavar="EXPERIMENT", help="folder with a plan.toml, or the sweep of one")
    runs_help = "first train the missing runs of the plan in this folder, and record their results"
    add("--runs", type=Path, metavar="DIR", help=runs_help)
    add("--picture", type=Path, metavar="FILE", help="also draw the results in a .png, .pdf or .svg file")
    add("--at-once", type=positive, metavar="N", help="maximum number of runs at the same time [1]")
    parser.set_defaults(run=_experiment)


def _experiment(arguments: argparse.Namespace) -> int:
    from galampi.analysis.figures import import_matplotlib

    import_matplotlib("experiment")
    from galampi.analysis.experiments.picture import save_picture
    from galampi.analysis.experiments.tables import format_outcome
    from galampi.analysis.figures.drawing import check_picture_path
    from galampi.launch.plans.plan import read_plan
    from galampi.launch.plans.plan_records import read_outcome, record_sweep
    from galampi.launch.plans.train_plan import train_plan
    from galampi.launch.sweep_folder import is_sweep

    folders: list[Path] = arguments.folders
    runs: Path | None = arguments.runs
    if runs is None and arguments.at_once is not None:
        raise UserError("--at-once needs --runs DIR")
    if runs is not None and len(folders) > 1:
        raise UserError("--runs takes one EXPERIMENT")
    if runs is not None and is_sweep(folders[0]):
        raise UserError(f"--runs is not allowed: {folders[0]} is a sweep; `submit` or `sweep` trains its missing runs")
    if arguments.picture is not None:
        check_picture_path(arguments.picture)
    outcomes = []
    for number, folder in enumerate(folders):
        plan = read_plan(folder)
        if is_sweep(folder):
            record_sweep(plan, folder)
        if runs is not None and (code := train_plan(plan, folder, runs, arguments.at_once or 1)):
            return code
        outcomes.append(read_outcome(plan, folder))
        print("\n" * bool(number) + format_outcome(outcomes[-1]))
    if arguments.picture is not None:
        save_picture(outcomes, arguments.picture)
        if count := sum(run.about["num_ranks"] > 1 and not len(run.sent_bytes) for x in outcomes for run in x.runs):
            print(f"no curve against bytes for {plural(count, 'run')}: earlier releases recorded none", file=sys.stderr)
    return exit_codes.OK
