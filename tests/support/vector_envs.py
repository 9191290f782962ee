"""Vector environments whose results can be computed on paper."""

from typing import Any

import gymnasium as gym
import numpy as np
from gymnasium.vector import AutoresetMode, SyncVectorEnv, VectorEnv
from gymnasium.vector.utils import batch_space

MODES = [mode.value for mode in AutoresetMode]


class Counters(VectorEnv):
    """Simulator i shows its step t, earns t times its action, and is truncated at t = `lengths[i]`.

    It reuses its arrays, and ignores the options of `reset`. `fault` names a mistake that it makes, most at t = 2.
    """

    single_observation_space = gym.spaces.Box(0, 100, (1,), np.float32)
    single_action_space = gym.spaces.Discrete(3)
    job_env_steps = 0

    def __init__(self, num_envs: int, mode: str = "NextStep", lengths: Any = (2, 3), fault: str = "") -> None:
        self.num_envs, self.metadata = num_envs, {"autoreset_mode": mode}
        self.observation_space = batch_space(self.single_observation_space, num_envs)
        self.action_space = batch_space(self.single_action_space, num_envs)
        self.is_same_step, self.lengths, self.fault = mode == "SameStep", np.resize(lengths, num_envs), fault
        self.t, self.is_over = np.zeros((num_envs, 1), np.float32), np.zeros(num_envs, np.bool_)

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, Any]:
        super().reset(seed=seed)
        self.t[:], self.is_over[:] = 0, False
        return self.t, {}

    def step(self, actions: np.ndarray) -> Any:
        self.t += 1
        if not self.is_same_step:
            self.t[self.is_over] = 0
        t = self.t[:, 0].copy()
        self.is_over[:] = t == self.lengths
        info: dict[str, Any] = {"steps": t, "level": np.full(self.num_envs, self.job_env_steps), "name": "counters"}
        fault = self.fault if t[0] == 2 else ""
        if (self.is_same_step and fault != "no final_obs") or fault == "final_obs":
            info |= {"final_obs": self.t.copy(), "_final_obs": self.is_over}
        if self.is_same_step:
            self.t[self.is_over] = 0
        if fault == "raises" or (self.fault == "raises late" and t.max() == 5):
            raise ZeroDivisionError("the solver broke")
        rewards = {"one reward": 1.0}.get(fault, t * actions)
        observations = self.t[:1] if fault == "one observation" else self.t
        return observations, rewards, np.zeros(self.num_envs, np.bool_), self.is_over, info


class Noisy(Counters):
    """Counters with one random generator, from which each action draws as many numbers as it is large."""

    def step(self, actions: np.ndarray) -> Any:
        observations, _, *rest = super().step(actions)
        return observations, np.array([self.np_random.random(action + 1).sum() for action in actions]), *rest


class Counter(gym.Env):
    """One simulator of `Counters`, with an observation of two parts, and a mask that forbids action t % 3."""

    observation_space = gym.spaces.Dict(t=gym.spaces.Box(0, 100, (1,), np.float32), allowed=gym.spaces.MultiBinary(3))
    action_space = gym.spaces.Discrete(3)

    def __init__(self, length: int, terminates: bool) -> None:
        self.length, self.terminates, self.t = length, terminates, 0

    def observe(self) -> tuple[Any, dict[str, Any]]:
        allowed = (np.arange(3) != self.t % 3).astype(np.int8)
        return {"t": np.array([self.t], np.float32), "allowed": allowed}, {"action_mask": allowed, "steps": self.t}

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, Any]:
        self.t = 0
        observation, info = self.observe()
        return observation, info | {"is_first": 1}

    def step(self, action: Any) -> Any:
        self.t += 1
        (observation, info), is_over = self.observe(), self.t == self.length
        return observation, self.t * action, is_over and self.terminates, is_over and not self.terminates, info


class SyncCounters(SyncVectorEnv):
    """gymnasium's own vector of `Counter`s, which can reset single simulators."""

    def __init__(self, num_envs: int, mode: str, lengths: Any = (2, 3), terminates: bool = False) -> None:
        makers = [lambda n=n: Counter(n, terminates) for n in np.resize(lengths, num_envs)]
        super().__init__(makers, autoreset_mode=mode, copy=False)


class Limited(Counters):
    """Counters that take a time limit, as `gym.make_vec` gives it."""

    def __init__(self, num_envs: int, max_episode_steps: int, mode: str) -> None:
        super().__init__(num_envs, mode, max_episode_steps)


# A job whose modules_folder holds this module makes later jobs import it again.
gym.registry.pop("Limited-v0", None)
gym.register("Limited-v0", vector_entry_point=Limited, max_episode_steps=4, kwargs={"mode": "SameStep"})
