"""Tries the objective, optimizer and distribution of a user before the job enters a queue.

`submit` imports no torch, so the trial has its own process. Only mistakes in these modules refuse a job: its
environment may not work on a login node.
"""

import subprocess
import sys
from collections.abc import Iterable
from operator import attrgetter

from galampi import exit_codes
from galampi.errors import UserError
from galampi.job import Job, dump_job
from galampi.job.user_modules import ALGORITHM_KEYS

_MAX_JOBS = 8
_TIMEOUT_S = 120.0


def try_algorithms(jobs: Iterable[Job]) -> None:
    """Train one update of the first jobs with different algorithms; raise UserError for a mistake in their modules."""
    by_algorithm: dict[str, Job] = {}
    for job in jobs:
        if any(":" in name for name in attrgetter(*ALGORITHM_KEYS)(job)):
            keys = "environment.id", *ALGORITHM_KEYS, *(f"{key}_kwargs" for key in ALGORITHM_KEYS)
            by_algorithm.setdefault(repr(attrgetter(*keys)(job)), job)
    for job in list(by_algorithm.values())[:_MAX_JOBS]:
        command = [sys.executable, "-P", "-m", "galampi.launch.trial_update"]
        try:
            done = subprocess.run(command, input=dump_job(job), capture_output=True, text=True, timeout=_TIMEOUT_S)  # noqa: PLW1510
        except subprocess.TimeoutExpired:
            print(f"your modules are not tried: one update takes over {_TIMEOUT_S:g} s here", file=sys.stderr)
            return
        last_line = done.stderr.strip().rpartition("\n")[2]
        if done.returncode == exit_codes.USER_ERROR and any(key in last_line for key in ALGORITHM_KEYS):
            raise UserError(last_line)
        if done.returncode:
            print(f"your modules are not tried, because the job does not start here: {last_line}", file=sys.stderr)
            return
        print(
            end="".join(line for line in done.stderr.splitlines(True) if line.startswith(ALGORITHM_KEYS)),
            file=sys.stderr,
        )
