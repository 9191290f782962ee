"""The commands `experiment` and `bench`."""

import argparse
from pathlib import Path

from galampi import exit_codes
from galampi.cli.settings import Parser, positive
from galampi.errors import UserError


def add_experiment(parser: Parser) -> None:
    """Train the missing runs of an experiment and print its results: galampi experiment experiments/robust."""
    parser.epilog = "with --runs, the exit codes are the same as for sweep"
    add = parser.add_argument
    add("folders", type=Path, nargs="+", metavar="EXPERIMENT", help="folder with a plan.toml, or the sweep of one")
    runs_help = "first train the missing runs of the plan in this folder, and record their results"
    add("--runs", type=Path, metavar="DIR", help=runs_help)
    add("--picture", type=Path, metavar="FILE", help="also draw the results as a PNG picture")
    add("--at-once", type=positive, metavar="N", help="maximum number of runs at the same time [1]")
    sb3_help = "Python interpreter that has Stable-Baselines3, for runs that are trained with it"
    add("--sb3", type=Path, metavar="PYTHON", help=sb3_help)
    parser.set_defaults(run=_experiment)


def _experiment(arguments: argparse.Namespace) -> int:
    from galampi.analysis.figures import import_matplotlib

    import_matplotlib("experiment")
    from galampi.analysis.experiments.outcome import ExperimentOutcome, read_outcome
    from galampi.analysis.experiments.picture import save_picture
    from galampi.analysis.experiments.tables import format_outcome
    from galampi.lab.experiments.speed import SpeedOutcome, measure_speed, read_speed_outcome
    from galampi.launch.plans.plan import SpeedPlan, read_plan
    from galampi.launch.plans.plan_sweep import record_sweep
    from galampi.launch.plans.train_plan import train_plan
    from galampi.launch.sweep_folder import is_sweep

    folders: list[Path] = arguments.folders
    runs: Path | None = arguments.runs
    options = [option for option in ("at-once", "sb3") if getattr(arguments, option.replace("-", "_")) is not None]
    if runs is None and options:
        raise UserError(f"--{options[0]} needs --runs DIR")
    if runs is not None and len(folders) > 1:
        raise UserError("--runs takes one EXPERIMENT")
    if runs is not None and is_sweep(folders[0]):
        raise UserError(f"--runs is not allowed: {folders[0]} is a sweep; `submit` or `sweep` trains its missing runs")
    outcomes: dict[Path, ExperimentOutcome | SpeedOutcome] = {}
    for number, folder in enumerate(folders):
        plan = read_plan(folder)
        if isinstance(plan, SpeedPlan):
            if runs is not None:
                if options:
                    raise UserError(f"--{options[0]} is not allowed: {folder} measures speed, one run at a time")
                measure_speed(plan, folder)
            outcomes[folder] = read_speed_outcome(plan, folder)
        else:
            if is_sweep(folder):
                record_sweep(plan, folder)
            if runs is not None:
                code = train_plan(plan, folder, runs, arguments.at_once or 1, arguments.sb3)
                if code:
                    return code
            outcomes[folder] = read_outcome(plan, folder)
        if number:
            print()
        print(format_outcome(outcomes[folder]))
    if arguments.picture is not None:
        save_picture(outcomes, arguments.picture)
    return exit_codes.OK


def add_bench(parser: Parser) -> None:
    """Measure speed on this machine: galampi bench --sb3 .venv-sb3/bin/python."""
    add = parser.add_argument
    part_help = "measure training (figures), only PPO (ppo), gossip alone (exchange), or everything [all]"
    add("--part", choices=["figures", "ppo", "exchange", "all"], default="all", help=part_help)
    add("--rounds", type=positive, default=5, metavar="N", help="number of measurements of each program [5]")
    add("--seconds", type=positive, default=10, metavar="S", help="duration of each measurement [10]")
    add("--sb3", type=Path, metavar="PYTHON", help="Python interpreter that has Stable-Baselines3")
    add("--sample-factory", type=Path, metavar="PYTHON", help="Python interpreter that has Sample Factory")
    add("--out", type=Path, default=".", metavar="DIR", help="folder of the results file [.]")
    parser.set_defaults(run=_bench)


def _bench(arguments: argparse.Namespace) -> int:
    from galampi.lab.bench.command import bench

    return bench(
        num_rounds=arguments.rounds,
        seconds=arguments.seconds,
        part=arguments.part,
        sb3=arguments.sb3,
        sample_factory=arguments.sample_factory,
        out=arguments.out,
    )
