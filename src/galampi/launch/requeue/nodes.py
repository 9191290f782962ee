"""Checks of a job's nodes before and after a start: shared memory, lost nodes, full disks, and lack of memory."""

import os
import re
import subprocess
from contextlib import suppress
from pathlib import Path

_LOG = Path("/proc/self/fd/2")
_OUT_OF_MEMORY = re.compile(rb"oom.kill event|: Out Of Memory|[Ee]xceeded (job|step) memory limit")
_OOM_COUNTERS = {"memory": "/sys/fs/cgroup/memory{}/memory.oom_control", "": "/sys/fs/cgroup{}/memory.events"}
_REMOVE_UNMAPPED = """for file in /dev/shm/mpich_shm_*; do
    if [[ -O $file ]] && ! grep -qsF "$file" /proc/[0-9]*/maps; then rm -f "$file"; fi
done"""


def remove_old_shared_memory() -> None:
    """Remove the files of a killed start. MPICH names them after the job's number, so they would break this start."""
    subprocess.call([*_on_each_node(), "bash", "-c", _REMOVE_UNMAPPED])


def is_node_lost() -> bool:
    """Return whether a node does not answer. Slurm notices that minutes after the ranks on other nodes."""
    command = ["timeout", "60", *_on_each_node(), "--overlap", "true"]
    return os.environ["SLURM_NNODES"] != "1" and subprocess.call(command) != 0


def _on_each_node() -> list[str]:
    return ["srun", "--mpi=none", f"--ntasks={os.environ['SLURM_NNODES']}", "--ntasks-per-node=1"]


def is_disk_full(folder: Path) -> bool:
    """Return whether a folder exists and takes no further MiB."""
    try:
        (folder / ".room").write_bytes(bytes(1 << 20))
    except OSError:
        return os.path.isdir(folder)
    finally:
        with suppress(OSError):
            (folder / ".room").unlink()
    return False


def has_run_out_of_memory(since_bytes: int) -> bool:
    """Return whether a rank was killed for lack of memory since the log had this size.

    Slurm writes such kills in a step to the log. Ranks of mpirun belong to this control group, which counts them.
    """
    with suppress(OSError):
        if _LOG.is_file():
            with _LOG.open("rb") as log:
                log.seek(since_bytes)
                if any(map(_OUT_OF_MEMORY.search, log)):
                    return True
    for controller, group in re.findall(r"^\d+:(memory|):(.*)", _read("/proc/self/cgroup"), re.MULTILINE):
        if re.search("^oom_kill [1-9]", _read(_OOM_COUNTERS[controller].format(group)), re.MULTILINE):
            return True
    return False


def _read(path: str) -> str:
    return Path(path).read_text(encoding="utf-8") if os.access(path, os.R_OK) else ""
