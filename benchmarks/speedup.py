"""Measure how much sooner more ranks learn, with default settings.

    make speedup                                          # train the missing runs, then print the tables
    python benchmarks/speedup.py --problems Pendulum --shapes 1x16 8x16 --seeds 1 2
    python benchmarks/speedup.py --results runs/rate --shapes 16x16 --learner.learning_rate 0.003

A shape is ranks x simulators of each. Each run is one JSON file; a run whose file exists is not trained again. Options
that --help does not list are settings of galampi.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from speedup_results import draw, draw_times, print_tables, read_results

import galampi
from galampi.job import Job, load_job, resolve_presets
from galampi.lab.processor_name import processor_name
from galampi.launch.mpirun import mpirun
from galampi.policies.stored_policy import find_policy, kept_updates
from galampi.results.atomic_files import replace_text

TOP = Path(__file__).resolve().parents[1]
SHAPES = ("1x16", "4x4", "16x1", "4x16", "16x16")
NUM_CHECKPOINTS = 10
NUM_EPISODES = 16
"""Evaluation episodes of a kept checkpoint; the first and the last policy play twice as many."""


class Problem(NamedTuple):
    """An environment, its env steps with 16 simulators in all, and its learner."""

    id: str
    total_env_steps: int
    preset: str = "auto"
    shapes: tuple[str, ...] = SHAPES


PROBLEMS = {
    "Pendulum": Problem("Pendulum-v1", 100_000, shapes=(*SHAPES, "1x64", "64x1")),
    "LunarLander": Problem("LunarLander-v3", 100_000),
    "Hopper": Problem("Hopper-v5", 60_000),
    "Breakout": Problem("minatar:MinAtar/Breakout-v1", 50_000),
    "Breakout-A2C": Problem("minatar:MinAtar/Breakout-v1", 100_000, "a2c"),
}


class Trial(NamedTuple):
    """One run."""

    problem: str
    shape: str
    seed: int

    @property
    def name(self) -> str:
        """Name of its folder and of its JSON file."""
        return f"{self.problem}_{self.shape}_seed-{self.seed}"

    def settings(self) -> dict[str, Any]:
        """Return the settings of its job. With k times 16 simulators, each takes sqrt(k) times fewer steps."""
        problem = PROBLEMS[self.problem]
        num_ranks, num_envs = map(int, self.shape.split("x"))
        num_simulators = num_ranks * num_envs
        total = round(problem.total_env_steps * math.sqrt(num_simulators / 16))
        settings = {"environment.id": problem.id, "environment.num_envs": num_envs, "learner.preset": problem.preset}
        job = resolve_presets(load_job(None, settings), has_large_images=False, num_simulators=num_simulators)
        num_updates = total / (num_simulators * job.learner.rollout_length)
        every = math.ceil(num_updates / NUM_CHECKPOINTS)
        return settings | {"seed": self.seed, "total_env_steps": total, "checkpoint.keep_every_updates": every}


def train_to_end(job: Job, out: str, callback: Any = None) -> None:
    """Train a job, and exit if a signal has stopped it: an unfinished run must not be recorded."""
    _, outcome = galampi.train(job, out, callback=callback, quiet=True)
    if outcome is None or outcome.signal or outcome.status not in ("finished", "stopped"):
        raise SystemExit(f"{out}: not finished")


def train(trials: list[Trial], folder: Path, options: dict[str, str]) -> None:
    """Train runs of one shape in one MPI job, because many ranks take long to start. Each rank has one thread."""
    jobs = {str(folder / trial.name): trial.settings() | options for trial in trials}
    command = [*mpirun(int(trials[0].shape.split("x")[0])), sys.executable, __file__, "--train", json.dumps(jobs)]
    # MuJoCo writes a log into the current folder.
    subprocess.run(command, check=True, cwd=folder, env=os.environ | {"OMP_NUM_THREADS": "1"})


def measure(trial: Trial, folder: Path, results: Path) -> None:
    """Evaluate the checkpoints of a run, and write its JSON file.

    Kept checkpoints are those of rank 0; the last policy is the mean of all ranks. Actions are drawn.
    """
    from galampi.policies.evaluation import evaluate

    out = folder / trial.name
    run = galampi.open_run(out)
    tables = [rank.updates.read() for rank in run.ranks]
    kept = [update for update in kept_updates(out) if update < tables[0]["update"][-1]]
    times_s = [0.0, *(tables[0]["time_s"][update - 1] for update in kept), math.inf]
    last = find_policy(out)
    # With parameters of 0, all discrete actions are equally probable, and continuous ones standard normal.
    random = dataclasses.replace(last, z=np.zeros_like(last.z))
    returns = []
    for k, policy in enumerate([random, *(find_policy(out, rank=0, update=update) for update in kept), last]):
        num_episodes = NUM_EPISODES * (2 if policy in (random, last) else 1)
        played = evaluate(
            policy, out / "played.h5", num_episodes=num_episodes, ways=["sample"], seed=1000 * trial.seed + k
        )
        returns.append(float(np.mean([episode.episodic_return for episode in played.episodes["sample"]])))

    def mean_of_ranks(column: str) -> Any:
        return np.mean([np.interp(times_s, rows["time_s"], rows[column], left=0) for rows in tables], axis=0)

    record = {
        **trial._asdict(),
        "returns": np.round(returns, 2).tolist(),
        "steps_each": np.round(mean_of_ranks("env_steps") / last.job.environment.num_envs).tolist(),
        "cpu_s": np.round(mean_of_ranks("cpu_s"), 3).tolist(),
        "gradient_ratio": round(float(np.mean([rows["gradient_ratio"].mean() for rows in tables])), 3),
        "processor": processor_name(),
    }
    replace_text(results / f"{trial.name}.json", json.dumps(record) + "\n")
    print(f"{trial.name}: {returns[-1]:.1f} after {record['cpu_s'][-1]:.1f} CPU s a rank", file=sys.stderr, flush=True)
    shutil.rmtree(out)


def main() -> None:
    """Train the missing runs, and print the tables."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--problems", nargs="+", choices=PROBLEMS, default=list(PROBLEMS))
    parser.add_argument("--shapes", nargs="+", metavar="RxS", help="[those of the tables]")
    parser.add_argument("--seeds", nargs="+", type=int, default=[201, 202, 203, 204, 205])
    parser.add_argument("--results", type=Path, default=TOP / "runs/speedup", help="folder of the runs' files")
    parser.add_argument("--picture", type=Path, help="draw the learning curves, and NAME-times beside them")
    parser.add_argument("--table", action="store_true", help="train nothing")
    parser.add_argument("--train", type=json.loads, help=argparse.SUPPRESS)
    arguments, words = parser.parse_known_args()
    if arguments.train:
        for out, settings in arguments.train.items():
            train_to_end(load_job(None, settings), out)
        return
    options = dict(zip((word.removeprefix("--") for word in words[::2]), words[1::2], strict=True))
    arguments.results.mkdir(parents=True, exist_ok=True)
    missing: dict[str, list[Trial]] = {}
    for seed in [] if arguments.table else arguments.seeds:
        for name in arguments.problems:
            for shape in arguments.shapes or PROBLEMS[name].shapes:
                if not (arguments.results / f"{(trial := Trial(name, shape, seed)).name}.json").exists():
                    missing.setdefault(shape, []).append(trial)
    num_cores = len(os.sched_getaffinity(0))
    with tempfile.TemporaryDirectory() as name, ProcessPoolExecutor(num_cores, get_context("spawn")) as evaluators:
        for shape, trials in missing.items():
            # All cores are busy for every shape, so that processor times can be compared.
            num_jobs = min(len(trials), max(1, num_cores // int(shape.split("x")[0])))
            with ThreadPoolExecutor(num_jobs) as launchers:
                parts = [trials[k::num_jobs] for k in range(num_jobs)]
                list(launchers.map(partial(train, folder=Path(name), options=options), parts))
            list(evaluators.map(partial(measure, folder=Path(name), results=arguments.results), trials))
    results = read_results(arguments.results)
    print_tables(results)
    if arguments.picture:
        draw(results, arguments.picture)
        draw_times(results, arguments.picture.with_stem(f"{arguments.picture.stem}-times"))


if __name__ == "__main__":
    main()
