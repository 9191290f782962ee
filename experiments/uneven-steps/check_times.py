"""Compares the times of `step_times` with those of real ranks whose simulators sleep; ten minutes.

mpirun -n 16 python experiments/uneven-steps/check_times.py runs/check-times
"""

import sys
from itertools import product
from pathlib import Path

from slow_steps import WORLD
from step_times import KINDS, METHODS, durations_s, ends_s

from galampi import load_job, open_run, train

MEAN_S, ROLLOUT_LENGTH, NUM_ROLLOUTS = 0.5, 32, 3

if __name__ == "__main__":
    num_env_steps = NUM_ROLLOUTS * ROLLOUT_LENGTH * WORLD.size
    for kind, method in product(KINDS, METHODS):
        kwargs = {"times": kind, "num_env_steps": num_env_steps, "mean_s": MEAN_S}
        settings = {
            "total_env_steps": num_env_steps,
            "environment.id": "Pendulum-v1",
            "environment.num_envs": 1,
            "environment.vectorization": "sync",
            "environment.own_process": False,
            "environment.wrappers": [{"wrapper": "slow_steps:Sleep", "kwargs": kwargs}],
            "gossip.method": method,
            "learner.preset": "ppo",
            "learner.rollout_length": ROLLOUT_LENGTH,
            "learner.stagger_episodes": False,
        }
        job, out = load_job(None, settings), Path(sys.argv[1], f"{kind}, {method}")
        train(job, out, quiet=True)
        if WORLD.rank == 0:
            durations = MEAN_S * durations_s(kind, 0, WORLD.size, num_env_steps)
            ends = ends_s(method, durations, lambda _: ROLLOUT_LENGTH)
            ranks = open_run(out).ranks
            computed = sum(ends[each.updates["env_steps"][-1] - 1, each.rank] for each in ranks)
            measured, cpu_s = (sum(each.updates[name][-1] for each in ranks) for name in ("time_s", "cpu_s"))
            print(f"{out.name}: {measured / computed:.3f} times as long; CPU {cpu_s / measured:.1%}", flush=True)
