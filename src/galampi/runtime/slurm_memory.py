"""The memory that Slurm has granted to this job. Some sites set no control group, and poll the job's processes."""

import os
from contextlib import suppress

import psutil

_COUNTS = {"NODE": "", "CPU": "SLURM_CPUS_ON_NODE", "GPU": "SLURM_GPUS_ON_NODE"}
"""For each variable SLURM_MEM_PER_..., the variable with the number of such units on this node."""


def granted_memory() -> int | None:
    """Return the number of bytes that the job may use on this node; None without a limit, as after --mem=0."""
    for unit, count in _COUNTS.items():
        with suppress(KeyError, ValueError):
            return int(os.environ[f"SLURM_MEM_PER_{unit}"]) * int(os.environ[count] if count else 1) << 20 or None
    return None


def used_memory() -> int:
    """Return the sum of the resident bytes of the job's processes on this node, which is what Slurm polls."""
    total, job = 0, os.environ.get("SLURM_JOB_ID", "")
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process.pid == os.getpid() or process.environ().get("SLURM_JOB_ID") == job:
                total += process.memory_info().rss
    return total
