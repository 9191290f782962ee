"""An MPI program: the heat equation on a rod whose left end is heated. Each rank has four cells.

Rank 0 reads the heater's temperature from each line of its input, and answers with the mean temperature of the rod.
An empty line ends it. Every rank first writes its node and cores to a file in the folder `sys.argv[1]`.
"""

import json
import os
import sys
import time
from pathlib import Path

from mpi4py import MPI

comm, cells = MPI.COMM_WORLD, [0.0] * 4
place = {"size": comm.size, "cpus": sorted(os.sched_getaffinity(0)), "node": os.environ.get("SLURMD_NODENAME")}
Path(sys.argv[1], f"solver-{os.getpid()}").write_text(json.dumps(place | {"simulator": int(sys.argv[2])}))
while line := comm.bcast(sys.stdin.readline().strip() if comm.rank == 0 else None):
    if line == "hang":
        Path(sys.argv[1], f"hung-{os.getpid()}").touch()
        time.sleep(1200)
    ends = [(0.0, float(line)), *comm.allgather((cells[0], cells[-1])), (0.0, 0.0)]
    u = [ends[comm.rank][1], *cells, ends[comm.rank + 2][0]]
    cells = [u[i] + 0.25 * (u[i - 1] - 2 * u[i] + u[i + 1]) for i in range(1, 5)]
    mean = comm.allreduce(sum(cells)) / (4 * comm.size)
    if comm.rank == 0:
        print("mean", mean, flush=True)
