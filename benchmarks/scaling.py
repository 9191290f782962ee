"""Make the tables and the figure of docs/scaling.md: python benchmarks/scaling.py [PART ...].

Parts: `ranks` (16 to 8,192 ranks), `nodes` (bandwidth, placement, message size) and `graphs` (topologies); without any,
all. The results are stored in benchmarks/results/scaling.json. The part `figure` only draws the stored results.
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
from galampi.simulation.table import simulate_job

HERE = Path(__file__).parent
RESULTS = HERE / "results" / "scaling.json"
FIGURE = HERE.parent / "docs" / "images" / "scaling.png"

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


def nodes() -> list[dict[str, Any]]:
    rows = []
    for per_node in (8, 32, 128):
        for gbit in (10, 50):
            for megabytes in (6.75, 1.69):
                machine = replace(EVEN, ranks_per_node=per_node, node_bytes_per_s=gbit * 1e9 / 8)
                exchange = SimulatedGossipSettings(num_ranks=256, message_bytes=megabytes * 1e6)
                row = {"per_node": per_node, "gbit": gbit, "megabytes": megabytes}
                rows.append({**row, **asdict(simulate_job(exchange, machine, 60))})
    show(
        rows,
        {
            "ranks a node": "{per_node}",
            "Gbit/s": "{gbit}",
            "MB": "{megabytes}",
            "of ideal": "{efficiency:.0%}",
            "averaged an update": "{received:.3g}",
            "skipped": "{skipped:.0%}",
            "age": "{age_updates:.3g}",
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
            rank.gossip._edges_in_turn = lambda num_edges, turn: (int(random.integers(num_edges)),)  # type: ignore[method-assign]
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


def draw(rows: list[dict[str, Any]]) -> None:
    """Draw a panel for each question, with the name of each line beside it."""
    from matplotlib.figure import Figure

    from galampi.analysis.figures.drawing import SERIES, figure_style

    colors = dict(zip(("push-sum", "allreduce", "gala"), SERIES, strict=False))
    slow = "1 of 16 ranks 3 times slower"
    panels = {
        "Speed, with ranks of equal speed": ("even", "efficiency", 100, "% of the speed without exchange", "allreduce"),
        "Speed, with one rank in 16 slow": (slow, "efficiency", 100, "% of the speed without exchange", "allreduce"),
        "Distance of a rank to the mean": ("even", "distance", 1, "lengths of an optimizer step", "gala"),
        "Effective step of the mean": ("even", "effective_step", 100, "% of the learning rate", "gala"),
    }
    with figure_style():
        figure = Figure(figsize=(8.4, 5.2), layout="constrained")
        for axes, (title, panel) in zip(figure.subplots(2, 2, sharex=True).flat, panels.items(), strict=True):
            case, column, factor, unit, other = panel
            for method in ("push-sum", other):
                line = [row for row in rows if (row["method"], row["case"]) == (method, case)]
                x, y = [row["ranks"] for row in line], [factor * row[column] for row in line]
                axes.plot(x, y, "o-", color=colors[method], markersize=3.5)
                offset = (0, 6 if method == "push-sum" else -14)
                axes.annotate(method, (x[2], y[2]), offset, textcoords="offset points", color=colors[method])
            axes.set_title(title, loc="left", fontsize=9.5, weight="bold")
            axes.set_xscale("log", base=2)
            axes.set_xticks(list(NUM_UPDATES)[:-1], [f"{num_ranks:,}" for num_ranks in NUM_UPDATES][:-1])
            axes.set(ylabel=unit, ylim=(0, 115 if factor == 100 else 1.5))
        figure.supxlabel("simulated ranks", fontsize=9.5)
        figure.savefig(FIGURE, dpi=160, metadata={"Software": None})


PARTS = {"ranks": ranks, "nodes": nodes, "graphs": graphs}

if __name__ == "__main__":
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    for part in sys.argv[1:] or PARTS:
        if part != "figure":
            results[part] = rounded(PARTS[part]())
            RESULTS.write_text(json.dumps(results, indent=1, allow_nan=False) + "\n")
        if part in ("ranks", "figure"):
            draw(results["ranks"])
