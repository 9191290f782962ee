"""Checks free memory, also against the limits of control groups and Slurm, and sets the C library's allocator."""

import ctypes
import logging
import os
from contextlib import suppress

import psutil

from galampi.errors import UserError
from galampi.runtime.launcher import launched_rank
from galampi.runtime.machine import free_memory

log = logging.getLogger(__name__)

# From malloc.h of the GNU C library, whose allocator maps blocks above the second limit, at most 32 MiB.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_MAX_KEPT_BYTES = 32 << 20
_NEVER_TRIM = 2**31 - 1


def require_memory(needed_bytes: int, keys: str) -> None:
    """Refuse settings that need more than the free memory of this machine or batch job; `keys` names the settings."""
    available_bytes, limit_bytes = psutil.virtual_memory().available, free_memory()
    free_bytes = available_bytes if limit_bytes is None else min(available_bytes, limit_bytes)
    need = f"{keys}: needs about {needed_bytes >> 20} MiB of memory"
    if needed_bytes > free_bytes:
        raise UserError(f"{need}; {free_bytes >> 20} MiB are free")
    granted_bytes = granted_memory()
    if granted_bytes is None or (limit_bytes is not None and limit_bytes <= granted_bytes):
        return
    grant = f"Slurm grants the job {granted_bytes >> 20} MiB on this node (--mem)"
    if needed_bytes > granted_bytes:
        raise UserError(f"{need}; {grant}")
    # The sum counts shared libraries once for each process, and a site may only book memory. So this is no refusal.
    if launched_rank() == 0 and needed_bytes + (used_bytes := used_memory()) > granted_bytes:
        log.warning("%s; %s, and %d MiB are in use, so Slurm may end the job", need, grant, used_bytes >> 20)


def keep_freed_memory() -> None:
    """Make the GNU C library keep freed memory instead of returning it to the system.

    Every update frees and allocates its gradients. Without this the system clears the pages each time: 3,600 page
    faults, a tenth of an update.
    """
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(_M_MMAP_THRESHOLD, _MAX_KEPT_BYTES)
        mallopt(_M_TRIM_THRESHOLD, _NEVER_TRIM)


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
