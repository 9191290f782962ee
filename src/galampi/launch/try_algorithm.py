"""Tries a user's learner, objective, optimizer, distribution and graph before a job enters a queue or a sweep.

`submit` imports no torch, so the trial has its own process. Only mistakes in these modules refuse a job: its
environment may not work on a login node.
"""

import subprocess
import sys
from collections.abc import Iterable

from galampi import exit_codes
from galampi.errors import UserError
from galampi.job import Job, dump_job, flatten_settings
from galampi.job.user_modules import algorithm_modules

_MAX_JOBS = 8
_TIMEOUT_S = 120.0


def try_algorithms(jobs: Iterable[Job], num_ranks: int = 1) -> None:
    """Train one update of the first jobs with different algorithms; raise UserError for a mistake in their modules."""
    by_algorithm: dict[str, Job] = {}
    for job in jobs:
        if keys := tuple(algorithm_modules(job)):
            # These keys also begin those of the modules' arguments.
            own = {key: value for key, value in flatten_settings(job).items() if key.startswith(keys)}
            by_algorithm.setdefault(repr((job.environment.id, own, job.learner.model_extra)), job)
    for job in list(by_algorithm.values())[:_MAX_JOBS]:
        keys = tuple(algorithm_modules(job))
        command = [sys.executable, "-P", "-m", "galampi.launch.try_job", str(num_ranks)]
        given = dump_job(job, only_given=True)  # Other settings would replace the defaults of a user's learner.
        try:
            done = subprocess.run(command, input=given, capture_output=True, text=True, timeout=_TIMEOUT_S)  # noqa: PLW1510
        except subprocess.TimeoutExpired:
            print(f"your modules are not tried: one update takes over {_TIMEOUT_S:g} s here", file=sys.stderr)
            return
        last_line = done.stderr.strip().rpartition("\n")[2]
        if done.returncode == exit_codes.USER_ERROR and any(key in last_line for key in keys):
            raise UserError(last_line)
        if done.returncode:
            print(f"your modules are not tried, because the job does not start here: {last_line}", file=sys.stderr)
            return
        sys.stderr.writelines(line for line in done.stderr.splitlines(True) if line.startswith(keys))
