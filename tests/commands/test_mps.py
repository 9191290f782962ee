"""The start and the end of NVIDIA's Multi-Process Service, with stand-ins for its programs."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from support.limits import DEADLOCK_S

pytestmark = [pytest.mark.more, pytest.mark.one_mpi]

# The daemon (-f) listens on the socket `control`. It ends at a signal, and at the command `quit`.
CONTROL = f"""#!{sys.executable} -S
import os, socket, sys
if "FAILURE" in os.environ:
    sys.exit(os.environ["FAILURE"])
os.chdir(os.environ["CUDA_MPS_PIPE_DIRECTORY"])
control = socket.socket(socket.AF_UNIX)
if sys.argv[1:] != ["-f"]:
    control.connect("control")
    control.send(input().encode())
    sys.exit()
print(os.getpid(), os.getppid(), os.environ["CUDA_VISIBLE_DEVICES"], file=open("daemon", "w"), flush=True)
control.bind("control")
control.listen()
assert control.accept()[0].recv(9) == b"quit"
open(sys.argv[0] + ".has-quit", "w")
"""
# Like the real program, it prints a header unless told not to, and writes errors to stdout. Codes: 2 for an invalid
# argument, 6 for an unknown GPU.
NVIDIA_SMI = """#!/bin/bash
ids=0,1,2,3 header=uuid
for word; do
    case $word in
    --id=*) ids=${word#*=} ;;
    --format=csv,noheader) header= ;;
    --format=csv | --query-gpu=uuid) ;;
    *) echo "Invalid combination of input arguments."; exit 2 ;;
    esac
done
if [[ ! $ids =~ ^[0-3](,[0-3])*$ ]]; then echo "No devices were found"; exit 6; fi
printf '%s\\n' $header $(printf 'GPU-%s ' ${ids//,/ })"""
RANK = """
import json, os, sys
from mpi4py import MPI
from galampi.errors import UserError
from galampi.runtime.mps import start_mps

comm = MPI.COMM_WORLD
try:
    start_mps(comm)
    start_mps(comm)  # A script may train several times.
    found = {name: value for name, value in os.environ.items() if name.startswith("CUDA_")} | {"pid": os.getpid()}
except UserError as error:
    found = str(error)
if found := comm.gather(found):
    print(json.dumps(found), flush=True)
    sys.stdin.readline()
comm.Barrier()
"""


@pytest.fixture
def start(tmp_path):
    """Return a function that starts ranks, and returns what each has found."""
    for name, text in {"nvidia-cuda-mps-control": CONTROL, "nvidia-smi": NVIDIA_SMI}.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    launchers = []

    def start_ranks(num_ranks, **variables):
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("CUDA_")}
        environment = inherited | {"PATH": f"{tmp_path}:{os.environ['PATH']}"} | variables
        command = "mpirun", "-n", str(num_ranks), sys.executable, "-c", RANK
        launchers.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment))
        return json.loads(launchers[-1].stdout.readline())

    yield start_ranks
    for launcher in launchers:
        launcher.communicate(b"\n", DEADLOCK_S)


@pytest.mark.parametrize(
    ("given", "uuids", "percentage"),
    [
        ("3", "GPU-3", "66"),
        ("1,3", "GPU-1,GPU-3", "100"),
        (None, "GPU-0,GPU-1,GPU-2,GPU-3", "100"),
        ("MIG-5", "MIG-5", "66"),
    ],
)
def test_ranks_share_one_daemon_for_the_gpus_of_the_job(start, given, uuids, percentage) -> None:
    ranks = start(3, **({"CUDA_VISIBLE_DEVICES": given} if given else {}))
    (folder,) = {rank["CUDA_MPS_PIPE_DIRECTORY"] for rank in ranks}
    assert Path(folder, "daemon").read_text().split()[2] == uuids
    assert [rank.get("CUDA_VISIBLE_DEVICES") for rank in ranks] == [None] * 3
    assert [rank["CUDA_MPS_ACTIVE_THREAD_PERCENTAGE"] for rank in ranks] == [percentage] * 3


def test_daemon_outlives_stop_signals_and_quits_after_a_kill(start, tmp_path) -> None:
    first = start(2)[0]
    folder = Path(first["CUDA_MPS_PIPE_DIRECTORY"])
    for pid in (folder / "daemon").read_text().split()[:2]:
        for each in (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT):
            psutil.Process(int(pid)).send_signal(each)
    os.kill(first["pid"], signal.SIGKILL)
    deadline_s = time.monotonic() + DEADLOCK_S
    while folder.exists():
        assert time.monotonic() < deadline_s
        time.sleep(0.02)
    assert (tmp_path / "nvidia-cuda-mps-control.has-quit").exists()


@pytest.mark.parametrize(
    ("variables", "reason"),
    [
        ({"FAILURE": "no driver"}, "no driver"),
        ({"CUDA_VISIBLE_DEVICES": "7"}, "No devices were found"),
        ({"CUDA_VISIBLE_DEVICES": ""}, "is empty"),
        ({"PATH": str(Path(sys.executable).parent)}, "nvidia-cuda-mps-control is missing"),
    ],
)
def test_all_ranks_get_the_reason_why_mps_does_not_start(start, variables, reason) -> None:
    assert [reason in line for line in start(2, **variables)] == [True, True]
