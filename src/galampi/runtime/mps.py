"""NVIDIA's Multi-Process Service (MPS), under which the ranks of a node compute side by side on their GPUs.

The first rank of a node starts this file as a program, which runs the daemon of MPS. The program reads a pipe from that
rank. However the rank ends, the pipe closes; the program then ends the daemon, and removes its folder.
"""

import math
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING

from galampi.errors import UserError

if TYPE_CHECKING:
    from mpi4py import MPI

_CONTROL, _FOLDER = "nvidia-cuda-mps-control", "CUDA_MPS_PIPE_DIRECTORY"
_START_TIMEOUT_S = 20.0
_STOP_SIGNALS = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2
_servers: list[subprocess.Popen[bytes]] = []
"""The program that this process has started. The reference keeps its pipe open."""


def is_mps_running() -> bool:
    """Return whether CUDA would find a daemon of MPS. Local."""
    return Path(os.environ.get(_FOLDER, "/tmp/nvidia-mps"), "control").exists()


def start_mps(comm: MPI.Intracomm) -> None:
    """Start a daemon on each node that has none, and let its ranks use it. Collective over comm; CUDA must come later.

    Raises:
        UserError: On every rank, if MPS is missing or does not start on some node.
    """
    from mpi4py import MPI

    from galampi.runtime.errors_of_ranks import raise_on_all_ranks

    node = comm.Split_type(MPI.COMM_TYPE_SHARED)
    assert isinstance(node, MPI.Intracomm)
    is_running, gpus, folder = node.bcast(is_mps_running()), list[str](), ""
    with raise_on_all_ranks(comm):
        gpus = [] if is_running else _find_gpus()
    gpus = list(dict.fromkeys(node.allreduce(gpus)))
    with raise_on_all_ranks(comm):
        folder = _start_daemon(gpus) if gpus and node.rank == 0 else ""
    if folder := node.bcast(folder):
        os.environ[_FOLDER] = folder
        # The daemon numbers its GPUs anew, so the numbers of Slurm or of the user would be wrong.
        os.environ.pop("CUDA_VISIBLE_DEVICES", None)
        # A rank may use twice its share of a GPU, because the ranks do not all compute at the same time.
        percentage = min(200 // math.ceil(node.size / len(gpus)), 100)
        os.environ.setdefault("CUDA_MPS_ACTIVE_THREAD_PERCENTAGE", str(max(percentage, 1)))
    node.Free()


def _find_gpus() -> list[str]:
    """Return the UUIDs of the GPUs that this rank may use, without starting CUDA."""
    problem = f"device is 'cuda-mps', but MPS is not available on {socket.gethostname()}"
    if not shutil.which(_CONTROL):
        raise UserError(f"{problem}: {_CONTROL} is missing; load CUDA, or set device to 'cuda'")
    if (torch := sys.modules.get("torch")) and torch.cuda.is_initialized():
        raise UserError(f"{problem}: this program has used CUDA before it trains; train first, or start MPS yourself")
    given = os.environ.get("CUDA_VISIBLE_DEVICES")
    if given == "":
        raise UserError(f"{problem}: CUDA_VISIBLE_DEVICES is empty, which hides all GPUs")
    if given and given.startswith(("GPU-", "MIG-")):
        return given.split(",")
    command = ["nvidia-smi", *([f"--id={given}"] if given else []), "--query-gpu=uuid", "--format=csv,noheader"]
    listed = subprocess.run(command, capture_output=True, text=True, check=False)
    if listed.returncode or not listed.stdout.split():
        raise UserError(f"{problem}: nvidia-smi says: {' '.join(listed.stdout.split())}")  # Its errors go to stdout.
    return listed.stdout.split()


def _start_daemon(gpus: list[str]) -> str:
    """Start a daemon for some GPUs, and return its folder once it listens."""
    # The folder holds UNIX sockets, so it must be local to the node, and have a short path.
    folder = tempfile.mkdtemp(prefix="galampi-mps-", dir="/tmp")
    variables = {_FOLDER: folder, "CUDA_MPS_LOG_DIRECTORY": folder, "CUDA_VISIBLE_DEVICES": ",".join(gpus)}
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        # Slurm signals all processes of a job, but the ranks need MPS until they have saved. Children inherit the mask.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
        try:
            command, environment = (sys.executable, "-m", __name__), os.environ | variables
            server = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=log, stderr=log, env=environment, start_new_session=True
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
        _servers.append(server)
        deadline_s = time.monotonic() + _START_TIMEOUT_S
        while not Path(folder, "control").exists():
            if server.poll() is not None or time.monotonic() > deadline_s:
                log.seek(0)
                reason = " ".join(log.read().split()) or "it gave no reason"
                raise UserError(f"MPS did not start on {socket.gethostname()}: {reason}")
            time.sleep(0.02)
    return folder


def _serve(folder: str) -> None:
    """Run the daemon until standard input ends, and then remove its folder."""
    daemon = subprocess.Popen([_CONTROL, "-f"], stdin=subprocess.DEVNULL)

    def quit_at_end() -> None:
        os.read(0, 1)
        # `quit` lets the daemon wait for its clients. A daemon that does not listen has none.
        if subprocess.run([_CONTROL], input=b"quit\n", check=False).returncode:
            daemon.kill()

    threading.Thread(target=quit_at_end, daemon=True).start()
    daemon.wait()
    shutil.rmtree(folder)


if __name__ == "__main__":
    _serve(os.environ[_FOLDER])
