"""Simulate the distance between many ranks, for docs/benchmarks.md: python benchmarks/scaling.py [PART ...].

Parts: `ranks` (16 to 8,192 ranks) and `graphs` (topologies); without any, both. The results are stored in
benchmarks/results/scaling.json.
"""

import json
import sys
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np

from galampi.gossip import Topology, complete, exponential, ring
from galampi.simulation.settings import Machine, SimulatedGossipSettings
from galampi.simulation.simulated_job import SimulatedJob, measure
from galampi.simulation.tables import simulate_job

HERE = Path(__file__).parent
RESULTS = HERE / "results" / "scaling.json"

NUM_UPDATES = {16: 600, 64: 400, 256: 200, 1024: 120, 4096: 80, 8192: 80}
EVEN = Machine()
STRAGGLING = {num_ranks: replace(EVEN, num_stragglers=num_ranks // 16, slowdown=3.0) for num_ranks in NUM_UPDATES}
# All ranks update at once, and messages arrive before the next update: the rounds of most papers.
IN_STEP = Machine(update_spread=0, rank_spread=0, ranks_per_node=1, latency_s=1e-3, latency_spread=0)
PAUSING = replace(EVEN, pauses=1.0, pause_s=1.0)
GRAPH_SIZES = (5, 6, 8, 12, 16, 24, 32, 64)
NUM_TRIED = 12


def rounded(value: object) -> object:
    """Return results with five digits, and None for NaN, which JSON does not have."""
    match value:
        case float():
            return float(f"{value:.5g}") if value == value else None
        case list():
            return [rounded(each) for each in value]
        case dict():
            return {key: rounded(each) for key, each in value.items()}
    return value


def show(rows: list[dict[str, Any]], columns: dict[str, str]) -> None:
    """Print a table: the heading of each column, and the format of its cells."""
    print(f"\n| {' | '.join(columns)} |\n|{'---|' * len(columns)}")
    for row in rows:
        print(f"| {' | '.join(cell.format(**row) for cell in columns.values())} |", flush=True)


def ranks() -> list[dict[str, Any]]:
    rows = []
    for num_ranks, num_updates in NUM_UPDATES.items():
        cases = {"even": EVEN, "1 of 16 ranks 3 times slower": STRAGGLING[num_ranks], "pauses": PAUSING}
        for case, machine in cases.items():
            for method in ("push-sum", "gala", "allreduce"):
                # With many ranks, stragglers and pauses have the same effect on gossip.
                if case != "even" and (method == "gala" or (method == "push-sum" and num_ranks > 1024)):
                    continue
                if method == "gala" and num_ranks > 4096:
                    continue
                measured = simulate_job(
                    SimulatedGossipSettings(num_ranks=num_ranks, method=method), machine, num_updates
                )
                rows.append({"ranks": num_ranks, "case": case, "method": method, **asdict(measured)})
    show(
        rows,
        {
            "ranks": "{ranks:,}",
            "case": "{case}",
            "method": "{method}",
            "updates/s": "{updates_per_s:,.0f}",
            "of ideal": "{efficiency:.0%}",
            "effective step": "{effective_step:.3g}",
            "age": "{age_updates:.3g}",
            "weights": "{weight_min:.2f} - {weight_max:.2f}",
            "distance": "{distance:.3g}",
        },
    )
    return rows


def distance(
    topology: Topology, num_updates: int, seed: int = 0, draws_peers: bool = False, machine: Machine = EVEN
) -> float:
    exchange = SimulatedGossipSettings(num_ranks=topology.num_ranks, message_bytes=0.0)
    job = SimulatedJob(exchange, machine, seed, topology=topology)
    if draws_peers:
        random = np.random.default_rng(seed)
        for rank in job.ranks:
            rank.gossip._out_edges = lambda rank, turn: (int(random.integers(len(topology[rank]))),)  # type: ignore[method-assign]
    return measure(job, num_updates).distance


def graphs() -> list[dict[str, Any]]:
    random = np.random.default_rng(1)
    rows = []
    for num_ranks in GRAPH_SIZES:
        num_updates = 16_000 // num_ranks
        base = exponential(num_ranks)
        row: dict[str, Any] = {"ranks": num_ranks, "exponential": distance(base, num_updates)}
        row["ring"] = distance(ring(num_ranks), num_updates) / row["exponential"]
        in_step = distance(base, num_updates, machine=IN_STEP)
        row["ring_in_step"] = distance(ring(num_ranks), num_updates, machine=IN_STEP) / in_step
        row["random_in_step"] = distance(complete(num_ranks), num_updates, draws_peers=True, machine=IN_STEP) / in_step
        row["complete"] = distance(complete(num_ranks), num_updates) / row["exponential"]
        row["random"] = distance(complete(num_ranks), num_updates, draws_peers=True) / row["exponential"]
        # Rotations through random hops, as many as in the exponential graph or one more.
        tried: dict[tuple[int, ...], float] = {}
        while len(tried) < min(NUM_TRIED, 3 * num_ranks):
            length = min(num_ranks - 1, base.max_degree + int(random.integers(2)))
            hops = tuple(int(hop) + 1 for hop in random.permutation(num_ranks - 1)[:length])
            if np.gcd.reduce([*hops, num_ranks]) == 1:
                tried[hops] = distance(Topology(num_ranks, hops), num_updates // 4)
        best = sorted(tried, key=tried.__getitem__)[:3]
        # Measure again with another seed, because the minimum of many noisy distances is biased.
        again = {hops: distance(Topology(num_ranks, hops), num_updates, seed=1) for hops in best}
        hops = min(again, key=again.__getitem__)
        row["best"] = again[hops] / distance(base, num_updates, seed=1)
        row["best_hops"] = list(hops)
        rows.append(row)
        print(row, flush=True)
    show(
        rows,
        {
            "ranks": "{ranks}",
            "exponential: distance": "{exponential:.3g}",
            "ring": "{ring:.3g}",
            "complete in rotation": "{complete:.3g}",
            "random peers": "{random:.3g}",
            "best other rotation": "{best:.3g}",
            "its hops": "{best_hops}",
            "in step: ring": "{ring_in_step:.3g}",
            "in step: random peers": "{random_in_step:.3g}",
        },
    )
    return rows


PARTS = {"ranks": ranks, "graphs": graphs}

if __name__ == "__main__":
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    for part in sys.argv[1:] or PARTS:
        results[part] = rounded(PARTS[part]())
        RESULTS.write_text(json.dumps(results, indent=1, allow_nan=False) + "\n")
