"""Program that trains an algorithm of Stable-Baselines3, and prints its episodes and speed.

Runs in an environment that has Stable-Baselines3 and need not have galampi: `python sb3_program.py SETTINGS`, SETTINGS
being JSON of the arguments of `train`. Prints the result of `train` as one line of JSON. Scripts that have
Stable-Baselines3 in their own process call `make_normalized_model`.
"""

import importlib
import json
import math
import multiprocessing
import sys
import time
from importlib.metadata import entry_points
from typing import Any

import ale_py  # noqa: F401  Registers the games, in the processes of simulators too, which import this file.
import gymnasium as gym
import stable_baselines3
import torch
from stable_baselines3.common.callbacks import BaseCallback
from stable_baselines3.common.env_util import make_atari_env
from stable_baselines3.common.monitor import Monitor
from stable_baselines3.common.sb2_compat.rmsprop_tf_like import RMSpropTFLike
from stable_baselines3.common.vec_env import DummyVecEnv, SubprocVecEnv, VecEnv, VecFrameStack, VecNormalize


class EpisodeRecorder(BaseCallback):
    """Records episodes and the speed of updates, and ends the training after some seconds."""

    def __init__(self, warm_up_s: float, seconds: float) -> None:
        super().__init__()
        self.warm_up_s, self.seconds = warm_up_s, seconds
        self.env_steps: list[int] = []
        self.returns: list[float] = []
        self.times_s: list[float] = []
        self.cpu_s: list[float] = []
        self.rollouts: list[tuple[float, int]] = []

    def _on_training_start(self) -> None:
        self.begins_s, self.begins_cpu_s = time.monotonic(), time.process_time()

    def _on_rollout_start(self) -> None:
        # A rollout starts when the update before it has ended.
        if time.monotonic() - self.begins_s >= self.warm_up_s:
            self.rollouts.append((time.monotonic(), self.num_timesteps))

    def _on_step(self) -> bool:
        ended = [info["episode"]["r"] for info in self.locals["infos"] if "episode" in info]
        self.env_steps += [self.num_timesteps] * len(ended)
        self.returns += [float(each) for each in ended]
        self.times_s += [time.monotonic() - self.begins_s] * len(ended)
        self.cpu_s += [time.process_time() - self.begins_cpu_s] * len(ended)
        return not self.rollouts or self.rollouts[-1][0] - self.rollouts[0][0] < self.seconds

    @property
    def steps_per_s(self) -> float:
        """Env steps per second between the first and the last recorded update."""
        (first_s, first_steps), (last_s, last_steps) = self.rollouts[0], self.rollouts[-1]
        return (last_steps - first_steps) / (last_s - first_s) if last_s > first_s else 0.0


def make_environment(environment: str, wrappers: list[Any], reward_scale: float) -> gym.Env[Any, Any]:
    """Make an environment by its id, as `environment.id` and `environment.wrappers` of a job name them."""
    module, _, name = environment.rpartition(":")
    if module:
        names = vars(importlib.import_module(module))
        for plugin in entry_points(group="gymnasium.envs"):
            if plugin.module.startswith(f"{module}."):
                plugin.load()()
        if name in names:
            gym.register(name, names[name])
    made = gym.make(name)
    for entry in wrappers:
        wrapper: dict[str, Any] = {"wrapper": entry} if isinstance(entry, str) else entry
        module, _, name = wrapper["wrapper"].partition(":")
        made = getattr(importlib.import_module(module), name)(made, **wrapper.get("kwargs", {}))
    # Monitor is inside: it reports the unscaled return.
    return gym.wrappers.TransformReward(Monitor(made), lambda reward: reward_scale * float(reward))


def make_simulators(
    environment: str, wrappers: list[Any], reward_scale: float, num_envs: int, subprocesses: bool
) -> tuple[str, VecEnv]:
    """Return the fitting policy and a vector of simulators."""
    kind = SubprocVecEnv if subprocesses else DummyVecEnv
    if environment.startswith("ALE/"):
        frames = {"frameskip": 1, "repeat_action_probability": 0.0}
        games = make_atari_env(environment, n_envs=num_envs, env_kwargs=frames, vec_env_cls=kind)
        return "CnnPolicy", VecFrameStack(games, n_stack=4)
    simulators = kind([lambda: make_environment(environment, wrappers, reward_scale)] * num_envs)
    is_dict = isinstance(simulators.observation_space, gym.spaces.Dict)
    return "MultiInputPolicy" if is_dict else "MlpPolicy", simulators


def read_option(value: Any) -> Any:
    """Return an argument as RL Zoo writes it: "lin_0.1" falls from 0.1 to 0, and "RMSpropTFLike" is that class."""
    if isinstance(value, dict):
        return {key: read_option(each) for key, each in value.items()}
    if isinstance(value, str) and value.startswith("lin_"):
        return lambda remaining: float(value.removeprefix("lin_")) * remaining
    return RMSpropTFLike if value == "RMSpropTFLike" else value


def make_model(algorithm: str, simulators: VecEnv, seed: int, policy: str = "MlpPolicy", **options: Any) -> Any:
    """Return an algorithm of Stable-Baselines3 or of sb3-contrib, by default on the CPU."""
    library = stable_baselines3 if hasattr(stable_baselines3, algorithm) else importlib.import_module("sb3_contrib")
    return getattr(library, algorithm)(policy, simulators, seed=seed, **{"device": "cpu"} | options)


def make_normalized_model(algorithm: str, make_envs: list[Any], seed: int, **options: Any) -> tuple[Any, Any]:
    """Return an algorithm that learns from normalised observations and returns, and its greedy policy."""
    if algorithm in ("SAC", "CrossQ"):
        # The default first temperature of 1 makes the entropy outweigh the rewards for thousands of steps.
        options["ent_coef"] = "auto_0.01"
    simulators = VecNormalize(DummyVecEnv(make_envs))
    model = make_model(algorithm, simulators, seed, **options)
    return model, lambda observation: model.predict(simulators.normalize_obs(observation), deterministic=True)[0]


def train(
    environment: str,
    num_envs: int,
    seed: int,
    algorithm: str = "A2C",
    total_env_steps: int = 10**9,
    wrappers: list[Any] | None = None,
    reward_scale: float = 1.0,
    is_rate_falling: bool = False,
    options: dict[str, Any] | None = None,
    subprocesses: bool = False,
    num_threads: int = 1,
    warm_up_s: float = 0.0,
    seconds: float = math.inf,
    normalizes: bool = False,
    modules_folder: str = "",
) -> dict[str, Any]:
    """Train until the env steps are done or the time is over.

    Args:
        environment: Environment id, like `environment.id` of a job.
        num_envs: Number of simulators.
        seed: Seed of simulators, initial parameters and actions.
        algorithm: Name of the algorithm's class, as `A2C`, `PPO` or `SAC`.
        total_env_steps: Env steps of all simulators together.
        wrappers: Wrappers, like `environment.wrappers` of a job.
        reward_scale: Factor on the rewards that the algorithm learns from.
        is_rate_falling: Whether `learning_rate` falls linearly to 0.
        options: Further arguments of the algorithm; see `read_option`.
        subprocesses: Whether each simulator has its own process.
        num_threads: Threads of torch; 0 for torch's default.
        warm_up_s: Time before the speed is measured, s.
        seconds: Time over which the speed is measured, s.
        normalizes: Whether observations and returns are normalised.
        modules_folder: Folder with the modules of the environment and its wrappers.
    """
    sys.path.append(modules_folder)
    if num_threads:
        torch.set_num_threads(num_threads)
    options = read_option(options or {})
    if is_rate_falling:
        options["learning_rate"] = read_option(f"lin_{options['learning_rate']}")
    policy, simulators = make_simulators(environment, wrappers or [], reward_scale, num_envs, subprocesses)
    if normalizes:
        simulators = VecNormalize(simulators, gamma=options.get("gamma", 0.99))
    model = make_model(algorithm, simulators, seed, policy, **options)
    progress = EpisodeRecorder(warm_up_s, seconds)
    model.learn(total_env_steps, callback=progress)
    duration_s = time.monotonic() - progress.begins_s
    simulators.close()
    return {
        "env_steps": progress.env_steps,
        "returns": progress.returns,
        "times_s": progress.times_s,
        "cpu_s": progress.cpu_s,
        "steps_per_s": progress.steps_per_s,
        "num_env_steps": model.num_timesteps,
        "duration_s": duration_s,
        "version": stable_baselines3.__version__,
    }


if __name__ == "__main__":
    # Otherwise each process of a simulator imports torch anew, for seconds.
    multiprocessing.set_forkserver_preload(["stable_baselines3", "ale_py"])
    print(json.dumps(train(**json.loads(sys.argv[1]))), flush=True)
