"""Program whose ranks gossip between slow updates and measure the conservation of weight and mass.

Start it with `mpirun -n N python exchange_program.py SETTINGS`. SETTINGS is JSON:

    form: compression of messages
    update_s: mean duration of an update
    after, least: end once each rank has averaged `least` messages of other hosts since the file `after` exists

Rank 0 prints a line at the start, and the measurements as JSON at the end.
"""

import json
import os
import sys
import time

import numpy as np
from mpi4py import MPI

from galampi.gossip import Gossip, Mailboxes, PushSum, exponential

_NUM_PARAMETERS = 100_003


def main() -> None:
    settings = json.loads(sys.argv[1])
    comm = MPI.COMM_WORLD
    # Virtual Slurm nodes share one host name, so find this node's ranks by shared memory.
    local_ranks = set(comm.Split_type(MPI.COMM_TYPE_SHARED).allgather(comm.rank))
    random = np.random.default_rng(comm.rank)
    z = random.normal(size=_NUM_PARAMETERS).astype(np.float32)
    unit = float(np.spacing(comm.allreduce(np.abs(z).max(), op=MPI.MAX)))
    mass = comm.allreduce(z.astype(np.float64))
    mailboxes = Mailboxes(comm, exponential(comm.size), z.size, form=settings["form"])
    gossip = Gossip(mailboxes, PushSum())
    remote_edges = [edge for edge, peer in enumerate(mailboxes.topology.in_peers(comm.rank)) if peer not in local_ranks]
    injected = np.zeros(z.size)
    steps_s, num_after, all_have_enough = [], 0, None
    comm.Barrier()
    if comm.rank == 0:
        print("begun", flush=True)
    while all_have_enough is None or not all_have_enough.Test():
        time.sleep(random.uniform(0.5, 1.5) * settings["update_s"])
        counts = os.path.exists(settings["after"])
        before_s, before = time.monotonic(), gossip.received[remote_edges].sum()
        gossip.before_step(z)
        if random.random() < 0.05:
            old = z.astype(np.float64)
            z += np.float32(0.01) * random.normal(size=z.size).astype(np.float32)
            injected += gossip.mixing.weight * (z.astype(np.float64) - old)
        gossip.after_step(z)
        steps_s.append(time.monotonic() - before_s)
        num_after += counts * int(gossip.received[remote_edges].sum() - before)
        if all_have_enough is None and num_after >= settings["least"]:
            all_have_enough = comm.Ibarrier()
    gossip.drain(z)
    mailboxes.free()
    expected = mass + comm.allreduce(injected)
    found = comm.allreduce(gossip.mixing.weight * z.astype(np.float64))
    num_averaged = comm.allreduce(int(gossip.received.sum()))
    measurements = {
        "num_averaged": num_averaged,
        "weight": comm.allreduce(gossip.mixing.weight),
        # In ulps of the largest parameter, divided by the random-walk growth of the rounding errors.
        "mass_error": float(np.abs(found - expected).max()) / unit / np.sqrt(1 + num_averaged),
        "longest_step_s": comm.allreduce(max(steps_s), op=MPI.MAX),
        "median_step_s": comm.allreduce(float(np.median(steps_s)), op=MPI.MAX),
        "num_steps": comm.allgather(len(steps_s)),
    }
    if comm.rank == 0:
        print(json.dumps(measurements), flush=True)


if __name__ == "__main__":
    main()
