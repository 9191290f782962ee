"""Count the memory of the relay and the work of a resume, without MPI: python benchmarks/many_ranks.py [RANKS ...].

The job has 100 observations, 5 actions, and 16 simulators on each rank. The figures are in results/README.md.
"""

import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np

from galampi.gossip.topology import exponential
from galampi.gossip.transition_relay import Relay
from galampi.learning.off_policy.buffer import transition_type
from galampi.results import newest_transitions, transitions

ROW = transition_type(100, 5)
NUM_ENVS = 16
NUM_STEPS = 8
"""Stored steps of each simulator. The buffer has room for half of all."""


def relay_memory(num_ranks: int) -> dict[str, float]:
    """Return the MiB of a rank's attachments, and those that the check of memory counts for its relay."""
    relay = Relay(exponential(num_ranks), 0, ROW, NUM_ENVS)
    return {"mailboxes, MiB": sum(relay.max_in_bytes) / 2**20, "relay at most, MiB": relay.memory_bytes / 2**20}


def resume(num_ranks: int, out: Path, opened: list[str]) -> dict[str, float]:
    """Take the steps of a resume on all ranks in turn, and count the files that they open and the rows they load."""
    rows = np.zeros(NUM_ENVS * NUM_STEPS, ROW)
    rows["reward"], rows["simulator"] = np.divmod(np.arange(len(rows)), NUM_ENVS)
    columns = {name: rows[name] for name in ROW.names or ()}
    with transitions.TransitionWriter(transitions.new_path(out, 0, 0), 0, columns, 0.0) as writer:
        writer.append(columns)
    for rank in range(1, num_ranks):
        transitions.new_path(out, 0, rank).hardlink_to(writer.path)
    opened.clear()
    paths = transitions.find_files(out)
    capacity = transitions.count_env_steps(paths) // 2
    plan = newest_transitions.Plan(map(transitions.measure, paths), capacity, ROW, 1)
    batches = list(zip(*(plan.read_share(rank, num_ranks) for rank in range(num_ranks)), strict=True))
    steps = np.concatenate([plan.merge([parts[0] for parts in batch])["reward"] for batch in batches])
    return {
        "files read by all ranks": len(opened),
        "rows loaded by each": len(steps),
        "newest among them, %": 100 * float(np.mean(steps >= NUM_STEPS // 2)),
    }


def main() -> None:
    """Print a line for each number of ranks."""
    opened: list[str] = []

    def note_open(event: str, arguments: tuple[Any, ...]) -> None:
        # Each reading of a file begins with one look at its first bytes.
        if event == "open" and arguments[1] == "r" and str(arguments[0]).endswith(".h5"):
            opened.append(arguments[0])

    sys.addaudithook(note_open)
    for num_ranks in map(int, sys.argv[1:] or (100, 300, 1000)):
        with tempfile.TemporaryDirectory() as folder:
            figures = relay_memory(num_ranks) | resume(num_ranks, Path(folder), opened)
        print(f"{num_ranks:,} ranks:", "; ".join(f"{name} {value:,.0f}" for name, value in figures.items()), flush=True)


if __name__ == "__main__":
    main()
