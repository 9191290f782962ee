"""Launchers and environment variables for the installed MPI library under Slurm."""

import re
import subprocess
from functools import cache
from glob import glob


def library_launchers() -> list[str]:
    """Return the launchers that can start ranks of the installed MPI library."""
    # Slurm's pmix plugin opens libpmix.so, which only the development package of PMIx provides.
    has_pmix = bool(glob("/usr/lib/*/pmix*/lib/libpmix.so") or glob("/usr/lib*/libpmix.so"))
    return ["srun", "mpirun"] if srun_type() == "pmi2" or has_pmix else ["mpirun"]


def srun_type() -> str:
    """Return the value of srun's --mpi for the MPI library."""
    return "pmix" if _open_mpi_major_version() else "pmi2"


def windows_between_nodes() -> dict[str, str]:
    """Return variables with which windows reach other nodes over TCP."""
    if _open_mpi_major_version() != "4":
        return {}
    # Shared memory is named after the machine and the job, so the segments of virtual nodes would collide.
    return {"MPI4PY_RC_THREAD_LEVEL": "serialized", "OMPI_MCA_osc": "pt2pt,sm", "OMPI_MCA_btl": "tcp,self"}


@cache
def _open_mpi_major_version() -> str:
    """Return the major version of Open MPI, or '' for another library."""
    version = subprocess.run(["mpirun", "--version"], capture_output=True, text=True, check=True).stdout
    # Up to Open MPI 4, mpirun calls itself OpenRTE.
    found = re.search(r"\((?:Open MPI|OpenRTE)\) (\d+)", version)
    return found[1] if found else ""


LAUNCHER = f"srun --mpi={srun_type()}" if "srun" in library_launchers() else "mpirun"
"""Launcher of the tests on Slurm, as in the records."""
