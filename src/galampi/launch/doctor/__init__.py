"""The command `doctor`: check, under the launcher and on the nodes of a job, that the job can run there.

Every check is collective and short, and writes no more than small files that it removes again.
"""

import json
import os
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import asdict
from pathlib import Path

from mpi4py import MPI

from galampi import exit_codes
from galampi.job import Job
from galampi.launch.doctor import communication, file_system, node
from galampi.launch.doctor.examination import Examination, Finding
from galampi.runtime.format_numbers import plural
from galampi.runtime.launcher import launched_rank

CHECKS: tuple[Callable[[Examination], Iterator[Finding]], ...] = (
    *(node.check_library, node.check_ranks, node.check_speed, communication.check_window, communication.check_network),
    *(file_system.check_files, node.check_gpus, node.check_energy),
    communication.check_messages,  # Last, because MPI may hang in it.
)


def examine(job: Job, out: Path, *, as_json: bool) -> int:
    """Run every check and print the findings on rank 0. Collective over the ranks the launcher started.

    Returns:
        The exit code, the same on every rank.
    """
    findings: list[Finding] = []

    def report(finding: Finding) -> None:
        findings.append(finding)
        if not as_json:
            print(finding, flush=True)

    def summarize() -> None:
        if as_json:
            print(json.dumps([asdict(finding) for finding in findings]), flush=True)
        else:
            counts = Counter(finding.state for finding in findings)
            print(f"{counts['ok']} ok, {plural(counts['warning'], 'warning')}, {counts['failed']} failed", flush=True)

    def give_up(finding: Finding) -> None:
        report(finding)
        summarize()
        os._exit(exit_codes.FAILED)

    if (error := node.find_launch_error()) is not None:
        # With the wrong launcher, every process has MPI rank 0.
        if launched_rank() == 0:
            report(error)
            summarize()
        return exit_codes.FAILED
    comm = MPI.COMM_WORLD
    examination = Examination(job, out, comm, give_up if comm.rank == 0 else None)
    last = None
    for check in CHECKS:
        for last in check(examination):
            if comm.rank == 0:
                report(last)
    if comm.rank == 0:
        summarize()
    # Messages that do not arrive would also hold up the end of MPI.
    if comm.bcast(last is not None and last.state == "failed"):
        comm.Abort(exit_codes.FAILED)
    return exit_codes.FAILED if comm.bcast(any(finding.state == "failed" for finding in findings)) else exit_codes.OK
