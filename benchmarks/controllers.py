"""Lets three learners correct the controllers of 18 plants, and compares each policy with the controller alone.

    make bench PARTS=controllers  # installs the plants, trains the missing runs, and draws docs/images/controllers.png
    python benchmarks/controllers.py [PLANT ...] [--learners NAME ...] [--seeds SEED ...] [--set KEY=VALUE ...]
    python benchmarks/controllers.py --tune PLANT ...

Each run adds a line to benchmarks/results/controllers.jsonl. Runs with `--set`, or with other seeds than `SEEDS`, are
trials: they play other episodes, and are only printed.
"""

import argparse
import json
import os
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

import gymnasium as gym
import numpy as np
import target_plants
from controller_records import RECORDS, Record, gain, judge, read_records
from scipy import optimize

import galampi
from galampi.analysis.controller_verdict import summarize_verdict
from galampi.environments.make_env import make_environment
from galampi.job import Job, parse_job
from galampi.job.user_modules import import_object
from galampi.runtime.machine import processor_and_date

ROOT = Path(__file__).resolve().parents[1]
_KEYS = "environment.id", "environment.controller", "environment.max_episode_steps"
PLANTS: dict[str, dict[str, Any]] = {
    name: {_KEYS[0]: "target_plants:Plant", _KEYS[1]: "target_plants:Pid", "environment.kwargs": {"name": name}}
    for name in target_plants.NAMES
} | {
    name: dict(zip(_KEYS, values, strict=True))
    for name, *values in (
        ("tank", "neutralization:Tank", "neutralization:Pi", 100),
        ("room", "tasks:Room", "plants:RoomPi", 50),
        ("cessna", "plants:Cessna", "plants:Autopilot", 300),
        ("drone", "plants:Drone", "plants:Se3", 200),
        ("lander", "LunarLanderContinuous-v3", "plants:land", 1000),
    )
}
TUNED_ON = ("cstr", "four_tank", "boiler_drum", "wind_turbine", "hvac", "drone")
"""The only plants on which settings of the learners were chosen."""
ENV_STEPS, SEEDS = 10_000, (861,)
FINAL_EPISODES, TRIAL_EPISODES = range(2000, 2020), range(1000, 1008)
LEARNERS: dict[str, dict[str, Any]] = {
    "model": {"learner.preset": "model", "evaluation.every_env_steps": ENV_STEPS},
    # The replay learner gets the model learner's noise.
    "replay": {"learner.preset": "replay", "learner.replay_ratio": 0.25}
    | {"learner.initial_action_std": 0.6, "learner.noise_duration": 8, "learner.noise_range": 32},
    "sac": {},
}


def make_job(plant: str, settings: dict[str, Any]) -> Job:
    """Return the job of a plant: one rank with four simulators in its own process."""
    common = {"environment.num_envs": 4, "environment.vectorization": "sync", "environment.own_process": False}
    return parse_job("", plant, {"total_env_steps": ENV_STEPS} | common | PLANTS[plant] | settings)


def play(env: gym.Env[Any, Any], begin: Callable[[], Callable[[Any, Any], Any]], seeds: range) -> list[float]:
    """Return the returns of some episodes, and close the environment. `begin` gives the function that acts in one."""
    returns, space = [], env.action_space
    assert isinstance(space, gym.spaces.Box)
    with closing(env):
        for seed in seeds:
            act, (observation, info), total, has_ended = begin(), env.reset(seed=seed), 0.0, False
            while not has_ended:
                action = np.clip(act(observation, info), space.low, space.high).astype(space.dtype)
                observation, reward, terminated, truncated, info = env.step(action)
                total, has_ended = total + float(reward), terminated or truncated
            returns.append(round(total, 4))
    return returns


def make_plant(plant: str) -> gym.Env[Any, Any]:
    """Return a plant without its controller."""
    return make_environment(make_job(plant, {}).with_environment(controller="").environment)


@cache
def play_controller(plant: str, seeds: range) -> list[float]:
    """Return the returns of a plant's controller alone."""
    named = import_object(PLANTS[plant]["environment.controller"], plant)
    return play(make_plant(plant), named if isinstance(named, type) else lambda: named, seeds)


def train_galampi(job: Job, plant: str, episodes: range) -> Record:
    """Train one rank, and play its last policy. `use` is the verdict of the job's own evaluations, if it has any."""
    with tempfile.TemporaryDirectory() as folder:
        out, outcome = galampi.train(job, f"{folder}/run", quiet=True)
        if not outcome or outcome.status != "finished":
            sys.exit("the run was stopped, and is not recorded")
        policy, run = galampi.load_policy(out, checkpoint="newest"), galampi.open_run(out)
        cpu_s, verdict = float(run.ranks[0].updates["cpu_s"][-1]), summarize_verdict(run) or {}

    def begin() -> Callable[[Any, Any], Any]:
        policy.reset()
        return policy

    return {"cpu_s": round(cpu_s), "use": verdict.get("use"), "policy": play(make_plant(plant), begin, episodes)}


def train_sac(job: Job, plant: str, episodes: range) -> Record:
    """Train the same correction by Stable-Baselines3's SAC, with normalised inputs, from a correction of 0."""
    from sb3_program import make_normalized_model

    def make_corrected() -> gym.Env[Any, Any]:
        return gym.wrappers.FlattenObservation(make_environment(job.environment))

    make_envs, started_s = [make_corrected] * job.environment.num_envs, time.process_time()
    model, greedy = make_normalized_model("SAC", make_envs, job.seed, gradient_steps=-1)
    for parameter in model.actor.mu.parameters():
        parameter.data.zero_()
    model.learn(job.total_env_steps)
    cpu_s = round(time.process_time() - started_s)

    def act(observation: Any, info: Any) -> Any:
        return greedy(observation)

    return {"cpu_s": cpu_s, "use": None, "policy": play(make_corrected(), lambda: act, episodes)}


def record(plant: str, learner: str, seed: int, settings: dict[str, Any]) -> None:
    """Train and play a run, print it, and append its record unless it is a trial."""
    is_trial, job = bool(settings) or seed not in SEEDS, make_job(plant, LEARNERS[learner] | settings | {"seed": seed})
    episodes, row = TRIAL_EPISODES if is_trial else FINAL_EPISODES, {"plant": plant, "learner": learner, "seed": seed}
    if not is_trial and any(each.items() >= row.items() for each in read_records()):
        return
    row |= (train_sac if learner == "sac" else train_galampi)(job, plant, episodes)
    gap = target_plants.published_gap(plant) if plant in target_plants.NAMES else None
    row |= {"controller": play_controller(plant, episodes), "mpc_minus_pid": gap, **processor_and_date()}
    if not is_trial:
        with RECORDS.open("a") as file:
            print(json.dumps(row), file=file)
    print(plant, learner, seed, f"{row['cpu_s']} s: gain {gain(row):.2f}, {judge(row)}; use: {row['use']}", flush=True)


def tune(plant: str) -> None:
    """Search the gains with the best return by Nelder-Mead, on episodes that no comparison plays."""
    named, length = import_object(PLANTS[plant][_KEYS[1]], plant), PLANTS[plant][_KEYS[2]]
    seeds, first = range(max(3000 // length // len(named().gains) * 2, 4)), np.log(named().gains)

    def cost(logs: np.ndarray) -> float:
        return -float(np.mean(play(make_plant(plant), partial(named, tuple(np.exp(logs))), seeds)))

    simplex = np.vstack([first, first + 0.5 * np.eye(len(first))])
    options = {"initial_simplex": simplex, "maxfev": 20 * len(first), "xatol": 0.01, "fatol": 0.001}
    best = optimize.minimize(cost, first, method="Nelder-Mead", options=options)
    print(f"{plant}: return {-cost(first):.2f} to {-best.fun:.2f} with", *(f"{each:.3g}," for each in np.exp(best.x)))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("plants", nargs="*", default=[*PLANTS], help=", ".join(PLANTS))
    parser.add_argument("--learners", nargs="+", choices=LEARNERS, default=[*LEARNERS])
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--set", nargs="+", default=(), help="settings of the job, such as learner.gamma=0.9")
    parser.add_argument("--tune", action="store_true", help="print the best gains of the controllers instead")
    arguments = parser.parse_args()
    # The process that plays a job's evaluations must find the plants too.
    sys.path += (folders := [str(ROOT / each) for each in ("benchmarks", "jobs", "experiments/suite")])
    os.environ["PYTHONPATH"] = os.pathsep.join([*folders, *filter(None, [os.environ.get("PYTHONPATH")])])
    given = {key: tomllib.loads(f"x={value}")["x"] for key, value in (each.split("=") for each in arguments.set)}
    if arguments.tune:
        for plant in arguments.plants:
            tune(plant)
    else:
        for seed, learner, plant in product(arguments.seeds, arguments.learners, arguments.plants):
            record(plant, learner, seed, given)
