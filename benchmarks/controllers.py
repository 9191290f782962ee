"""Lets a policy correct the controllers of five plants, and compares it with each controller alone.

    pip install jsbgym==0.4.3 jsbsim==1.3.3 rotorpy==3.0.0 "gymnasium[box2d]"
    python benchmarks/controllers.py PLANT ... [--seeds SEED ...] [--set KEY=VALUE ...]
    python benchmarks/controllers.py --tune PLANT ...
    python benchmarks/controllers.py    # only the table of the records

Each run adds a line to benchmarks/results/controllers.jsonl. Runs with other seeds than `SEEDS` are trials: they play
other episodes, and stay out of the table.
"""

import argparse
import json
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable
from contextlib import closing
from functools import cache, partial
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
from scipy import optimize, stats

import galampi
from galampi.environments.make_env import make_environment
from galampi.job import Job, parse_job
from galampi.job.user_modules import import_object
from galampi.runtime.processor_name import processor_and_date

ROOT = Path(__file__).resolve().parents[1]
sys.path += [str(ROOT / "jobs"), str(ROOT / "experiments/suite")]
RECORDS = ROOT / "benchmarks/results/controllers.jsonl"
PLANTS = {
    "tank": ("neutralization:Tank", "neutralization:Pi", 100),
    "room": ("tasks:Room", "plants:RoomPi", 50),
    "cessna": ("plants:Cessna", "plants:Autopilot", 300),
    "drone": ("plants:Drone", "plants:Se3", 200),
    "lander": ("LunarLanderContinuous-v3", "plants:land", 1000),
}
"""Environment, controller and time limit of each plant."""
SEEDS = (852, 853)
FINAL_EPISODES, TRIAL_EPISODES = range(2000, 2020), range(1000, 1008)


def make_job(plant: str, settings: dict[str, Any]) -> Job:
    """Return the shipped job `neutralization` for any plant."""
    keys = "environment.id", "environment.controller", "environment.max_episode_steps"
    text = (ROOT / "jobs/neutralization.toml").read_text()
    return parse_job(text, plant, dict(zip(keys, PLANTS[plant], strict=True)) | settings)


def play(plant: str, begin: Callable[[], Callable[[Any, Any], Any]], seeds: range) -> list[float]:
    """Return the returns of some episodes. `begin` gives the function that acts in one."""
    returns = []
    with closing(make_environment(make_job(plant, {}).with_environment(controller="").environment)) as env:
        space: Any = env.action_space
        for seed in seeds:
            act, (observation, info), total, has_ended = begin(), env.reset(seed=seed), 0.0, False
            while not has_ended:
                action = np.clip(act(observation, info), space.low, space.high).astype(space.dtype)
                observation, reward, terminated, truncated, info = env.step(action)
                total, has_ended = total + float(reward), terminated or truncated
            returns.append(round(total, 4))
    return returns


@cache
def play_controller(plant: str, seeds: range) -> list[float]:
    """Return the returns of a plant's controller alone."""
    named = import_object(PLANTS[plant][1], plant)
    return play(plant, named if isinstance(named, type) else lambda: named, seeds)


def tune(plant: str) -> None:
    """Search the gains with the best return by Nelder-Mead, on episodes that no comparison plays."""
    named = import_object(PLANTS[plant][1], plant)
    seeds, first = range(max(3000 // PLANTS[plant][2] // len(named().gains) * 2, 4)), np.log(named().gains)

    def cost(logs: np.ndarray) -> float:
        return -float(np.mean(play(plant, partial(named, tuple(np.exp(logs))), seeds)))

    simplex = np.vstack([first, first + 0.5 * np.eye(len(first))])
    options = {"initial_simplex": simplex, "maxfev": 20 * len(first), "xatol": 0.01, "fatol": 0.001}
    best = optimize.minimize(cost, first, method="Nelder-Mead", options=options)
    print(f"{plant}: return {-cost(first):.2f} to {-best.fun:.2f} with", *(f"{each:.3g}," for each in np.exp(best.x)))


def record(plant: str, seed: int, settings: dict[str, Any]) -> None:
    """Train one rank, play its last policy greedily, and append the record."""
    episodes, started_s = FINAL_EPISODES if seed in SEEDS else TRIAL_EPISODES, time.process_time()
    with tempfile.TemporaryDirectory() as folder:
        job = make_job(
            plant, {"seed": seed, "environment.vectorization": "sync", "environment.own_process": False} | settings
        )
        out, _ = galampi.train(job, f"{folder}/run", quiet=True)
        policy, cpu_s = galampi.load_policy(out), round(time.process_time() - started_s)
        env_steps = int(galampi.open_run(out).ranks[0].updates["env_steps"][-1])

    def begin() -> Callable[[Any, Any], Any]:
        policy.reset()
        return policy

    row: dict[str, Any] = {"plant": plant, "seed": seed, "settings": settings, "env_steps": env_steps, "cpu_s": cpu_s}
    row |= {"controller": play_controller(plant, episodes), "policy": play(plant, begin, episodes)}
    with RECORDS.open("a") as file:
        print(json.dumps(row | processor_and_date()), file=file)
    print(plant, seed, settings, f"{cpu_s} s: {np.mean(row['controller']):.4g} to {judge(row)}", flush=True)


def judge(row: dict[str, Any]) -> str:
    """Return a policy's mean return, and the verdict of a paired t test at 95 % against its controller."""
    low, high = stats.ttest_rel(row["policy"], row["controller"]).confidence_interval()
    return f"{np.mean(row['policy']):.4g} ({'better' if low > 0 else 'worse' if high < 0 else 'not shown'})"


def table() -> str:
    """Return the figures of docs/controller.md as a table."""
    rows = [row for row in map(json.loads, RECORDS.read_text().splitlines()) if row["seed"] in SEEDS]
    lines = ["| plant | controller alone | with the correction |", "|---|---|---|"]
    for plant in PLANTS:
        if own := {row["seed"]: row for row in rows if row["plant"] == plant and not row["settings"]}:
            alone = np.mean(own[min(own)]["controller"])
            lines.append(f"| {plant} | {alone:.4g} | {'; '.join(judge(own[seed]) for seed in sorted(own))} |")
    return "\n".join(lines)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("plants", nargs="*", help=", ".join(PLANTS))
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--set", nargs="+", default=(), help="settings of the job, such as learner.gamma=0.9")
    parser.add_argument("--tune", action="store_true", help="print the best gains of the controllers instead")
    arguments = parser.parse_args()
    given = {key: tomllib.loads(f"x={value}")["x"] for key, value in (each.split("=") for each in arguments.set)}
    if arguments.tune:
        for plant in arguments.plants:
            tune(plant)
    else:
        for seed, plant in product(arguments.seeds, arguments.plants):
            record(plant, seed, given)
        print(table())
