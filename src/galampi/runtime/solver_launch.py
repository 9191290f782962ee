"""Lets a simulator start a solver by `mpirun` or `srun`, on the node and the cores of its rank.

A solver's `srun` starts one task unless it has `-n`, and inherits `--mpi` if `srun` also started the ranks.
"""

import os
import re
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from galampi.runtime.launcher import own_cpus

_OUTER_LAUNCH = re.compile(
    r"OMPI_UNIVERSE_SIZE|(OMPI|PRTE)_MCA_(rmaps|hwloc)_(?!.*oversubscribe)"
    r"|SLURM_(CPU_BIND|DISTRIBUTION|HOSTFILE|NTASKS_PER_|EXACT|EXTERNAL_LAUNCHER|LABELIO)"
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
HOLDS_PORTS = "simulators listen on fixed ports"
_LAUNCHER = re.compile(r"\b(mpirun|mpiexec|srun)\b")


def keep_solvers_on_own_cores() -> None:
    """Set the defaults of the launchers that this worker starts; their command lines take precedence."""
    for name in [*filter(_OUTER_LAUNCH.match, os.environ)]:
        del os.environ[name]
    os.environ.update(_MPIRUN_OPTIONS)
    if "OMPI_MCA_rmaps_base_no_oversubscribe" not in os.environ:
        os.environ.setdefault("OMPI_MCA_rmaps_base_oversubscribe", "1")
    if "SLURMD_NODENAME" in os.environ and (srun := shutil.which("srun")):
        # SLURM_HOSTFILE could name the node too, but since Slurm 23.11.4 it makes srun refuse --nodes.
        os.environ.setdefault("GALAMPI_SRUN", srun)
        os.environ["SLURMD_NODENAME"] = _find_node_name()
        os.environ["PATH"] = os.pathsep.join([str(Path(__file__).with_name("launchers")), *os.get_exec_path()])
        os.environ["SLURM_CPU_BIND"] = f"mask_cpu:{sum(1 << cpu for cpu in own_cpus()):#x}"
        # The step of the ranks holds all cores of the job, so a step without overlap would wait forever.
        for name in ("OVERLAP", "OVERCOMMIT", "NNODES", "JOB_NUM_NODES", "NTASKS", "NPROCS"):
            os.environ[f"SLURM_{name}"] = "1"


def _find_node_name() -> str:
    """Return Slurm's name of this node, from the oldest ancestor that belongs to this job.

    Before MPICH 4.2.2, mpirun copies the first node's name to all ranks. Its proxy on each node has the right name.
    """
    for process in reversed(psutil.Process().parents()):
        with suppress(psutil.Error, KeyError):
            if (variables := process.environ())["SLURM_JOB_ID"] == os.environ["SLURM_JOB_ID"]:
                return str(variables["SLURMD_NODENAME"])
    return os.environ["SLURMD_NODENAME"]


class LaunchAttempt(BaseException):
    """A trial simulator is about to do what the text says. Not an Exception, so that no simulator catches it."""


@contextmanager
def intercept_launchers() -> Iterator[None]:
    """Raise LaunchAttempt in the body when `subprocess` or `os.system` gets a command that names a launcher."""

    def guard(start: Callable[..., Any], position: int) -> Any:
        def guarded(*arguments: Any, **options: Any) -> Any:
            if _LAUNCHER.search(str(arguments[position : position + 1] or options.get("args"))):
                raise LaunchAttempt("simulators start MPI programs")
            return start(*arguments, **options)

        return guarded

    popen: Any = subprocess.Popen
    before = popen.__init__, os.system
    popen.__init__, os.system = guard(popen.__init__, 1), guard(os.system, 0)
    try:
        yield
    finally:
        popen.__init__, os.system = before


@contextmanager
def intercept_ports() -> Iterator[None]:
    """Raise LaunchAttempt in the body when a socket is bound to a fixed port that would stay blocked after its use."""
    kind: Any = socket.socket
    bind = kind.bind

    def guarded(self: socket.socket, address: Any) -> None:
        is_fixed = self.type == socket.SOCK_STREAM and isinstance(address, tuple) and address[1]
        if is_fixed and not self.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR):
            raise LaunchAttempt(HOLDS_PORTS)
        bind(self, address)

    kind.bind = guarded
    try:
        yield
    finally:
        kind.bind = bind
