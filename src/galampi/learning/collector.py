"""Collects rollouts from simulators with the policy of a learner."""

import math
import time
from collections.abc import Callable, Iterator
from dataclasses import replace

import numpy as np
import torch

from galampi.environments.simulator import Failure
from galampi.environments.vector import Simulators, Step
from galampi.job import Job
from galampi.learning.actions import masked
from galampi.learning.learner import Learner, clips_rewards
from galampi.learning.recurrence import Memory
from galampi.learning.rollout import Episode, Rollout
from galampi.runtime.memory import require_memory


class RolloutCollector:
    """Collects rollouts; each continues the episodes of the last one.

    Attributes:
        env_s: Seconds of the last `collect` in the simulators.
        act_s: Seconds of the last `collect` in the network, with drawing actions.
        clipped_actions: Share of numbers beyond the bounds in the continuous actions of the last `collect`, or NaN.
        failures: Exceptions of simulators in the last `collect`.
    """

    def __init__(self, job: Job, simulators: Simulators, learner: Learner, *, num_ranks_on_node: int = 1) -> None:
        """Reset the simulators; raise UserError if the rollouts need more memory than is free."""
        self._simulators, self._learner = simulators, learner
        self._clip_rewards, self._reward_scale = clips_rewards(job), np.float32(job.learner.reward_scale)
        self._gamma = job.learner.gamma
        num_steps, num_envs = shape = job.learner.rollout_length, simulators.num_envs
        trunk, actuation = learner.policy.trunk, simulators.actuation
        # The backward pass takes the same memory for the gradients of the activations.
        require_memory(
            num_ranks_on_node * 2 * (num_steps + 1) * num_envs * trunk.row_bytes,
            f"learner.rollout_length is {num_steps} and environment.num_envs is {num_envs}",
        )
        self._observations = simulators.reset()
        self._rollout = Rollout(
            activations=trunk.new_activations(num_steps + 1, num_envs),
            actions=np.zeros((*shape, *actuation.shape), actuation.dtype),
            rewards=np.zeros(shape, np.float32),
            values=np.zeros((num_steps + 1, num_envs), np.float32),
            terminated=np.zeros(shape, np.bool_),
            truncated=np.zeros(shape, np.bool_),
            valid=np.zeros(shape, np.bool_),
            masks=np.ones((*shape, actuation.num_choices), np.bool_) if simulators.masks is not None else None,
        )
        # Views for each step and for all steps; making them takes as long as a small layer.
        self._steps = list(zip(*self._rollout.activations, strict=True))
        self._rows = [layer.flatten(0, 1) for layer in self._rollout.activations]
        # float64, because a score is a sum of up to 100,000 rewards.
        self._returns, self._running_returns = np.zeros((2, num_envs))
        self._lengths = np.zeros(num_envs, np.int64)
        self._resets_next = np.zeros(num_envs, np.bool_)
        self.env_s = self.act_s = 0.0
        self.clipped_actions = math.nan
        self.failures: list[Failure] = []
        recurrence = learner.policy.recurrence
        self._memory = recurrence.new_memory(num_envs) if recurrence is not None else None
        # Whether the hidden state continues into the observation before each step and after the last.
        self._keeps = np.ones((num_steps + 1, num_envs), np.bool_)
        normalization = learner.normalization
        if not normalization.has_begun:
            normalization.begin(self._observations)
        learner.encode(self._observations, self._rollout.activations[0][-1])

    def collect(self, receive: Callable[[], bool] = lambda: False) -> tuple[Rollout, list[Episode]]:
        """Take T steps; return the rollout, which the next call overwrites, and the episodes that ended in it.

        `receive` may change the parameters, and returns whether it has. It is called before each step; with A2C only
        before the first, because to compute the activations again would take a large part of its short updates.
        """
        learner, policy, rollout = self._learner, self._learner.policy, self._rollout
        inputs = [activations[0] for activations in self._steps]
        episodes: list[Episode] = []
        start_s = time.perf_counter()
        self.env_s, self.failures = 0.0, []
        receive()
        learner.refresh()
        if learner.normalization.observations is not None:
            # The moments have changed since the last rollout.
            learner.encode(self._observations, inputs[0])
        else:
            inputs[0].copy_(inputs[-1])
        self._keeps[0] = self._keeps[-1]
        has_changed = False
        memory = Memory(self._memory.state, torch.from_numpy(self._keeps)) if self._memory is not None else None
        noise = policy.noise(rollout.valid.shape, learner.generator)
        observed = []
        for t in range(len(rollout.rewards)):
            if t and learner.num_steps > 1 and receive():
                learner.refresh()
                has_changed, noise = True, policy.noise(rollout.valid.shape, learner.generator)
            outputs = policy.act(self._steps[t], self._memory_for(t))
            if rollout.masks is not None and self._simulators.masks is not None:
                rollout.masks[t] = self._simulators.masks
            rollout.actions[t] = policy.actions.mode(masked(outputs, self._simulators.masks) + noise[t])
            before_s = time.perf_counter()
            step = self._simulators.step(rollout.actions[t])
            self.env_s += time.perf_counter() - before_s
            rollout.valid[t] = valid = ~self._resets_next
            self._returns += step.rewards
            self._lengths += valid
            self._resets_next = step.terminated | step.truncated
            self.failures += step.failures
            episodes += self._finished_episodes(step)
            rollout.rewards[t] = step.rewards
            rollout.terminated[t] = step.terminated | step.life_lost
            rollout.truncated[t] = step.truncated
            if memory is not None:
                # A truncated episode still has the value of its last observation.
                self._keeps[t + 1] = valid & ~rollout.terminated[t]
            self._observations = step.observations
            if learner.normalization.observations is not None:
                observed.append(step.observations)
            learner.encode(step.observations, inputs[t + 1])
        policy.fill(self._steps[-1], slice(policy.num_acting))
        # The learner expects the activations of the newest parameters.
        outputs, values = policy.forward(self._rows, replace(memory) if memory else None, has_acted=not has_changed)
        rollout.values[:] = values.reshape(rollout.values.shape)
        learner.normalization.count(observed)
        self.act_s = time.perf_counter() - start_s - self.env_s
        self.clipped_actions = self._simulators.actuation.clipped_share(rollout.actions)
        return replace(rollout, rewards=self._scaled_rewards(), memory=memory, outputs=outputs), episodes

    def _scaled_rewards(self) -> np.ndarray:
        rewards = self._rollout.rewards * self._reward_scale
        if self._clip_rewards:
            rewards = np.clip(rewards, -1, 1)
        normalization = self._learner.normalization
        if normalization.returns is not None:
            running = rewards.astype(np.float64)
            discounts = self._gamma * ~(self._rollout.terminated | self._rollout.truncated)
            for t, discount in enumerate(discounts):
                running[t] += self._running_returns
                self._running_returns = discount * running[t]
            normalization.returns.count(running[self._rollout.valid][:, None])
            rewards = normalization.scaled(rewards)
        return rewards

    def _finished_episodes(self, step: Step) -> Iterator[Episode]:
        """Yield the episodes that ended with a step, unless failed or cut, and reset their returns and lengths."""
        unfinished = {*step.cut, *(failure.simulator for failure in step.failures)}
        for simulator in self._resets_next.nonzero()[0].tolist():
            if simulator not in unfinished:
                episodic_return, length = float(self._returns[simulator]), int(self._lengths[simulator])
                yield Episode(episodic_return, length, simulator, step.numbers.get(simulator, {}))
            self._returns[simulator] = self._lengths[simulator] = 0

    def _memory_for(self, t: int) -> Memory | None:
        if self._memory is not None:
            self._memory.keeps = torch.from_numpy(self._keeps[t : t + 1])
        return self._memory
