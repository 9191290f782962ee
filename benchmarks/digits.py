"""Trains a small CNN on scikit-learn's digits by `galampi.GossipOptimizer` and by torch's DistributedDataParallel.

    pip install scikit-learn
    mpirun -n 4 python -m mpi4py benchmarks/digits.py

All methods get the same number of steps, summed over the ranks, and the same SGD with momentum. In each step a rank
sleeps, as if it waited for a GPU, so that four ranks need no four cores. The slow rank sleeps three times as long.
A cell has the mean accuracy on 500 other images with its standard error over the seeds, and the median seconds.
"""

import argparse
import os
import statistics
import sys
import tempfile
import time
from typing import Any

import torch
from mpi4py import MPI
from sklearn.datasets import load_digits
from torch import Tensor, distributed, nn

from galampi import GossipOptimizer
from galampi.jobs.choco import ChocoSGD
from galampi.jobs.dpsgd import DPSGD
from galampi.jobs.gradient_tracking import GradientTracking
from galampi.jobs.slowmo import SlowMo
from galampi.runtime.machine import processor_name

COMM = MPI.COMM_WORLD
METHODS: dict[str, Any] = {
    "DDP": None,
    "push-sum": "push-sum",
    "D-PSGD": DPSGD,
    "gradient tracking": GradientTracking,
    "CHOCO-SGD": ChocoSGD,
    "SlowMo": SlowMo,
}
CASES = {  # Whether the shards are sorted by label, and whether the last rank is slow.
    "equal shards": (False, False),
    "sorted shards": (True, False),
    "a slow rank": (False, True),
    "sorted, and a slow rank": (True, True),
}
NUM_TEST_IMAGES, BATCH_SIZE, LEARNING_RATE, MOMENTUM = 500, 32, 0.05, 0.9


def make_model() -> nn.Module:
    convolutions = nn.Conv2d(1, 8, 3, padding=1), nn.ReLU(), nn.Conv2d(8, 16, 3, 2, padding=1), nn.ReLU()
    return nn.Sequential(*convolutions, nn.Flatten(), nn.Linear(16 * 4 * 4, 10))


def train(
    images: Tensor, labels: Tensor, method: Any, is_sorted: bool, sleep_s: float, num_steps: int, seed: int
) -> tuple[float, float]:
    """Return the accuracy in percent, and the seconds until all ranks have the model."""
    torch.manual_seed(seed)
    test, rest = torch.randperm(len(labels)).tensor_split([NUM_TEST_IMAGES])
    shard = (rest[labels[rest].argsort(stable=True)] if is_sorted else rest).tensor_split(COMM.size)[COMM.rank]
    trained = model = make_model()
    optimizer: torch.optim.Optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE, MOMENTUM)
    if method is None:
        trained = nn.parallel.DistributedDataParallel(model)
    else:
        optimizer = GossipOptimizer(optimizer, model, method=method)
    torch.manual_seed(COMM.size * seed + COMM.rank)
    COMM.Barrier()
    started_s, total_steps = time.perf_counter(), 0
    while (fraction_done := total_steps / (COMM.size * num_steps)) < 1:
        optimizer.param_groups[0]["lr"] = LEARNING_RATE * (1 - fraction_done)
        batch = shard[torch.randint(len(shard), (BATCH_SIZE,))]
        time.sleep(sleep_s)
        optimizer.zero_grad()
        nn.functional.cross_entropy(trained(images[batch]), labels[batch]).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        total_steps = optimizer.total_steps if isinstance(optimizer, GossipOptimizer) else total_steps + COMM.size
    if isinstance(optimizer, GossipOptimizer):
        optimizer.close()
    elapsed_s = COMM.allreduce(time.perf_counter() - started_s, MPI.MAX)
    return 100 * (model(images[test]).argmax(1) == labels[test]).float().mean().item(), elapsed_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=5, help="number of seeds; at least 2")
    parser.add_argument("--steps", type=int, default=150, help="mean number of steps of a rank")
    parser.add_argument("--sleep-s", type=float, default=0.02, help="sleep in each step of a fast rank")
    options = parser.parse_args()
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo0" if sys.platform == "darwin" else "lo"
    pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
    images = ((pixels - pixels.mean()) / pixels.std()).float().view(-1, 1, 8, 8)
    results: dict[tuple[str, str], list[tuple[float, float]]] = {(name, case): [] for name in METHODS for case in CASES}
    loads = []
    with tempfile.TemporaryDirectory() as folder:
        store = f"file://{COMM.bcast(folder)}/store"
        distributed.init_process_group("gloo", store, rank=COMM.rank, world_size=COMM.size)
        # The methods take turns, so that a change of the machine's load affects them all.
        for seed in range(options.seeds):
            for case, (is_sorted, has_slow) in CASES.items():
                sleep_s = options.sleep_s * (3 if has_slow and COMM.rank == COMM.size - 1 else 1)
                for name, method in METHODS.items():
                    results[name, case].append(train(images, labels, method, is_sorted, sleep_s, options.steps, seed))
                loads.append(os.getloadavg()[0])
        distributed.destroy_process_group()
        COMM.Barrier()
    if COMM.rank == 0:
        print(f"{processor_name()}, {os.cpu_count()} cores, mean load {statistics.mean(loads):.1f}\n")
        print(f"| method | {' | '.join(CASES)} |\n{'|---' * (1 + len(CASES))}|")
        for name in METHODS:
            print(f"| {name} | {' | '.join(summarize(results[name, case]) for case in CASES)} |")


def summarize(runs: list[tuple[float, float]]) -> str:
    accuracies, times_s = zip(*runs, strict=True)
    error = statistics.stdev(accuracies) / len(runs) ** 0.5
    return f"{statistics.mean(accuracies):.1f} ± {error:.1f} %, {statistics.median(times_s):.1f} s"


if __name__ == "__main__":
    main()
