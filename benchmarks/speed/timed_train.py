"""Program that trains for some seconds on given cores, and measures its memory and start-up time.

Started as `mpirun -n N python -m speed.timed_train SETTINGS`, SETTINGS being JSON:

| setting | meaning |
|---|---|
| `launched_at` | Unix time at which the command was started, s |
| `settling_s` | time after the first update that is not measured, s |
| `seconds` | measured time after that, s; longer if it has fewer than `MIN_UPDATES` updates |
| `cores` | rank r runs on `cores[r % len(cores)]` |
| `disturbance` | arguments of `Disturbance` |
| `out` | folder of the run |
| `job` | settings that override the defaults |

Rank 0 prints `pss_bytes` of the largest rank and `first_update_s` of the last one as one line of JSON.
"""

import json
import math
import os
import signal
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import psutil
from faults import stop_for

from galampi.job import load_job
from galampi.runtime.launcher import launched_rank
from galampi.runtime.mpi_start import heavy_imports
from speed.disturbance import Disturbance

if TYPE_CHECKING:
    from galampi.learning.rollouts.rollout import Episode, Rollout

MIN_UPDATES = 3
"""Minimum number of measured updates, on a slow machine too."""


def main() -> int:
    """Train, and return the exit code."""
    settings = json.loads(sys.argv[1])
    disturbance = Disturbance(**settings["disturbance"])
    rank = launched_rank()
    random = np.random.default_rng(rank)
    # torch counts the available cores when it is imported.
    os.sched_setaffinity(0, {settings["cores"][rank % len(settings["cores"])]})

    with heavy_imports():
        from mpi4py import MPI

        from galampi.learning.rollouts.collector import RolloutCollector
        from galampi.training import train

    num_rollouts = num_settled = pss_bytes = 0
    first_update_s, settled_s, awake_since_s = 0.0, math.inf, 0.0
    collect = RolloutCollector.collect

    def timed_collect(collector: RolloutCollector, *hooks: Any) -> tuple[Rollout, list[Episode]]:
        """Collect a rollout, which begins when the update before it has ended."""
        nonlocal num_rollouts, num_settled, pss_bytes, first_update_s, settled_s, awake_since_s
        num_rollouts += 1
        if num_rollouts == 2:
            first_update_s = time.time() - settings["launched_at"]
            settled_s = time.monotonic() + settings["settling_s"]
            if rank == disturbance.stopped_rank:
                stop_for(os.getpid(), disturbance.stop_s, after_s=disturbance.stop_after_s)
        num_settled += time.monotonic() >= settled_s
        if num_settled > MIN_UPDATES and time.monotonic() >= settled_s + settings["seconds"] and not pss_bytes:
            pss_bytes = psutil.Process().memory_full_info().pss
            os.kill(os.getpid(), signal.SIGUSR1)
        if rank == disturbance.slow_rank and awake_since_s:
            time.sleep((disturbance.slow_factor - 1) * (time.monotonic() - awake_since_s))
        awake_since_s = time.monotonic()
        collected = collect(collector, *hooks)
        if disturbance.simulator_s:
            time.sleep(disturbance.draw_simulator_wait_s(collected[0].rewards.shape, random))
        return collected

    # Patch the class, because training makes the collector.
    setattr(RolloutCollector, "collect", timed_collect)  # noqa: B010
    comm, job = MPI.COMM_WORLD, load_job(None, settings["job"])
    _, outcome = train(job, Path(settings["out"]), resume="no", argv=sys.argv, comm=comm, quiet=True)
    # A rank that another rank stopped early has not measured its memory.
    pss_bytes, first_update_s = comm.allreduce(pss_bytes, MPI.MAX), comm.allreduce(first_update_s, MPI.MAX)
    if rank == 0:
        print(json.dumps({"pss_bytes": pss_bytes, "first_update_s": first_update_s}), flush=True)
    return 0 if outcome is not None and outcome.status == "stopped" else 1


if __name__ == "__main__":
    sys.exit(main())
