"""Gossip under Open MPI with UCX, which is its choice on InfiniBand. Here UCX runs over shared memory or TCP.

Without UCX, Open MPI has another component for windows, which runs over TCP here.
"""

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
    # Only every so many calls of MPI_Iprobe make progress. This number turns that delay into a deadlock.
    "OMPI_MCA_opal_common_ucx_progress_iterations": str(10**9),
}
WITHOUT_UCX = {
    "OMPI_MCA_pml": "ob1",
    "OMPI_MCA_osc": "rdma,sm",
    "OMPI_MCA_btl": "tcp,self",
    "OMPI_MCA_btl_tcp_if_include": "lo",
}


@pytest.mark.library("conservation")
@pytest.mark.parametrize(
    ("transport", "thread_level"),
    [
        ("posix", "multiple"),
        pytest.param("", "multiple", marks=pytest.mark.more, id="without-ucx"),
        pytest.param("posix", "serialized", marks=pytest.mark.slow),
        pytest.param("tcp", "multiple", marks=pytest.mark.slow),
    ],
)
def test_ranks_gossip_by_ucx_and_do_not_wait_for_a_suspended_rank(transport, thread_level) -> None:
    """With both transports a put needs the help of its target. With TCP, closing a connection needs it too."""
    if "(Open MPI) 5" not in subprocess.check_output(["mpirun", "--version"], text=True):
        pytest.skip("needs Open MPI 5")
    command = ["mpirun", "--timeout", f"{DEADLOCK_S:.0f}", "-n", "3", sys.executable, "-m", "mpi4py", PROGRAM]
    command.append("ucx" if transport else "rdma")
    variables = UCX | {"UCX_TLS": f"{transport},self"} if transport else WITHOUT_UCX
    subprocess.run(command, env=os.environ | variables | {"MPI4PY_RC_THREAD_LEVEL": thread_level}, check=True)
