"""Counts the env steps that galampi and its rivals need on four tasks; `make bench PARTS=rivals` runs it.

    python benchmarks/rivals.py LEARNER ... [--tasks TASK ...] [--seeds SEED ...]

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
from functools import cache, partial
from importlib import import_module
from importlib.metadata import version
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import gymnasium as gym
import numpy as np
import torch

ROOT = Path(__file__).resolve().parents[1]
RECORDS = ROOT / "benchmarks/results/rivals"
SEEDS = (841, 842, 843)
SHORT_RUN = 12_000
"""Env steps after which all learners are compared. SAC and CrossQ stop there, because they compute so long."""
PLAY_AFTER = (*range(2000, SHORT_RUN, 2000), *range(SHORT_RUN, 24_000, 4000), *range(24_000, 200_000, 12_000))
"""Env steps after which a policy plays."""


class Task(NamedTuple):
    """An environment, the return to reach, the env steps of a run of PPO, and the simulators of galampi's PPO."""

    id: str
    goal: float
    total_env_steps: int = 96_000
    num_envs: int = 16
    num_episodes: int = 5

    def make(self) -> gym.Env[Any, Any]:
        """Make the environment."""
        if self.id == "film:Film":
            sys.path.append(str(ROOT / "jobs"))
            return gym.wrappers.TimeLimit(import_module("film").Film(), 400)
        return gym.make(self.id)

    def is_reached(self, played: dict[str, float]) -> bool:
        """Return whether a result of `play` reaches the goal. A film that blows up does not, though its costs end."""
        return played["return"] >= self.goal and not (self.id == "film:Film" and played["num_terminated"])


TASKS = {
    "film": Task("film:Film", -0.7, 192_000),
    # Held-out tasks of experiments/suite, with the returns at which galampi's PPO ends there.
    "greenhouse": Task("lettuce_greenhouse_gym:LettuceGreenhouse-v0", 0.5, num_envs=8, num_episodes=1),
    "Walker2d": Task("Walker2d-v5", 420),
    "BipedalWalker": Task("BipedalWalker-v3", -60),
}


class Stage(NamedTuple):
    """A greedy policy, and what its training has cost."""

    env_steps: int
    cpu_s: float
    act: Callable[[np.ndarray], np.ndarray]


def train_nothing(task: Task, seed: int) -> Iterator[Stage]:
    """Take the action 0, or the nearest one within the bounds."""
    space: Any = task.make().action_space
    yield Stage(SHORT_RUN, 0.0, lambda _: np.zeros_like(space.low).clip(space.low, space.high))


def train_galampi(preset: str, task: Task, seed: int) -> Iterator[Stage]:
    """Train one rank, then yield its checkpoints. The replay learner has an eighth of PPO's env steps."""
    import galampi

    is_replay = preset == "replay"
    settings = {
        "seed": seed,
        "total_env_steps": task.total_env_steps // (8 if is_replay else 1),
        "learner.preset": preset,
        "environment.num_envs": 4 if is_replay else task.num_envs,
        "environment.vectorization": "sync",
        "checkpoint.keep_every_updates": (period := 50 if is_replay else 1),
    }
    if task.id == "film:Film":
        job = galampi.load_job("falling-film", settings)
    else:
        job = galampi.load_job(ROOT / "experiments/default-job.toml", settings | {"environment.id": task.id})
    with tempfile.TemporaryDirectory() as folder:
        out, outcome = galampi.train(job, f"{folder}/run", quiet=True)
        if not outcome or outcome.status != "finished":
            sys.exit("the run was stopped, and is not recorded")
        rows = galampi.open_run(out).ranks[0].updates.read("update", "env_steps", "cpu_s")
        for update, env_steps, cpu_s in zip(rows["update"], rows["env_steps"], rows["cpu_s"], strict=True):
            if update == rows["update"][-1]:
                yield Stage(int(env_steps), float(cpu_s), galampi.load_policy(out))
            elif update % period == 0:
                yield Stage(int(env_steps), float(cpu_s), galampi.load_policy(out, checkpoint=int(update)))


def train_sb3(algorithm: str, task: Task, seed: int) -> Iterator[Stage]:
    """Train one simulator by Stable-Baselines3, with normalised observations and returns."""
    from sb3_program import make_normalized_model

    # CrossQ's critics have the size of SAC's. The default ones of 1,024 units compute five times as long.
    options = {"policy_kwargs": {"net_arch": [256, 256]}} if algorithm == "CrossQ" else {}
    model, act = make_normalized_model(algorithm, [task.make], seed, **options)
    total_env_steps, cpu_s = task.total_env_steps if algorithm == "PPO" else SHORT_RUN, 0.0
    while model.num_timesteps < total_env_steps:
        started_s = time.process_time()
        model.learn(2000, reset_num_timesteps=False)  # No default has a schedule, so these calls are one training.
        cpu_s += time.process_time() - started_s
        yield Stage(model.num_timesteps, cpu_s, act)


@cache
def keep_ray_local() -> tempfile.TemporaryDirectory[str]:
    """Give Ray a home folder until this process ends. Every later start of Ray looks for its token there."""
    home = tempfile.TemporaryDirectory()
    # Without this file Ray asks the metadata services of clouds where it runs, even with usage statistics off.
    Path(home.name, "ray_bootstrap_config.yaml").write_text("{}")
    os.environ |= {"HOME": home.name, "RAY_USAGE_STATS_ENABLED": "0"}
    os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # Listen on the loopback address only, also on Linux.
    return home


def train_rllib(task: Task, seed: int, *, normalizes: bool) -> Iterator[Stage]:
    """Train by RLlib's PPO. Its two simulators step in this process, which saves Ray's messages."""
    keep_ray_local()
    import ray
    from gymnasium.wrappers.utils import RunningMeanStd
    from ray.rllib.algorithms.ppo import PPOConfig

    spaces: Any = task.make()
    moments = RunningMeanStd(shape=spaces.observation_space.shape)  # type: ignore[no-untyped-call]
    low, high = spaces.action_space.low, spaces.action_space.high

    def scale(observation: np.ndarray) -> np.ndarray:
        if normalizes:
            observation = ((observation - moments.mean) / np.sqrt(moments.var + 1e-8)).clip(-10, 10)
        return observation.astype(np.float32)

    def measure_and_scale(observation: np.ndarray) -> np.ndarray:
        moments.update(observation[None])  # type: ignore[no-untyped-call]
        return scale(observation)

    def make_env(**_: Any) -> gym.Env[Any, Any]:
        """Normalise as `VecNormalize` does. RLlib itself has a filter only for observations."""
        space = gym.spaces.Box(-np.inf, np.inf, moments.mean.shape)
        env = gym.wrappers.TransformObservation(task.make(), measure_and_scale, space)
        return gym.wrappers.ClipReward(gym.wrappers.NormalizeReward(env), -10, 10) if normalizes else env

    def act(observation: np.ndarray) -> np.ndarray:
        outputs = algorithm.get_module().forward_inference({"obs": torch.from_numpy(scale(observation))[None]})
        means, _ = outputs["action_dist_inputs"][0].chunk(2)
        return np.asarray(low + (high - low) * (means.detach().clamp(-1, 1).numpy() + 1) / 2)

    with ray.init(address="local", include_dashboard=False):
        gym.register("task", make_env)  # Ray's own registry would pickle the function, and so copy `moments`.
        config = PPOConfig().environment("task").env_runners(num_env_runners=0, num_envs_per_env_runner=2)
        algorithm, env_steps, cpu_s = config.debugging(seed=seed).build_algo(), 0, 0.0
        while env_steps < task.total_env_steps:
            started_s = time.process_time()
            env_steps = int(algorithm.train()["num_env_steps_sampled_lifetime"])
            cpu_s += time.process_time() - started_s
            yield Stage(env_steps, cpu_s, act)


LEARNERS: dict[str, tuple[str, Callable[[Task, int], Iterator[Stage]]]] = {
    "none": ("galampi", train_nothing),
    "replay": ("galampi", partial(train_galampi, "replay")),
    "ppo": ("galampi", partial(train_galampi, "auto")),
    "sb3-ppo": ("stable-baselines3", partial(train_sb3, "PPO")),
    "sb3-sac": ("stable-baselines3", partial(train_sb3, "SAC")),
    "sb3-crossq": ("sb3-contrib", partial(train_sb3, "CrossQ")),
    "rllib-ppo": ("ray", partial(train_rllib, normalizes=True)),
    "rllib-ppo-raw": ("ray", partial(train_rllib, normalizes=False)),
}
"""Library and function of each learner."""


def play(task: Task, stage: Stage) -> dict[str, float]:
    """Return the costs of a stage, its mean return, and the number of episodes that terminated."""
    env, total, num_terminated = task.make(), 0.0, 0
    for seed in range(task.num_episodes):
        (observation, _), terminated, truncated = env.reset(seed=seed), False, False
        while not (terminated or truncated):
            observation, reward, terminated, truncated, _ = env.step(stage.act(observation))
            total += float(reward)
        num_terminated += bool(terminated)
    costs = {"env_steps": stage.env_steps, "cpu_s": round(stage.cpu_s, 1)}
    return costs | {"return": round(total / task.num_episodes, 4), "num_terminated": num_terminated}


def record(task_name: str, learner: str, seed: int) -> None:
    """Train a run, and write its file. A rival stops once it has reached the goal and taken `SHORT_RUN` env steps."""
    task, (library, train) = TASKS[task_name], LEARNERS[learner]
    task.make().reset()  # Compile the solver before any clock runs.
    machine = runpy.run_path(str(ROOT / "src/galampi/runtime/machine.py"))["processor_and_date"]()
    stages, next_env_steps = [], PLAY_AFTER[0]
    for stage in train(task, seed):
        if stage.env_steps >= next_env_steps:
            stages.append(played := play(task, stage))
            print(task_name, learner, seed, played, flush=True)
            next_env_steps = min((each for each in PLAY_AFTER if each > stage.env_steps), default=sys.maxsize)
            if library != "galampi" and stage.env_steps >= SHORT_RUN and any(map(task.is_reached, stages)):
                break
    result = {"library": f"{library} {version(library)}", **machine, "stages": stages}
    (RECORDS / f"{task_name}_{learner}_seed-{seed}.json").write_text(json.dumps(result) + "\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("learners", nargs="+", choices=LEARNERS)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=TASKS)
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    for run in product(arguments.tasks, arguments.learners, arguments.seeds):
        record(*run)
