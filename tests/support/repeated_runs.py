"""Trains several repeatable jobs, and prints checksums of their results: `mpirun -n 3 python FILE FOLDER SLOW_RANK`."""

import json
import sys
import time
import zlib
from pathlib import Path

from mpi4py import MPI

from galampi import load_job, open_run, train
from galampi.results.checkpoint import load_checkpoint

A2C = {"learner.preset": "a2c", "total_env_steps": 900}
JOBS = {
    "ppo": {"environment.id": "Pendulum-v1", "environment.max_episode_steps": 30},
    "a2c on a ring": A2C | {"gossip.topology": "ring"},
    "gala": A2C | {"gossip.method": "gala", "gossip.peers": "all"},
    "compressed": {"gossip.message": "int8", "gossip.topology": "complete"},
    "rounds": {"gossip.rounds": 3, "gossip.every": 2, "gossip.message": "int8", "gossip.drop_probability": 0.2},
    "workers": A2C | {"environment.num_workers": 2},
    "goal": {"environment.max_episode_steps": 2, "stop_at_return": 2, "total_env_steps": 10**9},
    "allreduce": A2C | {"gossip.method": "allreduce"},
    "none": A2C | {"gossip.method": "none"},
}
COMMON = {"environment.id": "CartPole-v1", "environment.num_envs": 2, "total_env_steps": 1200}
COMMON |= {"gossip.repeatable": True, "learner.learning_rate_schedule": "linear"}


def checksums(out):
    for rank in open_run(out).ranks:
        arrays = [load_checkpoint(out / f"checkpoint/{rank.path.name}")["learner"]["z"]]
        for table in (rank.updates, rank.episodes, rank.messages):
            arrays += [column for name, column in table.read().items() if not name.endswith("_s")]
        yield [zlib.crc32(array.tobytes()) for array in arrays]


if __name__ == "__main__":
    rank, found = MPI.COMM_WORLD.rank, {}
    delay_s = 0.01 * (rank == int(sys.argv[2]))
    for name, settings in JOBS.items():
        job = load_job(None, COMMON | settings)
        out, outcome = train(job, Path(sys.argv[1], name), callback=lambda _: time.sleep(delay_s), quiet=True)
        assert outcome.status == "finished"
        found[name] = list(checksums(out)) if rank == 0 else None
    if rank == 0:
        print(json.dumps(found))
