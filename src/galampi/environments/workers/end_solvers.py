"""Ends the programs that simulators have started. Each worker leads a POSIX session, by which they are found."""

import os
import subprocess
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import psutil

EXIT_TIMEOUT_S = 5
"""Time that a worker has to close its simulators."""
KILL_TIMEOUT_S = 2
_GUARD = f"""
trap '' HUP INT TERM USR1 USR2
read -r line
sleep {EXIT_TIMEOUT_S + 1}
kill -s TERM -- "-$WORKER" && sleep {2 * KILL_TIMEOUT_S} && kill -s KILL -- "-$WORKER"
[ -z "$FOLDER" ] || rm -rf -- "$FOLDER"
"""


def find_programs(workers: Collection[int]) -> set[psutil.Process]:
    """Return the other members of some workers' sessions, and all descendants.

    Both are needed: a child may have started its own session, and an orphan is no longer a descendant.
    """
    found: set[psutil.Process] = set()
    for pid in psutil.pids():
        with suppress(OSError, psutil.Error):
            if os.getsid(pid) in workers and (process := psutil.Process(pid)) not in found:
                found |= {process, *process.children(recursive=True)}
    return {process for process in found if process.pid not in workers}


def end_programs(programs: Collection[psutil.Process]) -> None:
    """End programs, and wait until their ports and files are free.

    SIGTERM comes first: the tasks of `srun` are not its descendants, so only `srun` itself can end them.
    """
    for send_signal in (psutil.Process.terminate, psutil.Process.kill):
        for process in programs:
            with suppress(psutil.Error):
                send_signal(process)
        deadline_s = time.monotonic() + KILL_TIMEOUT_S
        while any(map(_is_running, programs)) and time.monotonic() < deadline_s:
            time.sleep(0.01)


def start_guard(worker: int, folder: Path | None) -> subprocess.Popen[bytes]:
    """Start a shell that ends a worker's process group and removes its folder if this process dies.

    The worker cannot do that if it is killed too, or hangs in compiled code.
    """
    return subprocess.Popen(
        ["sh", "-c", _GUARD],
        env={"PATH": os.defpath, "WORKER": str(worker), "FOLDER": str(folder or "")},
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )


def _is_running(process: psutil.Process) -> bool:
    try:
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    except psutil.Error:
        return False
