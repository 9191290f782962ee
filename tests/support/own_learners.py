"""Learners that a user might write, right and wrong, and environments for them."""

import copy

import gymnasium as gym
import numpy as np
import torch
from pydantic import Field
from torch import nn

from galampi.learning import OffPolicyLearner


class Delayed(OffPolicyLearner):
    """DDPG for episodes of one step. Its policy learns in every `delay`-th step, and it counts its calls."""

    class Settings(OffPolicyLearner.Settings):
        learning_rate: float = 0.02
        initial_action_std: float = 0.4
        delay: int = Field(2, ge=1)
        critic_width: int = 32
        noise: float | None = None
        labels: list[str] = Field(["a"])

    def __init__(self, setup):
        super().__init__(setup)
        width = self.settings.critic_width
        self.critic = nn.Sequential(nn.Linear(setup.observation_size + 1, width), nn.SiLU(), nn.Linear(width, 1))
        self.old_policy = copy.deepcopy(self.policy).requires_grad_(False)
        self.register_buffer("num_calls", torch.tensor(0))

    def value(self, observations, actions):
        return self.critic(torch.cat([observations.flatten(1), actions], 1)).squeeze(1)

    def loss(self, batch):
        self.num_calls += 1
        losses = {"critic": (self.value(batch.observations, batch.actions) - batch.rewards).square().mean()}
        if self.num_steps % self.settings.delay == 0:
            losses["policy"] = -self.value(batch.observations, self.policy(batch.observations).mean.tanh()).mean()
        return losses

    def after_step(self):
        self.record(is_due=self.num_steps % self.settings.delay == 0)
        pairs = list(zip(self.old_policy.parameters(), self.policy.parameters(), strict=True))
        self.record(policy_moved=any(not torch.equal(old, new) for old, new in pairs))
        for old, new in pairs:
            old.data = new.detach().clone()


class Spy(OffPolicyLearner):
    """Keeps its last instance, whose loss trains everything."""

    def loss(self, batch):
        Spy.last = self
        return (self.policy.outputs(batch.observations) - 1).square().mean()


class Faulty(Delayed):
    class Settings(Delayed.Settings):
        fault: str

    def __init__(self, setup):
        super().__init__(setup)
        if self.settings.fault == "replaces":
            self.policy = nn.Linear(2, 1)

    def loss(self, batch):
        errors = self.value(batch.observations, batch.actions)
        return {
            "name": {"critics": errors.mean()},
            "shape": {"critic": errors},
            "infinite": {"critic": errors.mean() + torch.inf},
            "unreached": {"policy": errors.mean()},
            "frozen": {"old_policy": errors.mean()},
            "number": {"critic": errors.mean()},
        }[self.settings.fault]

    def after_step(self):
        self.policy.distribution.epsilon = 0.5


class Guess(gym.Env):
    """The right action is the observed one of the choices 3, 4 and 5."""

    observation_space, action_space = gym.spaces.Discrete(3), gym.spaces.Discrete(3, start=3)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.cue = int(self.np_random.integers(3))
        return self.cue, {}

    def step(self, action):
        reward, self.cue = float(action == 3 + self.cue), int(self.np_random.integers(3))
        return self.cue, reward, False, False, {}


class Mixed(Guess):
    action_space = gym.spaces.Dict({"force": gym.spaces.Box(0, 8, (1,)), "gear": gym.spaces.Discrete(2, start=1)})

    def step(self, action):
        return 0, float(10 * action["gear"] + np.sum(action["force"])), False, False, {}
