"""Gossip under Open MPI with UCX, which is its choice on InfiniBand. Here UCX runs over shared memory or TCP.

Without UCX, Open MPI has another component for windows, which runs over TCP here.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.limits import DEADLOCK_S

PROGRAMS = Path(__file__).parents[1] / "support"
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
    variables = UCX | {"UCX_TLS": f"{transport},self"} if transport else WITHOUT_UCX
    run(3, "ucx_program.py", "ucx" if transport else "rdma", MPI4PY_RC_THREAD_LEVEL=thread_level, **variables)


@pytest.mark.library("conservation")
@pytest.mark.slow
def test_rank_that_a_frozen_one_cuts_off_waits_for_it_and_then_goes_on() -> None:
    run(2, "cut_off_program.py", UCX_TLS="tcp,self", **UCX)


def run(num_ranks, program, *arguments, **variables) -> None:
    if "(Open MPI) 5" not in subprocess.check_output(["mpirun", "--version"], text=True):
        pytest.skip("needs Open MPI 5")
    command = ["mpirun", "--timeout", f"{DEADLOCK_S:.0f}", "-n", str(num_ranks), sys.executable, "-m", "mpi4py"]
    subprocess.run([*command, PROGRAMS / program, *arguments], env=os.environ | variables, check=True)
