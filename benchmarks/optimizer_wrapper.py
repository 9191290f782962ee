"""Times `galampi.GossipOptimizer` beside torch's DistributedDataParallel, on two ranks of this machine.

    mpirun -n 2 python benchmarks/optimizer_wrapper.py

Each rank trains an MLP by Adam on one thread. A figure is the median over the repeats of the mean time of a whole step,
with its forward and backward pass. DistributedDataParallel uses gloo over the loopback interface.
"""

import argparse
import os
import statistics
import sys
import tempfile
import time
from itertools import pairwise
from typing import NamedTuple

import torch
from mpi4py import MPI
from torch import distributed, nn

from galampi import GossipOptimizer
from galampi.runtime.machine import processor_name

COMM = MPI.COMM_WORLD
METHODS = ("no exchange", "GossipOptimizer", "DistributedDataParallel")
BATCH_SIZE, NUM_WARM_UP_STEPS = 32, 3


class Case(NamedTuple):
    name: str
    widths: tuple[int, ...]
    num_steps: int
    sleep_s: float = 0.0  # In each step of rank 1.


CASES = (
    Case("small model", (4, 64, 64, 2), 600),
    Case("large model", (512, 1536, 1536, 512), 25),
    Case("small model, rank 1 sleeps 5 ms", (4, 64, 64, 2), 150, 0.005),
)


def make_model(widths: tuple[int, ...]) -> nn.Module:
    return nn.Sequential(*(layer for sizes in pairwise(widths) for layer in (nn.Linear(*sizes), nn.Tanh())))


def time_step_s(case: Case, method: str, num_steps: int) -> float:
    """Return this rank's mean time for a step."""
    model = make_model(case.widths)
    optimizer: torch.optim.Optimizer = torch.optim.Adam(model.parameters(), 1e-4)
    if method == "GossipOptimizer":
        optimizer = GossipOptimizer(optimizer)
    elif method == "DistributedDataParallel":
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    inputs, targets = torch.randn(BATCH_SIZE, case.widths[0]), torch.randn(BATCH_SIZE, case.widths[-1])

    def train(num_steps: int) -> float:
        COMM.Barrier()
        started_s = time.perf_counter()
        for _ in range(num_steps):
            if case.sleep_s and COMM.rank == 1:
                time.sleep(case.sleep_s)
            optimizer.zero_grad()
            ((model(inputs) - targets) ** 2).mean().backward()
            optimizer.step()
        return (time.perf_counter() - started_s) / num_steps

    train(NUM_WARM_UP_STEPS)
    step_s = train(num_steps)
    if isinstance(optimizer, GossipOptimizer):
        optimizer.close()
    return step_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--length", type=float, default=1.0, help="factor on the numbers of steps")
    options = parser.parse_args()
    if COMM.size != 2:
        parser.error(f"the number of ranks is {COMM.size}; must be 2")
    torch.set_num_threads(1)
    torch.manual_seed(COMM.rank)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo0" if sys.platform == "darwin" else "lo"
    lines = [
        f"Milliseconds per step on rank 0 / rank 1; {processor_name()}, torch {torch.__version__}\n",
        f"| case | parameters | {' | '.join(METHODS)} |",
        "|---" * (2 + len(METHODS)) + "|",
    ]
    with tempfile.TemporaryDirectory() as folder:
        distributed.init_process_group("gloo", f"file://{COMM.bcast(folder)}/store", rank=COMM.rank, world_size=2)
        for case in CASES:
            num_steps = max(1, round(options.length * case.num_steps))
            # The methods take turns, so that a change of the machine's speed affects them all.
            repeats = [[time_step_s(case, method, num_steps) for method in METHODS] for _ in range(options.repeats)]
            by_method = [COMM.allgather(statistics.median(each)) for each in zip(*repeats, strict=True)]
            cells = [" / ".join(f"{1000 * step_s:.2f}" for step_s in each) for each in by_method]
            num_parameters = sum(each.numel() for each in make_model(case.widths).parameters())
            lines.append(f"| {case.name} | {num_parameters:,} | {' | '.join(cells)} |")
        distributed.destroy_process_group()
        COMM.Barrier()
    if COMM.rank == 0:
        print("\n".join(lines))


if __name__ == "__main__":
    main()
