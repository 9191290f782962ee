"""Program that measures gossip without learning, beside a copy in memory and an allreduce of the same bytes.

Started as `mpirun -n N python -m speed.exchange SETTINGS`, SETTINGS being JSON: `cores`, `sizes_bytes`, and
`seconds` of each measurement. Rank 0 prints one line of JSON for each size. All ranks measure at the same time, as in
training. Times are medians, except for a gossip step, which averages one message and sends one: its mean includes the
time a rank waits for a core. A step that does only one of the two counts half.
"""

import json
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from galampi.runtime.launcher import launched_rank

if TYPE_CHECKING:
    from mpi4py import MPI

_MAX_CALLS = 2000


def main() -> None:
    """Measure every size."""
    settings = json.loads(sys.argv[1])
    cores, seconds = settings["cores"], settings["seconds"]
    os.sched_setaffinity(0, {cores[launched_rank() % len(cores)]})

    from mpi4py import MPI

    from galampi.runtime.errors_of_ranks import exit_with_launcher

    comm = MPI.COMM_WORLD
    exit_with_launcher(comm)
    for num_bytes in settings["sizes_bytes"]:
        source = np.ones(num_bytes // 4, np.float32)
        # Some processors copy slowly over a distance of whole pages.
        target = np.zeros(source.size + 512, np.float32)[512:]
        copy_s = _median_s(comm, partial(np.copyto, target, source), seconds)
        allreduce_s = _median_s(comm, partial(comm.Allreduce, MPI.IN_PLACE, target), seconds)
        step_s = _step_s(comm, source, seconds)
        if comm.rank == 0:
            sample = {"num_bytes": num_bytes, "copy_s": copy_s, "step_s": step_s, "allreduce_s": allreduce_s}
            print(json.dumps(sample), flush=True)


def _median_s(comm: MPI.Intracomm, call: Callable[[], object], seconds: float) -> float:
    """Return the median time of a call, which all ranks make equally often. Collective over comm."""
    times_s: list[float] = []
    num_calls = 3
    while len(times_s) < num_calls:
        start_s = time.perf_counter()
        call()
        times_s.append(time.perf_counter() - start_s)
        if len(times_s) == 3:
            num_calls = comm.bcast(max(3, min(_MAX_CALLS, int(seconds / max(times_s[-1], 1e-6)))))
    return float(np.median(times_s))


def _step_s(comm: MPI.Intracomm, z: np.ndarray, seconds: float) -> float:
    from galampi.gossip import Gossip, Mailboxes, PushSum, exponential
    from galampi.learning.vectors import lerp

    with Mailboxes(comm, exponential(comm.size), z.size) as mailboxes:
        gossip = Gossip(mailboxes, PushSum(lerp=lerp))
        comm.Barrier()
        busy_s = 0.0
        end_s = time.perf_counter() + seconds
        all_have_enough = None
        # No rank stops before all have enough samples, because the others need its messages.
        while all_have_enough is None or not all_have_enough.Test():
            before = gossip.sent.sum() + gossip.received.sum()
            start_s = time.perf_counter()
            gossip.step(z)
            if gossip.sent.sum() + gossip.received.sum() > before:
                busy_s += time.perf_counter() - start_s
            else:
                os.sched_yield()
            has_both = gossip.sent.any() and gossip.received.any()
            if all_have_enough is None and has_both and time.perf_counter() > end_s:
                all_have_enough = comm.Ibarrier()
        num_steps = (gossip.sent.sum() + gossip.received.sum()) / 2
        gossip.drain(z)
    return float(np.mean(comm.allgather(busy_s / num_steps)))


if __name__ == "__main__":
    main()
