"""This machine's processor, and the limits that control groups, as of a container or a batch job, set on this process.

Linux, Documentation/admin-guide: cgroup-v2.rst and cgroup-v1/memory.rst. Every group limits those below it.
"""

import os
import platform
import time
from collections.abc import Callable, Iterator
from functools import partial


def cpu_quota(root: str = "/") -> float | None:
    """Return the number of cores whose time this process may use; None without a limit."""
    quotas = []
    for read in _read_groups("cpu", root):
        words = read("cpu.max").split() or [*read("cpu.cfs_quota_us").split(), *read("cpu.cfs_period_us").split()]
        if len(words) == 2 and all(word.isdigit() for word in words) and int(words[1]):
            quotas.append(int(words[0]) / int(words[1]))
    return min(quotas, default=None)


def free_memory(root: str = "/") -> int | None:
    """Return the number of bytes that this process may still allocate; None without a limit."""
    free = []
    for read in _read_groups("memory", root):
        limit = read("memory.max") or read("memory.limit_in_bytes")
        used = read("memory.current") or read("memory.usage_in_bytes")
        if limit.strip().isdigit() and used.strip().isdigit():
            stat = dict(line.split() for line in read("memory.stat").splitlines())
            # Pages that only cache files can be dropped.
            cached = int(stat.get("total_inactive_file") or stat.get("inactive_file") or 0)
            free.append(max(0, int(limit) - int(used) + cached))
    return min(free, default=None)


def _read_groups(controller: str, root: str) -> Iterator[Callable[[str], str]]:
    """Yield a function that reads a file of each group of this process, from its own up to the root."""
    for line in _read(root, "proc/self/cgroup").splitlines():
        _, controllers, path = [*line.split(":", 2), "", ""][:3]
        if controllers and controller not in controllers.split(","):
            continue
        for mount in (controllers, controller) if controllers else ("", "unified"):
            top = os.path.normpath(os.path.join(root, "sys/fs/cgroup", mount))
            # In a container its own group may be the root, whatever the path says.
            folder = top if path.startswith("/..") else os.path.normpath(top + path)
            while folder.startswith(top):
                yield partial(_read, folder)
                folder = os.path.dirname(folder)


def _read(folder: str, name: str) -> str:
    try:
        with open(os.path.join(folder, name), encoding="utf-8", errors="replace") as file:
            return file.read()
    except OSError:
        return ""


def processor_name() -> str:
    """Return the name of the processor."""
    return processor_facts().get("model name") or platform.processor()


def processor_facts() -> dict[str, str]:
    """Return the fields of `/proc/cpuinfo` for the first core; empty on other systems than Linux."""
    lines = _read("/proc", "cpuinfo").split("\n\n")[0].splitlines()
    pairs = (line.split(":", 1) for line in lines if ":" in line)
    return {key.strip(): value.strip() for key, value in pairs}


def processor_and_date() -> dict[str, str]:
    """Return where and when a record is made."""
    return {"processor": processor_name(), "date": time.strftime("%Y-%m-%d")}
