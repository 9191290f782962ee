"""Program for three ranks: trains jobs with and without GPUs, and writes how far their policies differ.

Its arguments are a folder, and 1 to emulate the GPU.
"""

import json
import sys
from pathlib import Path
from unittest.mock import patch

import numpy as np
from mpi4py import MPI

from galampi import load_job, open_run, train
from galampi.policies.stored_policy import find_policy
from support import emulated_gpu

COMM = MPI.COMM_WORLD
JOB = {"environment.id": "CartPole-v1", "environment.num_envs": 2, "learner.preset": "a2c", "total_env_steps": 240}
IN_STEP, MIXED = {"gossip.repeatable": True}, ("cuda:0", "cpu", "cuda:0")
TASKS = [{"name": name, "id": "CartPole-v1"} for name in "abc"]
CASES = {
    "push-sum": (IN_STEP, MIXED),
    "gala": (IN_STEP | {"gossip.method": "gala"}, MIXED),
    "compressed": (IN_STEP | {"gossip.message": "bfloat16"}, MIXED),
    "local": (
        IN_STEP | {"environment.tasks": TASKS, "environment.task_placement": "by-rank", "gossip.local": ["value"]},
        MIXED,
    ),
    "allreduce": ({"gossip.method": "allreduce"}, ("cuda:0",) * 3),
    "allreduce on both devices": ({"gossip.method": "allreduce"}, MIXED),
}


def parameters_after(settings, devices, out):
    with patch("galampi.training.learning_setup.resolve_device", return_value=devices[COMM.rank]):
        train(load_job(None, JOB | settings), out, quiet=True)
    return find_policy(out).z[: open_run(out).attributes["num_parameters"]]


if __name__ == "__main__":
    folder, errors = Path(sys.argv[1]), {}
    if sys.argv[2] == "1":
        emulated_gpu.pytest_configure()
    first = parameters_after({"total_env_steps": 30, "learner.learning_rate": 1e-12}, ["cpu"] * 3, folder / "first")
    for k, (name, (settings, devices)) in enumerate(CASES.items()):
        expected = parameters_after(settings, ["cpu"] * 3, folder / f"host-{k}")
        found = parameters_after(settings, devices, folder / f"gpu-{k}")
        errors[name] = float(np.linalg.norm(found - expected) / np.linalg.norm(expected - first))
    parameters_after(
        {"gossip.delay_updates": 1}, MIXED, folder / "out-of-step"
    )  # Its end checks that no weight is lost.
    if COMM.rank == 0:
        (folder / "errors.json").write_text(json.dumps(errors))
        print(errors)
