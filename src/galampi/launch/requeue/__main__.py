"""Decides whether a batch job trains, and whether it then returns to the queue.

Usage: python -m galampi.launch.requeue [JOB [RUN_FOLDER [--section.key VALUE ...]]]
"""

import os
import shlex
import subprocess
import sys
from pathlib import Path

from galampi.exit_codes import FAILED, OK, STOPPED, USER_ERROR
from galampi.launch.requeue import nodes
from galampi.launch.requeue.slurm_job import SlurmJob

_GALAMPI = [*shlex.split(os.getenv("GALAMPI_PYTHON") or "python"), "-m", "galampi"]
_KILLED = (137, 9)
"""Exit codes of srun and of MPICH's mpirun after SIGKILL."""


def main(job_file: str = "", out: str = "", *settings: str) -> int:
    """Start or resume a run, unless it has ended or is in use; return the exit code of the batch job."""
    out = out or f"runs/galampi-{os.environ['SLURM_JOB_ID']}"
    job = SlurmJob(out)
    if job.num_restarts > job.max_restarts:
        job.say(f"given up; {out} is not finished")
        return FAILED
    if job.num_restarts:
        # An earlier job of the chain may have finished the run, or failed with an error that would come again.
        if job.is_chained and (status := _status(out)) in (OK, FAILED):
            return status
        nodes.remove_old_shared_memory()
    has_begun = _job_file_version(out) is not None
    # Ranks on a node that Slurm has lost may still be writing. Other codes than 1 mean no locks, or no flock.
    if has_begun and subprocess.call(["env", "flock", "--timeout", "60", f"{out}/lock", "true"]) == 1:
        job.say(f"{out} is still in use")
        return job.requeue() if job.num_restarts else USER_ERROR
    if job.is_signalled:
        job.say("interrupted before it began")
        return job.requeue()
    arguments = ["--out", out, "--resume"] if has_begun else [job_file or "cartpole-a2c", "--out", out]
    return _train(job, out, [*arguments, *settings])


def _train(job: SlurmJob, out: str, arguments: list[str]) -> int:
    before, log_bytes = _job_file_version(out), os.fstat(2).st_size
    code = job.launch([*_GALAMPI, "train", *arguments])
    # The status of the run decides: a launcher may return 0 after a signal, and after an error in a rank.
    if (status := _status(out)) == OK:
        return OK
    # On a full disk the ranks cannot record why they failed, and would fail again.
    if status != STOPPED and nodes.is_disk_full(Path(out)):
        remedy = "submit it again, with the same folder, when there is room"
        job.say(f"{out} cannot be written, its disk is full perhaps; {remedy}")
        return FAILED
    memory = "; there was not enough memory (--mem, --mem-per-cpu)" if nodes.has_run_out_of_memory(log_bytes) else ""
    has_trained = _job_file_version(out) != before
    if not has_trained and job.num_restarts and code != USER_ERROR:
        reason = f"could not start again (exit code {code})"  # It started before, so MPI or a node is at fault.
    elif has_trained and status == STOPPED:
        reason = "saved"
    elif has_trained and (memory or (code in _KILLED and status != FAILED)):  # A rank's error kills the others too.
        reason = "killed"
    elif job.is_signalled:
        reason = "interrupted before it could save"
    elif job.is_preempted():
        reason = "preempted"
    elif before and code == OK and status == STOPPED:
        job.say(f"nothing was trained: {out} has used up the budget of this job")
        return OK
    elif code == OK and status != FAILED:
        reason = "lost without an error"
    elif nodes.is_node_lost():
        reason = "a node does not answer"
    else:
        job.say(f"failed with exit code {code or FAILED}{memory}")
        _status("--failed", out)
        return code or FAILED
    job.say(reason + memory)
    return job.requeue()


def _status(*arguments: str) -> int:
    return subprocess.call([*_GALAMPI, "status", *arguments])


def _job_file_version(out: str) -> tuple[int, int] | None:
    """Return a value that changes whenever a start gets as far as training; None if there is no run."""
    try:
        found = Path(out, "job.h5").stat()
    except OSError:
        return None
    return found.st_ino, found.st_ctime_ns


if __name__ == "__main__":
    try:
        sys.exit(main(*sys.argv[1:]))
    except FileNotFoundError as error:
        print(f"galampi: {error.filename} is missing; load its module in the batch file", file=sys.stderr)
        sys.exit(USER_ERROR)
