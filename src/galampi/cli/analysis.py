"""Commands that show runs: `report`, `watch` and `mirror`."""

import argparse
from functools import partial
from pathlib import Path

from galampi import exit_codes
from galampi.cli.options import Parser, find_runs, non_empty, positive
from galampi.errors import UserError


def add_report(parser: Parser) -> None:
    """Write figures, a web page and a summary of runs: galampi report runs/pong-1 runs/pong-2 --out pong."""
    _add_folders(parser, "folder of a run or of a sweep; runs that differ only in their seed are grouped")
    parser.add_argument("--out", type=Path, help="folder of the report [RUN/report, or ./report for several runs]")
    parser.add_argument("--mixed", action="store_true", help="compare runs of different environments or units")
    parser.add_argument("--pdf", action="store_true", help="write each figure as PDF too, beside PNG and SVG")
    follow_help = "write the report every 30 s until the runs are finished; the page reloads"
    parser.add_argument("--follow", action="store_true", help=follow_help)
    parser.set_defaults(run=_report)


def _report(arguments: argparse.Namespace) -> int:
    from galampi.analysis.figures import import_matplotlib

    import_matplotlib("report")
    from galampi.analysis.report import follow, report

    runs, to_come = find_runs(arguments.folders, "; they are not in the report")
    if arguments.follow:
        print(follow(runs, arguments.out, mixed=arguments.mixed, pdf=arguments.pdf, to_come=to_come))
    else:
        print(report(runs, arguments.out, mixed=arguments.mixed, pdf=arguments.pdf))
    return exit_codes.OK


def add_watch(parser: Parser) -> None:
    """Watch a running job: galampi watch runs/pong."""
    _add_folders(parser, "folder of a run or of a sweep, also on a file system shared with the machine that trains")
    parser.set_defaults(run=_watch)


def _watch(arguments: argparse.Namespace) -> int:
    from galampi.analysis.watch.terminal import watch
    from galampi.launch.plans.runs_folder import expand_experiments
    from galampi.launch.sweep_folder import run_folders

    runs: dict[Path, Path] = {}
    for folder in expand_experiments(arguments.folders):
        for run in run_folders(folder):
            runs.setdefault(run.resolve(), run)  # A link to a run is the same run.
    watch(list(runs.values()) or arguments.folders)
    return exit_codes.OK


def add_mirror(parser: Parser) -> None:
    """Copy curves of running jobs to TensorBoard, Weights & Biases or MLflow: galampi mirror runs/pong --wandb pong."""
    _add_folders(parser, "folder of a run or of a sweep, whose runs are followed as they begin")
    parser.add_argument("--tensorboard", type=Path, metavar="DIR", help="log folder of TensorBoard")
    wandb_help = "project of Weights & Biases, or ENTITY/PROJECT; a group for each run, WANDB_MODE=offline writes files"
    parser.add_argument("--wandb", type=non_empty, metavar="PROJECT", help=wandb_help)
    mlflow_help = "tracking server of MLflow; experiment MLFLOW_EXPERIMENT_NAME [galampi]"
    parser.add_argument("--mlflow", type=non_empty, metavar="URI", help=mlflow_help)
    parser.add_argument("--ranks", type=positive, metavar="N", help="only the first N ranks of each run [all]")
    parser.set_defaults(run=_mirror)


def _mirror(arguments: argparse.Namespace) -> int:
    from galampi.analysis.mirror.command import mirror
    from galampi.analysis.mirror.destination import OpenDestination
    from galampi.analysis.mirror.mlflow import MlflowDestination
    from galampi.analysis.mirror.tensorboard import TensorBoardDestination
    from galampi.analysis.mirror.wandb import WandbProject

    places: list[OpenDestination] = []
    if arguments.tensorboard is not None:
        places.append(partial(TensorBoardDestination, folder=arguments.tensorboard))
    if arguments.wandb is not None:
        places.append(WandbProject(arguments.wandb))
    if arguments.mlflow is not None:
        places.append(partial(MlflowDestination, uri=arguments.mlflow))
    if not places:
        raise UserError(
            "mirror needs a destination: --tensorboard DIR, --wandb PROJECT or --mlflow URI, one or several"
        )
    runs, to_come = find_runs(arguments.folders, "; they are mirrored once they begin")
    mirror(runs, places, arguments.ranks, to_come=to_come)
    return exit_codes.OK


def _add_folders(parser: Parser, description: str) -> None:
    parser.add_argument("folders", nargs="+", type=Path, metavar="RUN|SWEEP", help=description)
