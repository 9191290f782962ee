"""Ways in which Slurm interrupts a job, each with a job and nodes of its own."""

import threading
from contextlib import nullcontext
from pathlib import Path

import psutil

# This job is slow enough to be interrupted, and runs at full speed after a requeue (slow_env.py).
JOB = """
name = "interrupted"
precision = "float32"
total_env_steps = 4000
[environment]
id = "support.slow_env:Slow-v0"
vectorization = "sync"
own_process = false
num_envs = 4
[checkpoint]
every_updates = 5
[record]
sketch_size = 64
"""
EVENTS = ("limit", "requeue", "preempt", "preempt-notice", "node", "launcher")
# Every event, and every launcher on one node and on two, at least once.
LIKELY = {
    ("limit", 1, "srun"),
    ("requeue", 2, "srun"),
    ("preempt", 1, "srun"),
    ("node", 2, "srun"),
    ("launcher", 1, "srun"),
    ("limit", 1, "mpirun"),
    ("requeue", 1, "mpirun"),
    ("preempt-notice", 2, "mpirun"),
    ("node", 1, "mpirun"),
    ("launcher", 2, "mpirun"),
}
# The MPI library matters where its launcher or its ranks get a signal, or lose each other.
OF_OPEN_MPI = {("limit", 1, "mpirun"), ("requeue", 2, "srun"), ("requeue", 1, "mpirun"), ("launcher", 2, "mpirun")}
# Cases that are not marked slow. None reloads the controller's configuration, because that blocks all Slurm commands.
QUICK = {("limit", 1, "srun"), ("launcher", 2, "mpirun"), ("requeue", 1, "mpirun"), ("node", 1, "mpirun")}
# Nodes by event and number of nodes. The last node is preempted or killed; its lock keeps other cases off it.
# n1 and n2 are never preempted or killed.
NODES = {("preempt", 1): ("n3",), ("preempt", 2): ("n1", "n4"), ("node", 1): ("n5",), ("node", 2): ("n2", "n6")}
victims = {nodes[-1]: threading.Lock() for nodes in NODES.values()}
# The preemption notice is one setting for the whole cluster.
notice = threading.Lock()


def interrupt(cluster, event: str, num_nodes: int, launcher: str, folder: Path) -> dict[str, str]:
    """Submit a job, interrupt it, and wait for its end; return Slurm's description of it."""
    nodes = NODES.get((event.removesuffix("-notice"), num_nodes), ("n1", "n2")[:num_nodes])
    with victims.get(nodes[-1], nullcontext()):
        return interrupt_on(cluster, event, nodes, launcher, folder)


def interrupt_on(cluster, event: str, nodes: tuple[str, ...], launcher: str, folder: Path) -> dict[str, str]:
    folder.mkdir(parents=True)
    (folder / "job.toml").write_text(JOB)
    out = folder / "run"
    job_id = cluster.submit(
        folder / "job.toml",
        *("--out", out, "--launcher", launcher, "--nodelist", ",".join(nodes)),
        *("--nodes", len(nodes), "--ntasks-per-node", 2 // len(nodes), "--partition", "low"),
        *("--time", 10, "--notice-s", 170, "--save-signal", "USR2" if event == "limit" else "USR1"),
    )
    # Wait for a checkpoint from training, which moves the initial checkpoint to `previous`.
    cluster.wait_for(lambda: len(list((out / "checkpoint/previous").glob("rank-*.h5"))) == 2)
    if event == "limit":
        # The notice is due at once, the limit in two or three minutes. Slurm checks every 30 s.
        cluster.call("scontrol", "update", f"JobId={job_id}", "TimeLimit=3")
    elif event == "requeue":
        cluster.call("scontrol", "requeue", job_id)
    elif event == "launcher":
        launcher_of(cluster, job_id, launcher).kill()
    elif event.startswith("preempt"):
        with notice:
            cluster.control("notice", "on" if event == "preempt-notice" else "off")
            cluster.call(
                *("sbatch", "--partition=high", "--exclusive", f"--nodelist={nodes[-1]}", "--output=/dev/null"),
                *("--wrap", "true"),
            )
            cluster.wait_for(lambda: restarts(cluster, job_id) or "T" in cluster.job(job_id).get("PreemptTime", ""))
    else:
        cluster.control("node", nodes[-1], "kill")
        cluster.wait_for(lambda: restarts(cluster, job_id))
        cluster.control("node", nodes[-1], "start")
    cluster.wait_for(lambda: restarts(cluster, job_id))
    if event == "limit":
        cluster.call("scontrol", "update", f"JobId={job_id}", "TimeLimit=10")
    cluster.wait_for_end(job_id)
    # No process of the job remains on any node, from this start or an earlier start.
    cluster.wait_for(lambda: not cluster.processes(job_id))
    return cluster.job(job_id)


def launcher_of(cluster, job_id: str, launcher: str) -> psutil.Process:
    """Return the launcher that the batch file started, and not its child processes."""
    # Open MPI's mpirun becomes prterun.
    names = {launcher, "prterun"}
    found = {process.pid: process for process in cluster.processes(job_id) if process.name() in names}
    (first,) = (process for process in found.values() if process.ppid() not in found)
    return first


def restarts(cluster, job_id: str) -> int:
    return int(cluster.job(job_id)["Restarts"])
