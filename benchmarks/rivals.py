"""Trains the falling film with the default settings of galampi and of its rivals; `make rivals` runs it.

    python benchmarks/rivals.py LEARNER ... [--seeds SEED ...]

The Python must have their libraries. Each learner runs in one process with one thread, and its greedy policies
play the same episodes. Each run writes a file to benchmarks/results/rivals.
"""

import argparse
import json
import os
import runpy
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from importlib.metadata import version
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import gymnasium as gym
import numpy as np
import torch

ROOT = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT / "jobs"))
from film import Film  # noqa: E402

SEEDS = (841, 842, 843)
NUM_EPISODES, PLAY_EVERY_ENV_STEPS = 5, 12_000


class Stage(NamedTuple):
    """A greedy policy, and what its training has cost."""

    env_steps: int
    cpu_s: float
    act: Callable[[np.ndarray], np.ndarray]


def make_film(_config: object = None) -> gym.Env[Any, Any]:
    """Make the environment of the job `falling-film`."""
    return gym.wrappers.TimeLimit(Film(), 400)


def train_nothing(seed: int, total_env_steps: int) -> Iterator[Stage]:
    """Leave the jets off."""
    yield Stage(0, 0.0, lambda _: np.zeros(5))


def train_galampi(seed: int, total_env_steps: int) -> Iterator[Stage]:
    """Train one rank with the default of 16 simulators, then yield its checkpoints."""
    import galampi

    settings = {"environment.num_envs": 16, "environment.vectorization": "sync", "checkpoint.keep_every_updates": 1}
    job = galampi.load_job("falling-film", {"seed": seed, "total_env_steps": total_env_steps, **settings})
    with tempfile.TemporaryDirectory() as folder:
        out, _ = galampi.train(job, f"{folder}/run", quiet=True)
        rows = galampi.open_run(out).ranks[0].updates.read("update", "env_steps", "cpu_s")
        for update, env_steps, cpu_s in zip(rows["update"], rows["env_steps"], rows["cpu_s"], strict=True):
            yield Stage(int(env_steps), float(cpu_s), galampi.load_policy(out, checkpoint=int(update)))


def train_sb3(algorithm: str, seed: int, total_env_steps: int) -> Iterator[Stage]:
    """Train one simulator by Stable-Baselines3, with normalised observations and returns for PPO."""
    import stable_baselines3
    from stable_baselines3.common.vec_env import DummyVecEnv, VecNormalize

    env = VecNormalize(DummyVecEnv([make_film]), norm_obs=algorithm == "PPO", norm_reward=algorithm == "PPO")
    model, cpu_s = getattr(stable_baselines3, algorithm)("MlpPolicy", env, seed=seed, device="cpu"), 0.0
    while model.num_timesteps < total_env_steps:
        started_s = time.process_time()
        model.learn(2000, reset_num_timesteps=False)  # No default has a schedule, so these calls are one training.
        cpu_s += time.process_time() - started_s
        yield Stage(model.num_timesteps, cpu_s, lambda x: model.predict(env.normalize_obs(x), deterministic=True)[0])


def train_rllib(seed: int, total_env_steps: int) -> Iterator[Stage]:
    """Train by RLlib's PPO. Its two simulators step in this process, which saves Ray's messages."""
    home = tempfile.TemporaryDirectory()
    # Without this file Ray asks the metadata services of clouds where it runs, even with usage statistics off.
    Path(home.name, "ray_bootstrap_config.yaml").write_text("{}")
    os.environ |= {"HOME": home.name, "RAY_USAGE_STATS_ENABLED": "0"}
    os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # Listen on the loopback address only, also on Linux.
    import ray
    from ray.rllib.algorithms.ppo import PPOConfig
    from ray.tune import register_env

    def act(observation: np.ndarray) -> np.ndarray:
        outputs = algorithm.get_module().forward_inference({"obs": torch.from_numpy(observation)[None]})
        means, _ = outputs["action_dist_inputs"][0].chunk(2)
        return np.asarray(means.detach().clamp(-1, 1))

    with home, ray.init(address="local", include_dashboard=False):
        register_env("film", make_film)
        config = PPOConfig().environment("film").env_runners(num_env_runners=0, num_envs_per_env_runner=2)
        algorithm, env_steps, cpu_s = config.debugging(seed=seed).build_algo(), 0, 0.0
        while env_steps < total_env_steps:
            started_s = time.process_time()
            env_steps = int(algorithm.train()["num_env_steps_sampled_lifetime"])
            cpu_s += time.process_time() - started_s
            yield Stage(env_steps, cpu_s, act)


LEARNERS: dict[str, tuple[str, Callable[[int, int], Iterator[Stage]], int]] = {
    "none": ("galampi", train_nothing, 0),
    "galampi": ("galampi", train_galampi, 192_000),
    "sb3-ppo": ("stable-baselines3", partial(train_sb3, "PPO"), 192_000),
    "sb3-sac": ("stable-baselines3", partial(train_sb3, "SAC"), 24_000),
    "rllib-ppo": ("ray", train_rllib, 108_000),
}
"""Library, function and env steps of each learner."""


def play(stage: Stage) -> dict[str, float]:
    """Return the costs of a stage, its mean return, and the number of blow-ups, which end an episode's costs."""
    film, total, num_blow_ups = make_film(), 0.0, 0
    for seed in range(NUM_EPISODES):
        (observation, _), terminated, truncated = film.reset(seed=seed), False, False
        while not (terminated or truncated):
            observation, reward, terminated, truncated, _ = film.step(stage.act(observation))
            total += float(reward)
        num_blow_ups += terminated
    costs = {"env_steps": stage.env_steps, "cpu_s": round(stage.cpu_s, 1)}
    return costs | {"return": round(total / NUM_EPISODES, 4), "num_blow_ups": num_blow_ups}


def record(learner: str, seed: int) -> None:
    """Train a run, and write its file after each policy that has played."""
    library, train, total_env_steps = LEARNERS[learner]
    machine = runpy.run_path(str(ROOT / "src/galampi/lab/processor_name.py"))["processor_and_date"]()
    result = {"library": f"{library} {version(library)}", **machine, "stages": []}
    for stage in train(seed, total_env_steps):
        if stage.env_steps >= min(total_env_steps, PLAY_EVERY_ENV_STEPS * (len(result["stages"]) + 1)):
            result["stages"].append(played := play(stage))
            print(learner, seed, played, flush=True)
            (ROOT / f"benchmarks/results/rivals/{learner}_seed-{seed}.json").write_text(json.dumps(result) + "\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("learners", nargs="+", choices=LEARNERS)
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    make_film().reset()  # Compile the solver before any clock runs.
    for run in product(arguments.learners, arguments.seeds):
        record(*run)
