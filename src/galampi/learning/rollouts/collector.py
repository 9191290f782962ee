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
from galampi.learning.policy import TrainablePolicy
from galampi.learning.rollouts.acting import Acting
from galampi.learning.rollouts.rollout import Episode, Rollout, flatten_steps
from galampi.learning.torch_switches import uses_default_switches, with_user_switches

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
        self._is_ppo = job.is_ppo
        self._given_names = (
            ["rewards", "terminated", "truncated", *["infos"] * bool(info_keys)] if job.learner.objective else []
        )
        self._has_checked_infos = not info_keys
        if info_keys:
            simulators.report_infos(info_keys)
        num_steps, num_envs = shape = job.learner.rollout_length, simulators.num_envs
        encoding, actuation = policy.network.encoding, simulators.actuation
        self._acting = Acting(policy, num_steps, num_envs, num_ranks_on_node)
        first = with_user_switches(simulators.reset)()
        self._rollout = Rollout(
            observations=np.zeros((num_steps + 1, num_envs, *encoding.shape), encoding.dtype),
            activations=self._acting.activations,
            actions=np.zeros((*shape, *policy.sampler.shape), policy.sampler.dtype),
            rewards=np.zeros(shape, np.float32),
            values=self._acting.values,
            terminated=np.zeros(shape, np.bool_),
            truncated=np.zeros(shape, np.bool_),
            valid=np.zeros(shape, np.bool_),
            masks=np.ones((*shape, actuation.num_choices), np.bool_) if simulators.masks is not None else None,
            info_keys=info_keys,
        )
        # float64, because a score is a sum of up to 100,000 rewards.
        self._returns = np.zeros(num_envs)
        self._lengths = np.zeros(num_envs, np.int64)
        self._resets_next = np.zeros(num_envs, np.bool_)
        self.env_s = self.act_s = 0.0
        self.clipped_actions = math.nan
        self.failures: list[Failure] = []
        self.terms: dict[str, float] = {}
        self._rollout.observations[-1] = first
        if not policy.normalization.is_initialized:
            policy.normalization.initialize(first)

    def collect(self, before_step: Callable[[int], bool] = lambda t: False) -> tuple[Rollout, list[Episode]]:
        """Take T steps; return the rollout, which the next call overwrites, and the episodes that ended in it.

        `before_step(t)` may change the parameters of the policy, and returns whether it has.
        """
        start_s = time.perf_counter()
        acting, sampler, simulators = self._acting, self._policy.sampler, self._simulators
        self.env_s, self.failures = 0.0, []
        acting.begin()
        rollout = replace(self._rollout, memory=acting.memory, last_observations={}, last_values={})
        rollout.observations[0] = rollout.observations[-1]
        episodes: list[Episode] = []
        given: dict[str, list[np.ndarray]] = {name: [] for name in self._given_names}
        has_changed, step_simulators = False, with_user_switches(simulators.step)
        for t in range(len(rollout.rewards)):
            has_changed |= before_step(t)
            if rollout.masks is not None and simulators.masks is not None:
                rollout.masks[t] = simulators.masks
            rollout.actions[t] = samples = acting.draw(t, rollout.observations[t], simulators.masks)
            actions = sampler.to_actions(samples)
            before_s = time.perf_counter()
            step = step_simulators(actions)
            self.env_s += time.perf_counter() - before_s
            for name, rows in given.items():
                rows.append(getattr(step, name).copy())
            episodes += self._store_step(rollout, t, step)
        acting.finish(rollout.observations[-1], has_changed=has_changed)
        self._policy.normalization.accumulate(flatten_steps(rollout.observations[1:]))
        if self._is_ppo:
            rollout = replace(rollout, log_probs=sampler.log_probs(rollout.actions))
        if given:
            rollout = replace(rollout, given={name: np.concatenate(rows) for name, rows in given.items()})
            self._check_infos(rollout)
        if self._bonus is not None and rollout.num_valid:
            rollout = replace(rollout, bonuses=self._compute_bonuses(rollout, self._bonus))
        self.act_s = time.perf_counter() - start_s - self.env_s
        self.clipped_actions = simulators.actuation.clipped_share(sampler.to_actions(flatten_steps(rollout.actions)))
        return rollout, episodes

    def _store_step(self, rollout: Rollout, t: int, step: Step) -> list[Episode]:
        """Write the results of step t to the rollout, and return the episodes that ended."""
        rollout.observations[t + 1], rollout.rewards[t] = step.observations, step.rewards
        rollout.terminated[t], rollout.truncated[t] = step.terminated | step.life_lost, step.truncated
        rollout.valid[t] = valid = ~self._resets_next
        self._returns += step.rewards
        self._lengths += valid
        self.failures += step.failures
        self._resets_next = step.terminated | step.truncated
        episodes = [*self._finished_episodes(step)] if np.count_nonzero(self._resets_next) else []
        if step.waiting is not None:
            self._resets_next |= step.waiting
        if rollout.memory is not None:
            # Keep the state after a truncation: the bootstrap value of the last observation needs it.
            self._acting.keeps_state[t + 1] = valid & ~rollout.terminated[t]
        if step.last_observations:
            self._store_same_step_resets(rollout, t, step)
        return episodes

    def _store_same_step_resets(self, rollout: Rollout, t: int, step: Step) -> None:
        """Store last observations, which have no row in the rollout, and the values of those that were truncated."""
        ended, first_row = list(step.last_observations), t * len(step.rewards)
        self._resets_next[ended] = self._acting.keeps_state[t + 1, ended] = False
        rollout.last_observations.update({first_row + i: each for i, each in step.last_observations.items()})
        if truncated := {i: step.last_observations[i] for i in ended if not step.terminated[i]}:
            rows = (first_row + i for i in truncated)
            rollout.last_values.update(zip(rows, self._acting.values_of(truncated), strict=True))

    def _check_infos(self, rollout: Rollout) -> None:
        if not self._has_checked_infos:
            self._has_checked_infos = True
            for key in compress(rollout.info_keys, np.isnan(rollout.given["infos"]).all(axis=0)):
                log.warning("the objective's info_keys has %r, but no info of the first rollout has such a number", key)

    def _compute_bonuses(self, rollout: Rollout, bonus: Bonus) -> np.ndarray:
        observed, rows = self._policy.observed(rollout), np.flatnonzero(rollout.valid)
        steps = Steps(actions=torch.from_numpy(rollout.actions[rollout.valid]), _observed=observed, _rows=rows)
        bonuses = np.zeros_like(rollout.rewards)
        bonuses[rollout.valid] = of_steps = bonus(steps)
        self.terms["bonus"] = float(of_steps.mean())
        return bonuses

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
