"""The commands for clusters and sweeps: `submit`, `sweep`, `experiment`, `status` and `doctor`."""

import argparse
import os
import re
import sys
from pathlib import Path

from galampi import exit_codes
from galampi.cli.options import JOB_HELP, Parser, add_settings, positive, settings_given, whole
from galampi.errors import UserError
from galampi.job import load_job
from galampi.job.shipped_files import DEFAULT_JOB
from galampi.runtime.format_numbers import plural
from galampi.runtime.mpi_start import read_on_rank_0, start_mpi
from galampi.runtime.streams import mute_output


def add_submit(parser: Parser) -> None:
    """Submit a job to Slurm: galampi submit pong --nodes 2."""
    parser.usage = (
        "galampi submit JOB|SWEEP|EXPERIMENT [--out DIR] [--sweep KEY=A,B ...] [--section.key VALUE ...] "
        "[-- OPTION OF SBATCH ...]"
    )
    add = parser.add_argument
    job_help = "job file or name; a sweep's folder, to submit its missing runs; or a folder with a plan.toml"
    add("job", metavar="JOB|SWEEP|EXPERIMENT", help=job_help)
    add("--out", type=Path, help="folder of the run or of the sweep [runs/NAME-DATE-TIME]")
    _add_axes(parser)
    at_once_help = "maximum number of runs of an array at the same time; a large sweep has several arrays"
    add("--at-once", type=positive, metavar="M", help=at_once_help)
    add("--dry-run", action="store_true", help="print what would be submitted, and do nothing")
    rehearse_help = "submit short jobs, interrupt each in another way, and report whether it resumed"
    add("--rehearse", action="store_true", help=rehearse_help)
    add("--script", type=Path, help="batch file that trains each run [slurm/requeue.sbatch]")
    slurm = parser.add_argument_group("options of Slurm, which override those of the batch file")
    add = slurm.add_argument
    add("--nodes", type=positive, help="number of nodes")
    add("--ntasks-per-node", type=positive, metavar="RANKS", help="ranks on each node")
    add("--cpus-per-task", type=positive, metavar="CORES", help="cores of a rank")
    add("--time", help="time limit of each Slurm job, such as 04:00:00; a longer run is requeued")
    add("--partition", help="partition")
    add("--account", help="account")
    add("--nodelist", help="nodes to use")
    add("--gpus", type=positive, help="GPUs of each node")
    add("--launcher", choices=("srun", "mpirun"), help="program that starts the ranks")
    add("--mpi", type=_pmi_type, metavar="TYPE", help="PMI type of srun: pmi2 for MPICH, pmix for Open MPI")
    # Not TERM or INT: srun ends when it gets one.
    add("--save-signal", choices=("USR1", "USR2"), help="signal that makes the ranks save")
    add("--notice-s", type=positive, metavar="SECONDS", help="save this long before the time limit")
    add = slurm.add_mutually_exclusive_group().add_argument
    add("--max-restarts", type=whole, metavar="N", help="maximum number of times a run goes back to the queue")
    chain_help = "submit N jobs that continue the run in turn, for sites that forbid requeue"
    add("--chain", type=positive, metavar="N", help=chain_help)
    add_settings(parser)
    parser.set_defaults(run=_submit, sbatch_options=None)


def _pmi_type(text: str) -> str:
    # The value becomes part of sbatch's --export, where a comma would begin another variable.
    if not re.fullmatch(r"[\w.+-]+", text):
        raise argparse.ArgumentTypeError(f"is {text!r}; must be a type that `srun --mpi=list` names")
    return text


def _submit(arguments: argparse.Namespace) -> int:
    from galampi.launch.plans.plan_sweep import change_plan, spread_planned_ranks, submit_plan
    from galampi.launch.slurm import OPTIONS, VARIABLES
    from galampi.launch.submit import submit
    from galampi.launch.sweep_folder import Options, has_plan, is_plan

    names = (*OPTIONS, *VARIABLES, "sbatch_options")
    resources = {name: value for name in names if (value := getattr(arguments, name)) is not None}
    script = None if arguments.script is None else str(arguments.script)
    # sbatch checks only the batch file of the array, so a missing one would fail in every run.
    if script is not None and not os.path.isfile(script):
        raise UserError(f"--script {script}: no such file")
    options = Options(resources=resources, script=script, at_once=arguments.at_once)
    job, out, given = arguments.job, arguments.out, settings_given(arguments)
    axes, num_seeds = arguments.sweep, arguments.array_seeds
    if is_plan(job) and not arguments.rehearse:
        return submit_plan(change_plan(job, given, axes, num_seeds), job, out, options, dry_run=arguments.dry_run)
    if has_plan(job):
        options = spread_planned_ranks(job, options)
    return submit(job, given, out, options, axes, num_seeds, dry_run=arguments.dry_run, rehearse=arguments.rehearse)


def add_sweep(parser: Parser) -> None:
    """Train one run per combination of settings on this machine: galampi sweep runs/seeds cartpole --array-seeds 5."""
    parser.usage = (
        "galampi sweep SWEEP [JOB|EXPERIMENT] [--sweep KEY=A,B ...] [--at-once N] [--ranks N] [--section.key VALUE ...]"
    )
    parser.epilog = (
        "exit codes: 0 all runs are done; 1 one has failed; 2 a mistake in the command; 3 stopped by a signal, saved; "
        "4 some are not done"
    )
    parser.add_argument("folder", type=Path, metavar="SWEEP", help="folder of the sweep, new or to be continued")
    parser.add_argument("job", nargs="?", metavar="JOB|EXPERIMENT", help=f"a folder with a plan.toml, or a {JOB_HELP}")
    _add_axes(parser)
    at_once_help = "maximum number of runs at the same time [1]"
    parser.add_argument("--at-once", type=positive, default=1, metavar="N", help=at_once_help)
    parser.add_argument("--ranks", type=positive, metavar="N", help="ranks of each run [as before, else 2]")
    add_settings(parser)
    parser.set_defaults(run=_sweep)


def _sweep(arguments: argparse.Namespace) -> int:
    from galampi.launch.local_sweep import lay_out_or_compare, train_sweep
    from galampi.launch.plans.plan_sweep import change_plan, lay_out_plan, planned_ranks
    from galampi.launch.sweep_folder import has_plan, is_plan, read_sweep, table
    from galampi.results.file_lock import exclusive_writer

    folder, num_ranks = arguments.folder, arguments.ranks
    changes = settings_given(arguments), arguments.sweep, arguments.array_seeds
    if arguments.job is not None and is_plan(arguments.job):
        lay_out_plan(change_plan(arguments.job, *changes), arguments.job, folder, num_ranks)
    else:
        lay_out_or_compare(folder, arguments.job, *changes)
    if has_plan(folder):
        num_ranks = planned_ranks(folder, num_ranks)
    with exclusive_writer(folder):
        code = train_sweep(folder, num_ranks, arguments.at_once)
    print(table(read_sweep(folder)))
    return code


def _add_axes(parser: Parser) -> None:
    sweep_help = "one run per value, or only these values of a plan's axis; may be repeated"
    parser.add_argument("--sweep", action="append", default=[], metavar="KEY=A,B", help=sweep_help)
    parser.add_argument("--array-seeds", type=int, metavar="K", help="K seeds, counting up from the first")


def add_experiment(parser: Parser) -> None:
    """Train the missing runs of an experiment and print its results: galampi experiment experiments/delays."""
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


def add_status(parser: Parser) -> None:
    """Print the status of runs: galampi status runs/pong."""
    parser.epilog = (
        "exit codes, the largest of all folders: 0 finished; 1 failed; 2 no run there; "
        "3 stopped, or ended without some ranks, and saved; 4 running, or killed, or part of a sweep not done"
    )
    parser.add_argument("folder", nargs="+", type=Path, metavar="RUN|SWEEP", help="folder of a run or of a sweep")
    parser.add_argument("--failed", action="store_true", help="first record that the job failed (for batch files)")
    parser.set_defaults(run=_status)


def _status(arguments: argparse.Namespace) -> int:
    from galampi.launch.status import describe_folders

    text, code = describe_folders(arguments.folder, failed=arguments.failed)
    try:
        print(text, flush=True)
    except OSError as error:
        # Batch files need the exit code even if the text cannot be printed.
        mute_output(error)
    return code


def add_doctor(parser: Parser) -> None:
    """Check that this machine can run a job: mpirun -n 4 galampi doctor."""
    parser.usage = "mpirun|srun ... galampi doctor [JOB] [--out DIR] [--json] [--section.key VALUE ...]"
    parser.epilog = "exit codes: 0 nothing failed; 1 something did; 2 a mistake in the command"
    parser.add_argument("job", nargs="?", metavar="JOB", help=JOB_HELP)
    parser.add_argument("--out", type=Path, default="runs", help="folder for runs, whose file system is tested [runs]")
    parser.add_argument("--json", action="store_true", help="print a JSON list of the findings")
    add_settings(parser)
    parser.set_defaults(run=_doctor)


def _doctor(arguments: argparse.Namespace) -> int:
    job = read_on_rank_0(lambda: load_job(arguments.job or DEFAULT_JOB, settings_given(arguments)))
    start_mpi()
    from galampi.launch.doctor import examine

    return examine(job, arguments.out, as_json=arguments.json)
