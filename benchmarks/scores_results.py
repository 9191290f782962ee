"""Published scores, and the tables and picture that compare the runs of scores.py with them."""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path
from typing import Any

import numpy as np

from galampi.analysis.figures.drawing import FAINT, SERIES, figure_style
from galampi.analysis.figures.learning import PUBLISHED_RETURNS, PUBLISHED_STEPS
from galampi.job import load_job

Results = dict[str, list[dict[str, Any]]]
"""Records of the seeds, by the name of the game or task."""

ATARI = {
    name: PUBLISHED_RETURNS[load_job(name).environment.id]
    for name in ("pong", "breakout", "qbert", "space-invaders", "seaquest", "beam-rider")
}
"""Return of the A2C of OpenAI Baselines at `PUBLISHED_STEPS`, by the name of the shipped job."""
MUJOCO = {"HalfCheetah": (1443, 5784), "Hopper": (2383, 2609), "Walker2d": (2288, 3589)}
"""Return of the PPO of CleanRL, and of Tianshou, after a million env steps, from their pages of benchmarks."""


def read_results(folder: Path) -> Results:
    """Read the JSON files of a folder."""
    results: Results = defaultdict(list)
    for path in sorted(folder.glob("*.json")):
        record = json.loads(path.read_text())
        results[record["name"]].append(record)
    return dict(results)


def print_tables(results: Results) -> None:
    """Print a Markdown table for MuJoCo and one for Atari, each if it has runs."""
    if names := [name for name in MUJOCO if name in results]:
        print(
            "| task | return of each seed | mean | evaluated | PPO of CleanRL | PPO of Tianshou |\n" + "|---" * 6 + "|"
        )
        for name in names:
            finals = [record["returns"][-1] for record in results[name]]
            cells = map(_format, [np.mean(finals), _evaluated(results[name]), *MUJOCO[name]])
            print(f"| {name} | {'; '.join(map(_format, finals))} | {' | '.join(cells)} |")
        print()
    if names := [name for name in ATARI if name in results]:
        print("| job | million env steps | return | evaluated | A2C of OpenAI Baselines there |\n" + "|---" * 5 + "|")
        for name in names:
            for record in results[name]:
                env_steps = record["env_steps"][-1]
                published = np.interp(env_steps, PUBLISHED_STEPS, ATARI[name])
                cells = map(_format, [env_steps / 1e6, record["returns"][-1], _evaluated([record]), published])
                print(f"| {name} | {' | '.join(cells)} |")


def draw(results: Results, path: Path) -> None:
    """Draw the learning curve of each run, beside the published curve or score."""
    from matplotlib.figure import Figure

    names = [name for name in (*ATARI, *MUJOCO) if name in results]
    num_rows = -(-len(names) // 3)
    with figure_style():
        figure = Figure(figsize=(10, 0.6 + 2.6 * num_rows), layout="constrained")
        lines = {}
        for number, name in enumerate(names, 1):
            panel = figure.add_subplot(num_rows, 3, number, title=name)
            for record in results[name]:
                (lines["galampi, 4 ranks"],) = panel.plot(
                    np.array(record["env_steps"]) / 1e6, record["returns"], color=SERIES[0]
                )
            if name in ATARI:
                (lines["A2C of OpenAI Baselines"],) = panel.plot(PUBLISHED_STEPS / 1e6, ATARI[name], "o--", color=FAINT)
            else:
                (lines["PPO of CleanRL"],) = panel.plot(1, MUJOCO[name][0], "s", color=SERIES[1])
        figure.supxlabel("env steps, millions")
        figure.supylabel("mean return of 100 episodes")
        figure.legend(lines.values(), lines.keys(), loc="outside upper center", ncols=3)
        figure.savefig(path, dpi=110)


def _evaluated(records: list[dict[str, Any]]) -> float:
    return float(np.mean([record["evaluated"] for record in records]))


def _format(number: Any) -> str:
    return f"{number:,.{int(abs(number) < 100)}f}"
