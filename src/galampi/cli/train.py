"""The commands `train` and `jobs`."""

import argparse
import logging
import shlex
import sys
from pathlib import Path

from galampi import exit_codes
from galampi.cli.options import JOB_HELP, Parser, add_settings, checkpoint, positive, settings_given
from galampi.errors import UserError
from galampi.job import Job, load_job, parse_job
from galampi.job.error_messages import require_environment
from galampi.job.shipped_files import DEFAULT_JOB
from galampi.runtime.mpi_start import exit_before_training, heavy_imports, read_on_rank_0, start_mpi
from galampi.runtime.stop_signals import StopNow, StopSignals


def add_train(parser: Parser) -> None:
    """Train a job: mpirun -n 4 galampi train pong --seed 2."""
    parser.usage = "galampi [train] [JOB] [--out DIR] [--resume] [--from RUN] [--dry-run] [--section.key VALUE ...]"
    parser.add_argument("job", nargs="?", metavar="JOB", help=JOB_HELP)
    parser.add_argument("--out", type=Path, help="folder of the run [runs/NAME-DATE-TIME]")
    modes = {
        "yes": "continue the run in --out, with its stored settings unless JOB is given",
        "auto": "continue the run in --out, or start it if there is none; for jobs that are requeued",
        "anew": "start the run in --out from the beginning; its old files move to the subfolder before-N",
    }
    for mode, text in modes.items():
        # With an optional value, --resume would take a JOB that follows it.
        option, default = ("--resume", "no") if mode == "yes" else (f"--resume={mode}", None)
        parser.add_argument(option, action="store_const", const=mode, default=default, dest="resume", help=text)
    from_help = "start a new run with the policy of RUN, the mean of the parameters of its ranks"
    parser.add_argument("--from", dest="origin", type=Path, metavar="RUN", help=from_help)
    checkpoint_help = "with --from: use RUN's checkpoint of update K, or its best or newest policy [as in evaluate]"
    parser.add_argument("--checkpoint", type=checkpoint, metavar="K|best|newest", help=checkpoint_help)
    parser.add_argument("--quiet", action="store_true", help="print errors only")
    dry_run_help = "print the job with every setting as it would be trained, and train nothing"
    parser.add_argument("--dry-run", action="store_true", help=dry_run_help)
    parser.add_argument("--ranks", type=positive, metavar="N", help="with --dry-run: number of ranks [as started]")
    add_settings(parser)
    parser.set_defaults(run=_train)


def _train(arguments: argparse.Namespace) -> int:
    out = arguments.out
    if arguments.resume != "no" and out is None:
        raise UserError("--resume needs --out, the folder of the run to continue")
    if arguments.origin is not None and arguments.resume == "yes":
        raise UserError("--from starts a new run and --resume continues one; give one of them")
    if arguments.checkpoint is not None and arguments.origin is None:
        raise UserError("--checkpoint needs --from RUN, which starts a new run with that policy")
    if arguments.ranks is not None and not arguments.dry_run:
        raise UserError(f"--ranks needs --dry-run; mpirun -n {arguments.ranks} starts that many ranks")
    signals: StopSignals = arguments.signals
    try:
        with signals:
            job = read_on_rank_0(lambda: _job(arguments))
    except StopNow:
        exit_before_training(signals)
    with heavy_imports():
        start_mpi()
        from mpi4py import MPI

        from galampi.results import open_run
        from galampi.training import train
        from galampi.training.output.final_summary import describe_outcome

    comm = MPI.COMM_WORLD
    level = logging.ERROR if arguments.quiet else logging.INFO
    logging.basicConfig(
        level=level, format=f"[rank {comm.rank} of {comm.size}] %(message)s", stream=sys.stderr, force=True
    )
    if arguments.dry_run:
        signals.release()
        text = read_on_rank_0(lambda: _dry_run(job, arguments, arguments.ranks or comm.size))
        print(end=text if comm.rank == 0 else "")
        return exit_codes.OK
    out, outcome = train(
        job,
        out,
        resume=arguments.resume,
        origin=arguments.origin,
        origin_checkpoint=arguments.checkpoint,
        quiet=arguments.quiet,
        signals=signals,
    )
    if comm.rank == 0 and not arguments.quiet:
        if outcome is not None:
            print(describe_outcome(out, outcome), flush=True)
            if arguments.is_first_run and outcome.status == "finished":
                print(_suggest_next_commands(out, comm.size), flush=True)
        elif open_run(out).status == "finished":
            print(f"{out}: finished already; raise total_env_steps (or max_time_s) to train further", flush=True)
    if outcome is None:
        return exit_codes.OK
    if outcome.failure and comm.rank == 0:
        print(f"galampi: {outcome.failure}", file=sys.stderr, flush=True)
    return exit_codes.BY_RUN_STATE[outcome.status]


def _suggest_next_commands(out: Path, num_ranks: int) -> str:
    return (
        "next:\n"
        f"  report on this run   python -m galampi report {shlex.quote(str(out))}\n"
        f"  train Pong           mpirun -n {num_ranks} python -m galampi train pong"
    )


def _dry_run(job: Job, arguments: argparse.Namespace, num_ranks: int) -> str:
    from galampi.launch.dry_run import describe_job
    from galampi.results.run_folder import has_begun

    is_resumed = arguments.resume == "yes" or (arguments.resume == "auto" and has_begun(arguments.out))
    return describe_job(job, num_ranks, arguments.out if is_resumed else None, arguments.origin, arguments.checkpoint)


def _job(arguments: argparse.Namespace) -> Job:
    """Return the job of the command line, or the own job of the run that is resumed."""
    from galampi.results import open_run
    from galampi.results.run_folder import has_begun

    overrides, out, resume = settings_given(arguments), arguments.out, arguments.resume
    has_run = resume == "yes" or (resume != "no" and has_begun(out))
    if arguments.job is None and has_run:
        return parse_job(open_run(out).job_toml, f"{out}/job.h5", overrides)
    job = load_job(arguments.job or DEFAULT_JOB, overrides)
    if resume == "anew" or not has_run:  # A run that is resumed has its own environment.
        require_environment(job, arguments.job)
    return job


def add_jobs(parser: Parser) -> None:
    """List the jobs that come with galampi: galampi jobs."""
    copy_help = "copy them to DIR/jobs and the batch files to DIR/slurm, as templates of your own"
    parser.add_argument("--copy", type=Path, metavar="DIR", help=copy_help)
    parser.set_defaults(run=_jobs)


def _jobs(arguments: argparse.Namespace) -> int:
    from galampi.job.shipped_files import copy_shipped, describe_jobs

    if arguments.copy is not None:
        copy_shipped(arguments.copy)
        print(f"written: {arguments.copy / 'jobs'}, {arguments.copy / 'slurm'}")
    else:
        print(describe_jobs())
    return exit_codes.OK
