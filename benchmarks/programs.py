"""Run the programs that bench and experiments measure: in turns, and without leaving processes behind."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from faults import kill_with_children

from galampi import exit_codes
from galampi.errors import UserError, explain_os_errors

Sample = dict[str, Any]

SB3_PROGRAM = Path(__file__).resolve().with_name("sb3_program.py")


def in_turns[Name](names: Sequence[Name], round_number: int) -> Sequence[Name]:
    """Return the order of a round: reversed every other time, because the machine's speed drifts within a round."""
    return names if round_number % 2 else names[::-1]


def run_program(command: Sequence[str], timeout_s: float) -> list[Sample]:
    """Run a program, and return the lines of JSON it prints. No process that it started outlives this call.

    Args:
        command: The command line; errors leave out its last word, the settings.
        timeout_s: Maximum duration, s.
    """
    name = " ".join(command[:-1])
    # More ranks than cores: a rank that waits in Open MPI must leave its core to the others.
    variables = {**os.environ, "OMPI_MCA_mpi_yield_when_idle": "1"}
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, [str(SB3_PROGRAM.parent), os.environ.get("PYTHONPATH")]))
    with explain_os_errors(command[0], "cannot be started"):
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=variables)
    try:
        output, errors = process.communicate(timeout=timeout_s)
    except subprocess.TimeoutExpired:
        raise UserError(f"{name} has not ended after {timeout_s:.0f} s: is this machine busy?") from None
    finally:
        if process.poll() is None:
            kill_with_children(process)
            process.communicate()
    if process.returncode != 0:
        reason = (errors.strip() or "no error message").splitlines()[-1]
        raise UserError(f"{name} ended with {process.returncode}: {reason}")
    return [json.loads(line) for line in output.splitlines() if line.startswith("{")]


@contextmanager
def errors_in_one_line() -> Iterator[None]:
    """End a script as the commands of galampi end: a mistake is one line, without a traceback."""
    try:
        yield
    except UserError as error:
        print(error, file=sys.stderr)
        sys.exit(exit_codes.USER_ERROR)
