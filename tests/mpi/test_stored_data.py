"""Resumes keep what a run has stored, and a new run in its folder finds none of it."""

import os
import random
import time

import h5py
import numpy as np
import pytest
from support.commands import JOBS

pytestmark = [pytest.mark.more, pytest.mark.one_mpi]

JOB = {
    "modules_folder": str(JOBS),
    "learner": {"preset": "a2c", "rollout_length": 4},
    "environment": {
        "id": "support.task_envs:Site",
        "num_envs": 2,
        "own_process": False,
        "task_placement": "by-rank",
        "tasks": [{"name": "a", "kwargs": {"pay": 1}}, {"name": "b", "kwargs": {"pay": 2}}],
    },
}
OF_NEWEST_START = {"cpus", "num_threads", "out_peers", "tasks"}


def read_all(path):
    """Return the attributes and the columns of a rank's file, by their paths."""
    with h5py.File(path) as file:
        found = {name: value for name, value in file.attrs.items() if name not in OF_NEWEST_START}

        def visit(name, item):
            found.update({f"{name}@{key}": item.attrs[key] for key in item.attrs if not key.endswith("_LIST")})
            if isinstance(item, h5py.Dataset) and item.ndim:
                found[f"/{name}"] = item[()]

        file.visititems(visit)
    return found


@pytest.mark.mpi(ranks=3)
@pytest.mark.parametrize("seed", [0, 1])
def test_resumes_on_any_numbers_of_ranks_change_nothing_that_is_stored(comm, tmp_path, seed) -> None:
    from galampi import load_job, train

    out, stored, chance = comm.bcast(tmp_path / "run"), {}, random.Random(seed)
    for number, num_ranks in enumerate([*chance.sample([1, 2, 3], 3), *chance.sample([1, 2, 3], 3)], 1):
        part = comm.Split(comm.rank < num_ranks)
        if comm.rank < num_ranks:
            job = JOB | {"gossip": {"method": "fedavg:FedAvg", "period": 2}, "total_env_steps": 200 * number}
            train(load_job(None, job), out, resume="auto", comm=part, quiet=True)
        all_done = comm.Ibarrier()
        while not all_done.Test():
            time.sleep(0.01)
        now = {(path.name, key): value for path in out.glob("rank-*.h5") for key, value in read_all(path).items()}
        for (file, key), before in stored.items():
            kept = now[file, key][: len(before)] if key.startswith("/") else now[file, key]
            np.testing.assert_array_equal(kept, before, f"{file} {key}")
        stored = now
        comm.Barrier()
    assert all(len(stored["rank-0001.h5", key]) for key in ("/episodes/task", "/episodes/task_"))
    assert len(stored["rank-0001.h5", "/updates/method.drift"])


@pytest.mark.mpi(ranks=2)
def test_anew_moves_all_files_of_the_old_run(comm, tmp_path) -> None:
    from galampi import load_job, train

    out, job = comm.bcast(tmp_path / "run"), JOB | {"total_env_steps": 400}
    train(load_job(None, job | {"gossip.local": ["policy"]}), out, quiet=True)
    before = comm.allgather(set(os.listdir(out)))[0]
    train(load_job(None, job), out, resume="anew", quiet=True)
    assert "local" in before and set(os.listdir(out / "before-1")) == before - {"lock"}
