"""Train Atari games and MuJoCo tasks on 4 ranks, for as many env steps as published scores took.

    make scores                                              # train the missing runs, then print the tables
    python benchmarks/scores.py --names pong Hopper
    python benchmarks/scores.py --names Hopper --seeds 7 --runs runs/try --results runs/try --learner.gamma 0.99

Atari games are the shipped jobs; MuJoCo tasks have default settings. Each run is evaluated, verified, and recorded in
one JSON file. A run whose file exists is not trained again, and an interrupted one continues. Options that --help does
not list are settings of galampi.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
from scores_results import ATARI, MUJOCO, draw, print_tables, read_results

from galampi.analysis.mean_returns import episodes, learning_curve
from galampi.lab.processor_name import processor_name
from galampi.launch.mpirun import mpirun
from galampi.launch.run_state import run_state
from galampi.results import open_run
from galampi.results.atomic_files import replace_text
from galampi.results.evaluation import EVALUATION_FILE_NAME, load_evaluation

TOP = Path(__file__).resolve().parents[1]
GALAMPI = (sys.executable, "-m", "galampi")
NUM_RANKS = 4
NUM_MOMENTS = 100
PONG_GOAL = 19


def job_of(name: str) -> list[str]:
    """Return the arguments of `galampi train` that choose the job."""
    if name in MUJOCO:
        return ["--environment.id", f"{name}-v5", "--total_env_steps", "1000000"]
    return [name, "--total_env_steps", "10000000", *(["--stop_at_return", str(PONG_GOAL)] if name == "pong" else [])]


def train(name: str, seed: int, out: Path, options: list[str]) -> None:
    """Train a run to its end; evaluate its policy, and verify the evaluation."""
    command = [*GALAMPI, "train", *job_of(name), "--seed", str(seed), "--out", str(out), "--resume=auto", *options]
    # MuJoCo writes a log into the current folder.
    subprocess.run([*mpirun(NUM_RANKS), *command], cwd=out.parent, check=False, stdout=sys.stderr)
    # mpirun may return 0 after a signal.
    if run_state(out) != "finished":
        raise SystemExit(f"{out}: not finished; the same command continues it")
    for words in (["evaluate", "--sample"], ["verify"]):
        subprocess.run([*GALAMPI, *words, str(out)], cwd=out.parent, check=True, stdout=sys.stderr)


def record_of(out: Path) -> dict[str, Any]:
    """Return the learning curve of a run, and the returns of its evaluation."""
    finished = episodes(open_run(out))
    moments = np.linspace(0, finished.env_steps[-1], NUM_MOMENTS + 1)[1:]
    curve = learning_curve(finished, "env_steps", moments)
    return {
        "env_steps": moments[~np.isnan(curve)].round().tolist(),
        "returns": curve[~np.isnan(curve)].round(2).tolist(),
        "evaluated": load_evaluation(out / EVALUATION_FILE_NAME).episodes["sample"]["return"].round(2).tolist(),
        "duration_s": round(float(finished.time_s[-1])),
        "processor": processor_name(),
    }


def main() -> None:
    """Train the missing runs, and print the tables."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--names", nargs="+", choices=[*MUJOCO, *ATARI], default=[*MUJOCO, *ATARI])
    parser.add_argument("--seeds", nargs="+", type=int, help="[303 for Atari; 311, 312 and 313 for MuJoCo]")
    parser.add_argument("--runs", type=Path, default=TOP / "runs/scores", help="folder of the run folders")
    parser.add_argument("--results", type=Path, default=TOP / "runs/scores", help="folder of the JSON files")
    parser.add_argument("--picture", type=Path, help="draw the learning curves")
    parser.add_argument("--table", action="store_true", help="train nothing")
    arguments, options = parser.parse_known_args()
    for name in [] if arguments.table else arguments.names:
        for seed in arguments.seeds or ([311, 312, 313] if name in MUJOCO else [303]):
            out = arguments.runs.absolute() / f"{name}_seed-{seed}"
            if not (path := arguments.results / f"{out.name}.json").exists():
                for folder in (arguments.runs, arguments.results):
                    folder.mkdir(parents=True, exist_ok=True)
                train(name, seed, out, options)
                record = {"name": name, "seed": seed, "options": options, **record_of(out)}
                replace_text(path, json.dumps(record) + "\n")
    results = read_results(arguments.results)
    print_tables(results)
    if arguments.picture:
        draw(results, arguments.picture)


if __name__ == "__main__":
    main()
