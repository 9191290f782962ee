"""Measure the wall-clock time to a return of -300 with 32 simulators of uneven speed.

Push-sum and allreduce have 32 ranks of one simulator. Stable-Baselines3's PPO has 32 subprocesses, galampi's settings
and normalisation. Each run is one JSON file; a run whose file exists is not trained again.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from speedup import train_to_end

import galampi
from galampi.analysis.mean_returns import episodes
from galampi.job import Job, load_job
from galampi.lab.bench.contestants import SB3_PROGRAM, sb3_ppo_options
from galampi.lab.processor_name import processor_name
from galampi.launch.mpirun import mpirun
from galampi.results.atomic_files import replace_text
from galampi.runtime.launcher import launched_rank

HERE = Path(__file__).resolve().parent
LEARNERS = ("push-sum", "allreduce", "sb3")
NUM_SIMULATORS, GOAL, TOTAL_ENV_STEPS = 32, -300.0, 120_000


def make_job(method: str, seed: int) -> Job:
    """Return the job of one rank."""
    environment = {"environment.id": "uneven_pendulum:UnevenPendulum-v0", "environment.num_envs": 1}
    return load_job(None, {**environment, "gossip.method": method, "seed": seed, "total_env_steps": TOTAL_ENV_STEPS})


def train_sb3(seed: int, python: Path) -> dict[str, Any]:
    """Train Stable-Baselines3's PPO, and return its episodes."""
    job = make_job("push-sum", seed)
    options = sb3_ppo_options(job, NUM_SIMULATORS)
    options["ent_coef"] /= 2  # Its bonus cannot fall, so it gets the mean of galampi's.
    settings = {"environment": job.environment.id, "num_envs": NUM_SIMULATORS, "seed": seed, "algorithm": "PPO"}
    settings |= {"options": options, "subprocesses": True, "normalizes": True, "total_env_steps": TOTAL_ENV_STEPS}
    output = subprocess.check_output([python.absolute(), SB3_PROGRAM, json.dumps(settings)], text=True)
    result: dict[str, Any] = json.loads(output.splitlines()[-1])
    return result


def stop_beyond_goal(out: str, progress: Any) -> None:
    """Stop a run that is well beyond the goal. Rank 0 looks seldom, because it reads the files of all ranks."""
    if progress.rank == 0 and progress.update % 5 == 0 and progress.env_steps > TOTAL_ENV_STEPS / 2:
        returns = episodes(galampi.open_run(out)).returns
        if returns[-NUM_SIMULATORS:].mean() > 0.9 * GOAL:
            progress.stop()


def write_record(path: Path, returns: Any, times_s: Any, env_steps: Any) -> None:
    """Write the time at which the mean of the last 32 training episodes, one for each simulator, reached the goal."""
    means = np.convolve(returns, np.full(NUM_SIMULATORS, 1 / NUM_SIMULATORS), "valid")
    reached = np.flatnonzero(means >= GOAL) + NUM_SIMULATORS - 1
    last = reached[0] if len(reached) else -1
    record = {
        "reached": bool(len(reached)),
        "time_s": round(float(times_s[last]), 1),
        "env_steps": int(env_steps[last]),
    }
    replace_text(path, json.dumps(record | {"best": round(float(means.max())), "processor": processor_name()}) + "\n")


def main() -> None:
    """Train the missing runs, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--learners", nargs="*", choices=LEARNERS, default=LEARNERS)
    parser.add_argument("--seeds", nargs="+", type=int, default=[102, 103, 104, 105, 106])
    parser.add_argument("--results", type=Path, default=HERE.parent / "runs/wall-clock", help="folder of the files")
    parser.add_argument("--sb3", type=Path, default=HERE.parent / ".venv-sb3/bin/python", help="its Python")
    parser.add_argument("--train", type=json.loads, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.train:
        for learner, seed, out, path in arguments.train:
            train_to_end(make_job(learner, seed), out, partial(stop_beyond_goal, out))
            if launched_rank() == 0:
                found = episodes(galampi.open_run(out))
                write_record(Path(path), found.returns, found.time_s, found.env_steps)
        return
    arguments.results.mkdir(parents=True, exist_ok=True)
    os.environ["PYTHONPATH"] = os.pathsep.join([str(HERE), os.environ.get("PYTHONPATH", "")])
    with tempfile.TemporaryDirectory() as folder:
        runs = []
        for seed in arguments.seeds:
            for learner in arguments.learners:
                if (path := arguments.results / f"{learner}_seed-{seed}.json").exists():
                    continue
                if learner == "sb3":
                    result = train_sb3(seed, arguments.sb3)
                    write_record(path, result["returns"], result["times_s"], result["env_steps"])
                else:
                    runs.append((learner, seed, f"{folder}/{path.stem}", str(path)))
        if runs:
            # One MPI job for all runs, because 32 ranks take long to start.
            command = [sys.executable, __file__, "--train", json.dumps(runs)]
            subprocess.run([*mpirun(NUM_SIMULATORS), *command], check=True)
    print("| learner | runs that reach -300 | mean seconds to it | mean env steps to it |\n|---|---|---|---|")
    for learner in LEARNERS:
        records = [json.loads(path.read_text()) for path in arguments.results.glob(f"{learner}_*.json")]
        reached = [each for each in records if each["reached"]]
        means = (
            f"{np.mean([each[key] for each in reached]):,.0f}" if reached else "-" for key in ("time_s", "env_steps")
        )
        print(f"| {learner} | {len(reached)} of {len(records)} | {' | '.join(means)} |")


if __name__ == "__main__":
    main()
