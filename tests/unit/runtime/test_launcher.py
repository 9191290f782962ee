"""Processor cores of a process before MPI starts."""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from galampi.runtime import launcher
from galampi.runtime.launcher import own_cpus
from galampi.runtime.machine import cpu_quota


def test_own_cpus_without_sched_getaffinity(monkeypatch) -> None:
    """macOS has no `os.sched_getaffinity`."""
    monkeypatch.delattr(os, "sched_getaffinity")
    monkeypatch.setattr(os, "cpu_count", lambda: 3)
    assert own_cpus() == {0, 1, 2}
    monkeypatch.setattr(os, "cpu_count", lambda: None)
    assert own_cpus() == {0}


V1 = "2:cpuset:/\n1:cpu,cpuacct:/docker/abc\n"
V2 = "0::/pod/container\n"


@pytest.mark.parametrize(
    ("groups", "files", "cores"),
    [
        (V2, {}, None),
        (V2, {"pod/container/cpu.max": "max 100000", "pod/cpu.max": "max 100000"}, None),
        (V2, {"pod/container/cpu.max": "400000 100000", "pod/cpu.max": "150000 100000"}, 1.5),
        # Inside a container, the process's cgroup is the root, regardless of its path on the host.
        (V2, {"cpu.max": "200000 100000"}, 2.0),
        ("0::/../other\n", {"cpu.max": "200000 100000"}, 2.0),
        (V1, {"cpu,cpuacct/cpu.cfs_quota_us": "200000", "cpu,cpuacct/cpu.cfs_period_us": "100000"}, 2.0),
        (V1, {"cpu/docker/abc/cpu.cfs_quota_us": "50000", "cpu/docker/abc/cpu.cfs_period_us": "100000"}, 0.5),
        (V1, {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, None),
        (V1, {"cpuset/cpu.cfs_quota_us": "1", "cpuset/cpu.cfs_period_us": "100000"}, None),
        ("", {"cpu.max": "200000 100000"}, None),
    ],
)
def test_cpu_quota_is_the_lowest_of_all_parent_groups(tmp_path, groups, files, cores) -> None:
    for name, text in {"proc/self/cgroup": groups, **{f"sys/fs/cgroup/{name}": files[name] for name in files}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert cpu_quota(str(tmp_path)) == cores


@pytest.mark.parametrize(("quota", "cores"), [(None, 3), (2.0, 2), (1.5, 2), (0.3, 1), (64.0, 3)])
def test_quota_leaves_at_least_one_core(monkeypatch, quota, cores) -> None:
    monkeypatch.setattr(launcher, "own_cpus", lambda: frozenset({0, 1, 2}))
    monkeypatch.setattr(launcher, "cpu_quota", lambda: quota)
    assert launcher.num_cores() == cores


def test_child_of_a_rank_is_no_task_of_srun(monkeypatch) -> None:
    """With the id of a step, Open MPI 4 looks for Slurm's PMI, and aborts."""
    kept = {"SLURM_JOB_ID": "7", "SLURM_PROCID": "1"}
    monkeypatch.setattr(os, "environ", kept | {"SLURM_STEP_ID": "0", "SLURM_STEPID": "0"})
    launcher.forget_launcher()
    assert kept.items() == os.environ.items()


@pytest.fixture
def tasks():
    """Process ids of tasks of srun: a shell on a terminal, a script without one, and this process."""
    main, terminal = os.openpty()
    with ExitStack() as stack:
        found = {"itself": os.getpid()}
        for name, source in {"shell": terminal, "script": subprocess.DEVNULL}.items():
            process = stack.enter_context(subprocess.Popen(["sleep", "600"], stdin=source, start_new_session=True))
            stack.callback(process.kill)
            found[name] = process.pid
        yield found
    os.close(main)
    os.close(terminal)


@pytest.mark.parametrize(
    ("task", "variables", "size"),
    [
        ("shell", {}, 1),
        ("shell", {"PMI_SIZE": "8", "PMI_RANK": "0", "PMI_FD": "11"}, 1),
        ("shell", {"PMI_SIZE": "2", "PMI_FD": "11", "MPI_LOCALNRANKS": "2"}, 2),
        ("shell", {"OMPI_COMM_WORLD_SIZE": "2"}, 2),
        ("script", {}, 8),
        ("itself", {}, 8),
    ],
)
def test_command_in_the_shell_of_srun_is_one_process(monkeypatch, tasks, task, variables, size) -> None:
    step = {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "8", "SLURM_PTY_PORT": "1"}
    monkeypatch.setattr(os, "environ", step | {"SLURM_TASK_PID": str(tasks[task])} | variables)
    launcher.prepare_libraries()
    assert launcher.launched_size()[1] == size
    assert ("PMI_FD" in os.environ) == ("MPI_LOCALNRANKS" in variables)


# Like srun, it reads its options by getopt_long, succeeds after --version, and fails without a program.
SRUN = """#!/bin/sh
names=comment:,exact,exclusive::,job-name:,mpi:,nodelist:,oom-kill-step::,overlap,stepmgr,version,wait-for-children
given="$*"
eval set -- "$(getopt --options +D:J:K::ln:o: --longoptions "$names,whole,of-a-plugin" -- "$@")"
while [ "$1" != -- ]; do
    case $1 in --version) exit ;; -[DJno] | --comment | --job-name | --mpi | --nodelist) shift ;; esac
    shift
done
[ $# -gt 1 ] && echo "$given"
"""


@pytest.mark.parametrize(
    ("given", "passed"),
    [
        ("--exclusive -n 2 ls", "-n 2 ls"),
        ("-J test -D / --exact --exclusive=user ls -l", "-J test -D / ls -l"),
        ("--overlap /bin/ls --exact", "--overlap /bin/ls --exact"),
        ("--job-name env --exact ls", "--job-name env ls"),
        ("--job env -lJ ls --exact -o /bin/ls --exclusive ls --exact", "--job env -lJ ls -o /bin/ls ls --exact"),
        ("--comment --exact --exact --mpi=none ls --exact", "--comment --exact --mpi=none ls --exact"),
        ("-D /bin -n2 ./ls --exact", "-D /bin -n2 ./ls --exact"),
        ("-Jenv -lK solver --exact", "-Jenv -lK solver --exact"),
        ("--exact -- ls --exact", "-- ls --exact"),
        ("--oom-kill-step --exact --stepmgr --exclusive ls --exact", "--oom-kill-step --stepmgr ls --exact"),
        ("--wait-for-children ls --exact", "--wait-for-children ls --exact"),
        ("--of-a-plugin --exclus --overl --exa ls --exact", "--of-a-plugin --overl ls --exact"),
    ],
)
def test_srun_of_a_solver_does_not_choose_its_own_cores(tmp_path, given, passed) -> None:
    (tmp_path / "srun").write_text(SRUN)
    (tmp_path / "srun").chmod(0o755)
    variables = {"GALAMPI_SRUN": str(tmp_path / "srun"), "SLURMD_NODENAME": "n2", "PATH": os.defpath}
    command = [Path(launcher.__file__).with_name("launchers") / "srun", *given.split()]
    assert subprocess.check_output(command, env=variables, text=True) == f"--nodelist=n2 --whole {passed}\n"
