"""Gossip under Open MPI with UCX, which is its choice on InfiniBand. Here UCX runs over shared memory."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.limits import DEADLOCK_S

PROGRAM = Path(__file__).parents[1] / "support/ucx_program.py"
UCX = {
    "OMPI_MCA_pml": "ucx",
    "OMPI_MCA_osc": "ucx,sm",
    "OMPI_MCA_opal_common_ucx_tls": "any",
    "OMPI_MCA_opal_common_ucx_devices": "any",
    # With this transport a put needs the help of its target.
    "UCX_TLS": "posix,self",
    # Only every so many calls of MPI_Iprobe make progress. This number turns that delay into a deadlock.
    "OMPI_MCA_opal_common_ucx_progress_iterations": str(10**9),
}


@pytest.mark.library("conservation")
@pytest.mark.parametrize("thread_level", ["multiple", pytest.param("serialized", marks=pytest.mark.slow)])
def test_ranks_gossip_by_ucx_and_do_not_wait_for_a_suspended_rank(thread_level) -> None:
    if "(Open MPI) 5" not in subprocess.check_output(["mpirun", "--version"], text=True):
        pytest.skip("needs Open MPI 5")
    command = ["mpirun", "--timeout", f"{DEADLOCK_S:.0f}", "-n", "3", sys.executable, "-m", "mpi4py", PROGRAM]
    subprocess.run(command, env=os.environ | UCX | {"MPI4PY_RC_THREAD_LEVEL": thread_level}, check=True)
