"""Small games of PettingZoo."""

import gymnasium as gym
import numpy as np
from pettingzoo import ParallelEnv
from pettingzoo.utils import parallel_to_aec

from support.solver_envs import STATE, cause_fault


class Race(ParallelEnv):
    """Player k leaves after k + 1 steps. A step pays 1 for the action that its observation shows; a mask forbids 2."""

    metadata = {"name": "race"}  # noqa: RUF012
    render_mode = None

    def __init__(self, masks="", fault=""):
        self.possible_agents, self._masks, self._fault = ["a", "b", "c"], masks, fault
        self._rng = np.random.default_rng()

    def observation_space(self, agent):
        signs = gym.spaces.Discrete(3 if self._fault == "unequal" and agent == "c" else 2)
        in_dict = gym.spaces.Dict(observation=signs, action_mask=gym.spaces.MultiBinary(3))
        return in_dict if self._masks == "observation" else signs

    def action_space(self, agent):
        return gym.spaces.Discrete(3)

    def reset(self, seed=None, options=None):
        self._rng = self._rng if seed is None else np.random.default_rng(seed)
        self.agents, self._time = self.possible_agents[self._fault == "late" :], 0
        return self._observe()

    def step(self, actions):
        assert actions.keys() == set(self.agents) and not (self._masks and 2 in actions.values())
        self._time += 1
        rewards = {agent: float(action == self._signs[agent]) for agent, action in actions.items()}
        ended = {agent: self.possible_agents.index(agent) < self._time for agent in self.agents}
        observations, infos = self._observe()
        self.agents = [agent for agent in self.agents if not ended[agent]]
        return observations, rewards, ended, dict.fromkeys(ended, False), infos

    def _observe(self):
        self._signs, mask = {agent: int(self._rng.integers(2)) for agent in self.agents}, np.int8([1, 1, 0])
        in_dicts = {agent: {"observation": sign, "action_mask": mask} for agent, sign in self._signs.items()}
        info = {"time": self._time} | ({"action_mask": mask} if self._masks == "info" else {})
        return in_dicts if self._masks == "observation" else dict(self._signs), dict.fromkeys(self.agents, info)


def race(**kwargs):
    return Race(**kwargs)


def in_turns():
    return parallel_to_aec(Race())


class GlobalRace(Race):
    """All games of a process share one clock. The game with the number 3 has a fault in its second step."""

    _time = property(lambda self: STATE["race"], lambda self, time: STATE.update(race=time))

    def __init__(self, number=0, fault=""):
        super().__init__("info", fault if number == 3 else "")

    def step(self, actions):
        cause_fault(self._fault if self._time == 1 else "")
        return super().step(actions)


class Dice(Race):
    """Pays each player a sample of its action space, and `late` to those who have left."""

    def __init__(self, late=0):
        super().__init__()
        self.late = late
        self._spaces = {agent: gym.spaces.Discrete(50) for agent in self.possible_agents}

    def action_space(self, agent):
        return self._spaces[agent]

    def step(self, actions):
        observations, _, *rest = super().step(actions)
        paid = {agent: 1 + space.sample() if agent in actions else self.late for agent, space in self._spaces.items()}
        return observations, paid, *rest
