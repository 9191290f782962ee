"""Program that steps emulators with random actions, without a learner.

Started as `mpirun -n N python -m speed.emulators SETTINGS`, SETTINGS being JSON: `cores`, one for each
rank, `environment`, `num_envs` of each rank, and `seconds`. Rank 0 prints the env steps a second of all ranks as JSON.
"""

import json
import os
import sys
import time

import numpy as np

from galampi.runtime.launcher import launched_rank


def main() -> None:
    """Measure env steps per second."""
    settings = json.loads(sys.argv[1])
    rank, num_envs = launched_rank(), settings["num_envs"]
    os.sched_setaffinity(0, {settings["cores"][rank]})

    from mpi4py import MPI

    from galampi.environments import make_simulators
    from galampi.job import EnvironmentSettings

    environment = EnvironmentSettings(id=settings["environment"], num_envs=num_envs)
    simulators = make_simulators(environment, seed=rank * num_envs, num_threads=1, life_ends_return="auto")
    simulators.reset()
    rng = np.random.default_rng(rank)
    simulators.step(rng.integers(6, size=num_envs))
    MPI.COMM_WORLD.Barrier()
    num_steps, start_s = 0, time.monotonic()
    while (elapsed_s := time.monotonic() - start_s) < settings["seconds"]:
        simulators.step(rng.integers(6, size=num_envs))
        num_steps += num_envs
    steps_per_s = MPI.COMM_WORLD.reduce(num_steps / elapsed_s)
    if rank == 0:
        print(json.dumps({"steps_per_s": steps_per_s}), flush=True)
    simulators.close()


if __name__ == "__main__":
    main()
