"""Read the environment variables that the launcher has set for this process, before MPI starts.

The entry point imports this module first, so it imports nothing slow.
"""

import math
import os
import re
import shutil
import tempfile

from galampi.runtime.machine import cpu_quota

LAUNCHER_PID = os.getppid()
"""Process that started this one. It is read at import, because the launcher may die later."""

# Set by Hydra (MPICH), by Open MPI's mpirun, by PMIx, and by srun.
_RANKS = ("PMI_RANK", "OMPI_COMM_WORLD_RANK", "PMIX_RANK", "SLURM_PROCID")
# Set by Hydra (MPICH, and Slurm's pmi2), by Open MPI's mpirun, and by srun. The first wins, because a launcher may
# run within a step of srun. SLURM_NTASKS is the size of the allocation, which a shell in it has too.
_SIZES = ("PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "SLURM_STEP_NUM_TASKS")

_CONNECTION = re.compile(
    r"PMI_(?!RANK$|SIZE$)|PMIX_(?!RANK$|MCA_)|HYDI_|HYDRA_|MPI_LOCAL|I_MPI_(HYDRA|INFO|PM$)|PRTE_LAUNCHED"
    r"|OMPI_(MCA_(ess|orte|pmix|prte)|APP_|NUM_APP|FIRST_RANKS|ARGV|COMMAND)|SLURM_STEP_?ID"
)
"""Variables by which an MPI library finds the launcher. The rank and the number of ranks are not among them."""
_OPENMPI_SEGMENT_BYTES = 16 * 2**20
"""Shared memory that a rank of Open MPI takes for messages."""


def launched_rank() -> int:
    """Return the rank of this process; 0 without a launcher. Local."""
    return next((int(os.environ[name]) for name in _RANKS if os.environ.get(name, "").isdigit()), 0)


def launched_size() -> tuple[str, int]:
    """Return the environment variable with the number of ranks, and that number; 1 without a launcher. Local."""
    name = next((name for name in _SIZES if os.environ.get(name, "").isdigit()), "")
    return name, int(os.environ[name]) if name else 1


def forget_launcher() -> None:
    """Remove the launcher's variables in a child of a rank, so that `import mpi4py.MPI` starts a world of its own."""
    for name in [*filter(_CONNECTION.match, os.environ)]:
        del os.environ[name]


def hide_launcher() -> None:
    """Keep the launcher's variables from the programs that this process starts; `os.environ` still has them."""
    for name in filter(_CONNECTION.match, os.environ):
        os.unsetenv(name)


def _is_typed_in_a_step() -> bool:
    """Return whether this process is a command in the shell of `srun --pty bash`, without a launcher of its own.

    It then inherits the variables of a step whose other tasks do not run it. The task that Slurm has started is the
    shell: it has the terminal, and gives each command a process group. Tasks of a further srun have no terminal.
    """
    has_mpirun = "MPI_LOCALNRANKS" in os.environ or "OMPI_COMM_WORLD_SIZE" in os.environ
    if has_mpirun or "SLURM_PTY_PORT" not in os.environ or "SLURM_STEP_ID" not in os.environ:
        return False
    task = os.environ.get("SLURM_TASK_PID")
    try:
        return not task or (os.getpgid(int(task)) != os.getpgrp() and "/pts/" in os.readlink(f"/proc/{task}/fd/0"))
    except OSError, ValueError:
        return False


def prepare_libraries() -> None:
    """Set environment variables of MPI, OpenMP and numba, unless the user has set them. Local."""
    if _is_typed_in_a_step():
        forget_launcher()
        for name in (*_RANKS, *_SIZES):
            os.environ.pop(name, None)
    # Waiting threads of torch spin for a millisecond. Where ranks share cores, that makes a small network 20x slower.
    if "OMP_WAIT_POLICY" not in os.environ:
        os.environ.setdefault("GOMP_SPINCOUNT", "1000")
    # After an error MPICH's network layer would print warnings below the line that names the error.
    os.environ.setdefault("UCX_LOG_LEVEL", "error")
    # After it has compiled, numba would end the output with an escape sequence, which spoils JSON under Open MPI.
    os.environ.setdefault("NUMBA_DISABLE_ERROR_MESSAGE_HIGHLIGHTING", "1")
    ranks = os.environ.get("OMPI_COMM_WORLD_LOCAL_SIZE", "")
    # One node needs no network. Without InfiniBand, the UCX component prints a false error (open-mpi/ompi#14086).
    if ranks == os.environ.get("OMPI_COMM_WORLD_SIZE"):
        os.environ.setdefault("OMPI_MCA_osc", "^ucx")
    # Open MPI does not start in a container with little shared memory.
    try:
        lacks_memory = ranks.isdigit() and shutil.disk_usage("/dev/shm").free < int(ranks) * _OPENMPI_SEGMENT_BYTES
    except OSError:
        lacks_memory = True
    if lacks_memory:
        os.environ.setdefault("OMPI_MCA_btl_sm_backing_directory", tempfile.gettempdir())


def own_cpus() -> frozenset[int]:
    """Return the cores this process may use; all cores where the system does not say (macOS). Local."""
    if hasattr(os, "sched_getaffinity"):
        return frozenset(os.sched_getaffinity(0))
    return frozenset(range(os.cpu_count() or 1))


def num_cores() -> int:
    """Return the number of cores this process may keep busy: its own, or fewer by a container's quota. Local."""
    quota = cpu_quota()
    return len(own_cpus()) if quota is None else max(1, min(len(own_cpus()), math.floor(quota + 0.5)))
