"""The commands: each reads its arguments and calls one function elsewhere.

This file has the table of commands and starts the right one; `options` has the parts that commands share. A command
imports torch and MPI only when it runs and needs them, so that a login node answers at once.
"""

from collections.abc import Sequence

from galampi.cli.analysis import add_mirror, add_report, add_watch
from galampi.cli.cluster import add_doctor, add_experiment, add_status, add_submit, add_sweep
from galampi.cli.options import Parser
from galampi.cli.policies import add_evaluate, add_export, add_verify
from galampi.cli.simulation import add_simulate
from galampi.cli.train import add_jobs, add_train
from galampi.errors import UserError, shorten
from galampi.job import did_you_mean, find_job, find_meant
from galampi.runtime.launcher import launched_size
from galampi.runtime.mpi_start import read_on_rank_0
from galampi.runtime.paths import absolute_path
from galampi.runtime.stop_signals import StopSignals

_EXIT_CODES = (
    "exit codes: 0 done; 1 a bug or a lost rank; 2 a mistake in the command; 3 stopped by a signal, saved; "
    "4 ended without some ranks, saved; 130 interrupted by Ctrl-C with nothing to save"
)


def run(argv: Sequence[str]) -> int:
    """Run one command and return its exit code."""
    words = list(argv) or ["train"]
    # Options without a command are those of train.
    if words[0].startswith("-") and words[0] not in ("-h", "--help", "--version"):
        words.insert(0, "train")
    command = words[0]
    parser, by_command = parsers()
    if command not in by_command and not command.startswith("-"):
        hint = did_you_mean(command, list(by_command)) or f"; commands are {', '.join(by_command)}"
        raise UserError(f"{shorten(command)} is not a command{hint}")
    # submit passes the options after -- to sbatch.
    end = words.index("--") if command == "submit" and "--" in words else len(words)
    try:
        arguments, unknown = parser.parse_known_args(words[:end])
        if unknown:
            raise UserError(_describe_unknown_option(unknown[0].partition("=")[0], command, by_command[command]))
    except UserError:
        if command in ("train", "doctor"):
            read_on_rank_0(lambda: None)  # Ranks with other, valid arguments would wait for this one forever.
        raise
    if words[end:]:
        arguments.sbatch_options = words[end + 1 :]
    variable, size = launched_size()
    if command in _ONE_PROCESS and size > 1:
        advice = "start it without mpirun or srun; in a shell that srun has started, unset this variable"
        raise UserError(f"{command} takes one process, and {variable} is {size}: {advice}")
    if command == "train":
        # From now on a signal stops the job in order: MPI and torch take seconds to start.
        arguments.signals = StopSignals()
    # All ranks take part in this, so it must follow all checks of the options.
    if (job := getattr(arguments, "job", None)) is not None:
        arguments.job = read_on_rank_0(lambda: absolute_path(find_job(job)))
    arguments.is_first_run = not argv
    code: int = arguments.run(arguments)
    return code


def _describe_unknown_option(word: str, command: str, parser: Parser) -> str:
    meant = find_meant(word, [option for action in parser.actions for option in action.option_strings])
    hint = f"; did you mean {meant}?" if meant else ""
    if command == "submit":
        hint += "; options of sbatch follow a --"
    return f"{shorten(word)} is not an option of {command}{hint}"


def parsers() -> tuple[Parser, dict[str, Parser]]:
    """Return the parser of all commands, and the parser of each by name."""
    from galampi import __version__

    parser = Parser(
        prog="galampi",
        description="Deep reinforcement learning by gossip between MPI ranks. To begin: mpirun -n 4 galampi",
        epilog=_EXIT_CODES,
    )
    parser.add_argument("--version", action="version", version=f"galampi {__version__}")
    commands = parser.add_subparsers(metavar="COMMAND", required=True, parser_class=Parser)
    by_command: dict[str, Parser] = {}
    for name, add_arguments in _COMMANDS.items():
        description = (add_arguments.__doc__ or "").removesuffix(".")
        summary = description.partition(":")[0]
        by_command[name] = commands.add_parser(name, help=summary, description=description, epilog=_EXIT_CODES)
        add_arguments(by_command[name])
        by_command[name].accept_other_spellings()
    return parser, by_command


_ONE_PROCESS = ("submit", "sweep", "mirror", "report", "experiment", "evaluate", "verify", "export", "simulate")
_ADD_ARGUMENTS = (
    *(add_train, add_jobs, add_submit, add_sweep, add_doctor, add_status, add_watch, add_mirror, add_report),
    *(add_experiment, add_evaluate, add_verify, add_export, add_simulate),
)
_COMMANDS = {add_arguments.__name__.removeprefix("add_"): add_arguments for add_arguments in _ADD_ARGUMENTS}
"""Function that adds the arguments of each command. Its docstring is the command's help: a summary and an example."""
