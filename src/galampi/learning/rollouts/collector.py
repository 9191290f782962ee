"""Collects rollouts from simulators with a policy."""

import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import compress

import numpy as np
import torch

from galampi.environments.simulators import Simulators, Step
from galampi.environments.watchdog import Failure
from galampi.job import Job
from galampi.learning.losses.objective_inputs import Steps
from galampi.learning.losses.own_objective import Bonus
from galampi.learning.networks.architectures import is_large
from galampi.learning.networks.recurrence import Memory
from galampi.learning.policy import TrainablePolicy
from galampi.learning.rollouts.rollout import Episode, Rollout, flatten_steps
from galampi.learning.torch_switches import uses_default_switches, with_user_switches
from galampi.runtime.memory import require_memory

log = logging.getLogger(__name__)


@uses_default_switches
class RolloutCollector:
    """Collects rollouts; each continues the episodes of the previous one.

    Attributes:
        env_s: Seconds that the last `collect` spent in the simulators.
        act_s: Seconds that the last `collect` spent outside the simulators, `before_step` included.
        clipped_actions: Fraction of continuous action components that were out of bounds in the last `collect`, or NaN.
        failures: Exceptions of simulators in the last `collect`.
        terms: Numbers of the last `collect` to record beside the objective's: the mean bonus, if there is one.
    """

    def __init__(
        self,
        job: Job,
        simulators: Simulators,
        policy: TrainablePolicy,
        bonus: Bonus | None = None,
        *,
        info_keys: Sequence[str] = (),
        num_ranks_on_node: int = 1,
    ) -> None:
        """Reset the simulators; raise UserError if the rollouts need more memory than is free."""
        self._simulators, self._policy, self._bonus = simulators, policy, bonus
        self._clip_rewards, self._reward_scale = job.clips_rewards, np.float32(job.learner.reward_scale)
        self._gamma = job.learner.gamma
        self._given_names = (
            ["rewards", "terminated", "truncated", *["infos"] * bool(info_keys)] if job.learner.objective else []
        )
        self._has_checked_infos = not info_keys
        if info_keys:
            simulators.report_infos(info_keys)
        num_steps, num_envs = shape = job.learner.rollout_length, simulators.num_envs
        trunk, encoding, actuation = policy.trunk, policy.network.encoding, simulators.actuation
        is_ppo = job.num_optimizer_steps > 1
        # A2C needs the activations of all steps for its backward pass, and small networks compute all values faster in
        # one call. PPO on large images computes the values while it acts, and keeps the activations of one step.
        self._keeps_activations = not (is_ppo and any(map(is_large, encoding.images)))
        num_kept = num_steps + 1 if self._keeps_activations else 1
        # The backward pass takes the same memory for the gradients of the activations, and PPO copies the observations.
        num_rows = num_envs * max(num_kept, num_steps / job.num_minibatches)
        observation_bytes = (num_steps + 1) * num_envs * math.prod(encoding.shape) * encoding.dtype.itemsize
        require_memory(
            num_ranks_on_node * 2 * (math.ceil(num_rows) * trunk.row_bytes + observation_bytes),
            f"learner.rollout_length is {num_steps} and environment.num_envs is {num_envs}",
        )
        first = with_user_switches(simulators.reset)()
        activations = trunk.new_activations(num_kept, num_envs)
        self._rollout = Rollout(
            observations=np.zeros((num_steps + 1, num_envs, *encoding.shape), encoding.dtype),
            activations=[] if is_ppo else activations,
            actions=np.zeros((*shape, *policy.sampler.shape), policy.sampler.dtype),
            rewards=np.zeros(shape, np.float32),
            values=np.zeros((num_steps + 1, num_envs), np.float32),
            terminated=np.zeros(shape, np.bool_),
            truncated=np.zeros(shape, np.bool_),
            valid=np.zeros(shape, np.bool_),
            masks=np.ones((*shape, actuation.num_choices), np.bool_) if simulators.masks is not None else None,
            info_keys=info_keys,
        )
        # Views of the activations, per step and flattened. Creating them takes as long as a small layer, so keep them.
        self._steps = list(zip(*activations, strict=True)) * ((num_steps + 1) // num_kept)
        self._rows = [*map(flatten_steps, activations)]
        self._keeps_log_probs = is_ppo
        # float64, because a score is a sum of up to 100,000 rewards.
        self._returns = np.zeros(num_envs)
        self._lengths = np.zeros(num_envs, np.int64)
        self._resets_next = np.zeros(num_envs, np.bool_)
        self.env_s = self.act_s = 0.0
        self.clipped_actions = math.nan
        self.failures: list[Failure] = []
        self.terms: dict[str, float] = {}
        recurrence = policy.network.recurrence
        self._memory = recurrence.new_memory(num_envs) if recurrence is not None else None
        # For each of the T + 1 observations: whether the hidden state is kept, or reset to zeros.
        self._keeps_state = np.ones((num_steps + 1, num_envs), np.bool_)
        self._rollout.observations[-1] = first
        if not policy.normalization.is_initialized:
            policy.normalization.initialize(first)

    def collect(self, before_step: Callable[[int], bool] = lambda t: False) -> tuple[Rollout, list[Episode]]:
        """Take T steps; return the rollout, which the next call overwrites, and the episodes that ended in it.

        `before_step(t)` may change the parameters of the policy, and returns whether it has.
        """
        policy, rollout, normalization = self._policy, self._rollout, self._policy.normalization
        episodes: list[Episode] = []
        start_s = time.perf_counter()
        self.env_s, self.failures = 0.0, []
        normalization.refresh()
        rollout.observations[0] = rollout.observations[-1]
        self._keeps_state[0] = self._keeps_state[-1]
        has_changed = False
        memory = Memory(self._memory.state, torch.from_numpy(self._keeps_state)) if self._memory is not None else None
        sampler = policy.sampler
        sampler.begin(*rollout.valid.shape)
        step_simulators = with_user_switches(self._simulators.step)
        bootstraps, last_observations = np.zeros_like(rollout.rewards), dict[int, np.ndarray]()
        given: dict[str, list[np.ndarray]] = {name: [] for name in self._given_names}
        for t in range(len(rollout.rewards)):
            has_changed |= before_step(t)
            rollout.actions[t] = samples = self._act(t)
            actions = sampler.to_actions(samples)
            before_s = time.perf_counter()
            step = step_simulators(actions)
            self.env_s += time.perf_counter() - before_s
            for name, rows in given.items():
                rows.append(getattr(step, name).copy())
            rollout.valid[t] = valid = ~self._resets_next
            self._returns += step.rewards
            self._lengths += valid
            self._resets_next = step.terminated | step.truncated
            self.failures += step.failures
            if np.count_nonzero(self._resets_next):
                episodes += self._finished_episodes(step)
            if step.waiting is not None:
                self._resets_next |= step.waiting
            rollout.rewards[t] = step.rewards
            rollout.terminated[t] = step.terminated | step.life_lost
            rollout.truncated[t] = step.truncated
            if memory is not None:
                # Keep the state after a truncation: the bootstrap value of the last observation needs it.
                self._keeps_state[t + 1] = valid & ~rollout.terminated[t]
            if step.last_observations:
                bootstraps[t] = self._handle_same_step_resets(t, step)
                last_observations |= {t * len(valid) + i: each for i, each in step.last_observations.items()}
            rollout.observations[t + 1] = step.observations
        self._complete_values(memory, has_changed=has_changed)
        normalization.accumulate(flatten_steps(rollout.observations[1:]))
        log_probs = sampler.log_probs(rollout.actions) if self._keeps_log_probs else None
        rollout = replace(rollout, memory=memory, log_probs=log_probs, last_observations=last_observations)
        if given:
            rollout = replace(rollout, given={name: np.concatenate(rows) for name, rows in given.items()})
            self._check_infos(rollout)
        rewards = self._scaled_rewards(rollout) + bootstraps
        self.act_s = time.perf_counter() - start_s - self.env_s
        actions = sampler.to_actions(flatten_steps(rollout.actions))
        self.clipped_actions = self._simulators.actuation.clipped_share(actions)
        return replace(rollout, rewards=rewards), episodes

    def _check_infos(self, rollout: Rollout) -> None:
        if not self._has_checked_infos:
            self._has_checked_infos = True
            for key in compress(rollout.info_keys, np.isnan(rollout.given["infos"]).all(axis=0)):
                log.warning("the objective's info_keys has %r, but no info of the first rollout has such a number", key)

    def _complete_values(self, memory: Memory | None, *, has_changed: bool) -> None:
        """Compute the values that acting has left out, with the current parameters; `memory` is the rollout's."""
        policy, values, last = self._policy, self._rollout.values, self._steps[-1]
        policy.encode(self._rollout.observations[-1], last[0])
        if self._keeps_activations:
            policy.trunk.forward(last)
            memory = memory and replace(memory)
            values.ravel()[:] = policy.forward(self._rows, memory, reuse_activations=not has_changed)[1]
        else:
            memory = self._memory and Memory(self._memory.state, torch.from_numpy(self._keeps_state[-1:]))
            values[-1] = policy.forward(last, memory)[1]

    def _handle_same_step_resets(self, t: int, step: Step) -> np.ndarray:
        """Handle the simulators that ended an episode and reset within step t; return a reward bonus [B].

        The last observation of such an episode has no row in the rollout. So the step is marked as terminated, and a
        truncated episode gets its bootstrap term, gamma V(last observation), as a bonus.
        """
        policy, ended = self._policy, list(step.last_observations)
        self._resets_next[ended] = self._keeps_state[t + 1, ended] = False
        self._rollout.terminated[t, ended] = True
        bonus = np.zeros(len(step.rewards), np.float32)
        if truncated := [i for i in ended if not step.terminated[i]]:
            activations, memory = policy.trunk.new_activations(len(truncated)), None
            policy.encode(np.stack([step.last_observations[i] for i in truncated]), activations[0])
            if self._memory is not None:
                memory = Memory(self._memory.state[truncated], torch.ones(1, len(truncated), dtype=torch.bool))
            bonus[truncated] = self._gamma * policy.forward(activations, memory)[1]
        return bonus

    def _act(self, t: int) -> np.ndarray:
        """Return the samples of the policy's distribution for step t."""
        policy, masks = self._policy, self._simulators.masks
        if self._memory is not None:
            self._memory.keeps_state = torch.from_numpy(self._keeps_state[t : t + 1])
        if self._rollout.masks is not None and masks is not None:
            self._rollout.masks[t] = masks
        policy.encode(self._rollout.observations[t], self._steps[t][0])
        if self._keeps_activations:
            outputs = policy.act(self._steps[t], self._memory)
        else:
            outputs, self._rollout.values[t] = policy.forward(self._steps[t], self._memory)
        return policy.sampler.draw(t, outputs, masks)

    def _scaled_rewards(self, rollout: Rollout) -> np.ndarray:
        """Return the rewards [T, B] for the learner: scaled and clipped, with the bonus, and then normalised."""
        rewards = rollout.rewards * self._reward_scale
        if self._clip_rewards:
            rewards = np.clip(rewards, -1, 1)
        if self._bonus is not None and rollout.num_valid:
            observed, rows = self._policy.observed(rollout), np.flatnonzero(rollout.valid)
            steps = Steps(actions=torch.from_numpy(rollout.actions[rollout.valid]), _observed=observed, _rows=rows)
            bonus = self._bonus(steps)
            rewards[rollout.valid] += bonus
            self.terms["bonus"] = float(bonus.mean())
        normalization = self._policy.normalization
        if normalization.returns is not None:
            ends = rollout.terminated | rollout.truncated
            normalization.returns.observe(rewards, ends, rollout.valid, self._gamma)
            rewards = normalization.scaled_rewards(rewards)
        return rewards

    def _finished_episodes(self, step: Step) -> Iterator[Episode]:
        """Yield the episodes that ended in a step, and reset their returns and lengths.

        Leave out the episodes of failed simulators, and first episodes that were cut short (`Step.cut`).
        """
        unfinished = {*step.cut, *(failure.simulator for failure in step.failures)}
        for simulator in self._resets_next.nonzero()[0].tolist():
            if simulator not in unfinished:
                episodic_return, length = float(self._returns[simulator]), int(self._lengths[simulator])
                yield Episode(episodic_return, length, simulator, step.numbers.get(simulator, {}))
            self._returns[simulator] = self._lengths[simulator] = 0
