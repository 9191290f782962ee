"""Free memory, and memory that a process keeps."""

import os
import subprocess
import sys

import pytest

from galampi.errors import UserError
from galampi.runtime import machine, memory

CODE = """
import sys
import psutil
import torch
from galampi.runtime.memory import keep_freed_memory
if "keep" in sys.argv:
    keep_freed_memory()
before = psutil.Process().memory_info().rss
several = [torch.ones(6_000_000) for _ in range(3)]
del several
print(psutil.Process().memory_info().rss - before)
"""


def kept_bytes(*arguments: str) -> int:
    done = subprocess.run([sys.executable, "-c", CODE, *arguments], capture_output=True, text=True, check=True)
    return int(done.stdout)


@pytest.mark.slow
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="asks the GNU C library")
def test_keep_freed_memory_keeps_pages() -> None:
    assert kept_bytes("keep") > 60e6
    assert kept_bytes() < 40e6


V2 = ("memory.max", "memory.current", "inactive_file")
V1 = ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file")


def write_group(path, names, *, limit, used, cached):
    path.mkdir(parents=True)
    for name, text in zip((*names[:2], "memory.stat"), (limit, used, f"anon 7\n{names[2]} {cached}"), strict=True):
        (path / name).write_text(f"{text}\n")


def write_membership(root, text):
    (root / "proc/self").mkdir(parents=True)
    (root / "proc/self/cgroup").write_text(text)


def test_free_memory_is_what_the_machine_of_a_batch_job_leave(tmp_path, monkeypatch):
    write_membership(tmp_path, "0::/slurm/job_7/step_0\n")
    write_group(tmp_path / "sys/fs/cgroup/slurm/job_7", V2, limit=1000, used=700, cached=100)
    write_group(tmp_path / "sys/fs/cgroup/slurm/job_7/step_0", V2, limit="max", used=650, cached=100)
    assert machine.free_memory(str(tmp_path)) == 400
    monkeypatch.setattr(memory, "free_memory", lambda: 400 << 20)
    memory.require_memory(399 << 20, "x")
    with pytest.raises(UserError, match="x: needs about 401 MiB of memory; 400 MiB are free"):
        memory.require_memory(401 << 20, "x")


def test_free_memory_in_machine_of_version_1(tmp_path):
    write_membership(tmp_path, "5:cpu,cpuacct:/a\n4:memory:/slurm/job_7\n0::/\n")
    write_group(tmp_path / "sys/fs/cgroup/memory/slurm/job_7", V1, limit=1000, used=900, cached=50)
    assert machine.free_memory(str(tmp_path)) == 150
    assert machine.free_memory(str(tmp_path / "nothing")) is None


@pytest.mark.parametrize(
    "variables",
    [
        {"SLURM_MEM_PER_NODE": "8"},
        {"SLURM_MEM_PER_CPU": "2", "SLURM_CPUS_ON_NODE": "4"},
        {"SLURM_MEM_PER_GPU": "4", "SLURM_GPUS_ON_NODE": "2"},
    ],
)
def test_memory_that_slurm_grants_counts_without_a_control_group(monkeypatch, caplog, variables):
    monkeypatch.setattr(os, "environ", variables)
    with pytest.raises(UserError, match="x: needs about 9 MiB of memory; Slurm grants the job 8 MiB"):
        memory.require_memory(9 << 20, "x")
    # This process alone takes more than the remaining 1 MiB.
    memory.require_memory(7 << 20, "x")
    assert "Slurm may end the job" in caplog.text


@pytest.mark.parametrize("granted", ["0", "", "100000000"])
def test_job_with_all_memory_of_its_node_is_not_limited(monkeypatch, caplog, granted):
    monkeypatch.setattr(os, "environ", {"SLURM_MEM_PER_NODE": granted})
    memory.require_memory(9 << 20, "x")
    assert not caplog.text
