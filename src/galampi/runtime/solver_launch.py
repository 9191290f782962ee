"""Lets a simulator start a solver by `mpirun` or `srun`, on the node and the cores of its rank."""

import os
import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from galampi.runtime.launcher import own_cpus

_OUTER_LAUNCH = re.compile(
    r"OMPI_UNIVERSE_SIZE|(OMPI|PRTE)_MCA_(rmaps|hwloc)_|SLURM_(CPU_BIND|DISTRIBUTION|NTASKS_PER_|EXACT|LABELIO)"
)
"""Variables that describe how the ranks were started, and that a launcher would take for its own options."""
_MPIRUN_OPTIONS = {
    # Start on this node, not on all nodes of a Slurm job. Keep the inherited cores: a launcher binds from core 0 on.
    "HYDRA_RMK": "user",
    "HYDRA_BOOTSTRAP": "fork",
    "I_MPI_HYDRA_RMK": "user",
    "I_MPI_HYDRA_BOOTSTRAP": "fork",
    "I_MPI_PIN": "0",
    "PRTE_MCA_ras": "^slurm",
    "PRTE_MCA_plm": "^slurm",
    "PRTE_MCA_hwloc_default_binding_policy": "none",
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
    # The same for Open MPI 4.
    "OMPI_MCA_ras": "^slurm",
    "OMPI_MCA_plm": "^slurm",
    "OMPI_MCA_hwloc_base_binding_policy": "none",
}
_MAX_TASKS = 512
"""Slurm's default limit on the tasks of a step on one node."""
_LAUNCHER = re.compile(r"\b(mpirun|mpiexec|srun)\b")


def keep_solvers_on_own_cores() -> None:
    """Set the defaults of the launchers that this worker starts; their command lines take precedence."""
    for name in [*filter(_OUTER_LAUNCH.match, os.environ)]:
        del os.environ[name]
    os.environ.update(_MPIRUN_OPTIONS)
    if node := os.environ.get("SLURMD_NODENAME"):
        # srun has no variable for --nodelist, only for a file with the node of each task.
        hosts = os.memfd_create("hosts")
        os.write(hosts, f"{node}\n".encode() * _MAX_TASKS)
        os.environ["SLURM_HOSTFILE"] = f"/proc/{os.getpid()}/fd/{hosts}"
        os.environ["SLURM_CPU_BIND"] = f"mask_cpu:{sum(1 << cpu for cpu in own_cpus()):#x}"
        # The step of the ranks holds all cores of the job, so a step without overlap would wait forever.
        for name in ("OVERLAP", "OVERCOMMIT", "WHOLE", "NNODES", "JOB_NUM_NODES"):
            os.environ[f"SLURM_{name}"] = "1"


class LaunchAttempt(BaseException):
    """A simulator tries to start an MPI program. Not an Exception, so that no simulator catches it."""


@contextmanager
def intercept_launchers() -> Iterator[None]:
    """Raise LaunchAttempt in the body when `subprocess` or `os.system` gets a command that names a launcher."""

    def guard(start: Callable[..., Any], position: int) -> Any:
        def guarded(*arguments: Any, **options: Any) -> Any:
            if _LAUNCHER.search(str(arguments[position : position + 1] or options.get("args"))):
                raise LaunchAttempt
            return start(*arguments, **options)

        return guarded

    popen: Any = subprocess.Popen
    before = popen.__init__, os.system
    popen.__init__, os.system = guard(popen.__init__, 1), guard(os.system, 0)
    try:
        yield
    finally:
        popen.__init__, os.system = before
