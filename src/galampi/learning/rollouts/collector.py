"""Collects rollouts from simulators with a policy."""

import logging
import math
import operator
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import compress

import numpy as np

from galampi.environments.failure_limit import FailureLimit
from galampi.environments.simulators import Simulators, Step
from galampi.environments.watchdog import Failure
from galampi.job import Job
from galampi.learning.actions.distributions import ActionDistribution
from galampi.learning.arrays import take, to_host
from galampi.learning.blow_ups import NUM_RECENT, find_blow_ups
from galampi.learning.policy import TrainablePolicy
from galampi.learning.rollouts.acting import Acting, DeviceActing
from galampi.learning.rollouts.rollout import Episode, Rollout, flatten_steps
from galampi.learning.torch_switches import uses_default_switches, with_user_switches
from galampi.runtime.stop_signals import StopNow

log = logging.getLogger(__name__)


@uses_default_switches
class RolloutCollector:
    """Collects rollouts; each continues the episodes of the previous one.

    Attributes:
        env_s: Seconds that the last `collect` spent in the simulators; before the first, those of their reset.
        act_s: Seconds that the last `collect` spent outside the simulators, `before_step` included.
        clipped_actions: Fraction of continuous action components that were out of bounds in the last `collect`, or NaN.
        noise_share: Variance of the default distribution over the mean square of these components, or NaN.
        rollout_length: Number T of steps in a rollout.
        num_env_steps: Env steps of the running or last `collect`.
        failures: Failures of simulators in that `collect`.
        failed_episodes: Simulator of each of these failures that came in an env step, and not in a reset.
        limit: Count of all failures.
        terms: Numbers of the last `collect` to record beside the objective's: the mean bonus, if there is one.
    """

    def __init__(
        self,
        job: Job,
        simulators: Simulators,
        policy: TrainablePolicy,
        bonus: Callable[[Rollout], np.ndarray] | None = None,
        *,
        info_keys: Sequence[str] = (),
        num_ranks_on_node: int = 1,
    ) -> None:
        """Reset the simulators; raise UserError if the rollouts need more memory than is free."""
        self._simulators, self._policy, self._bonus = simulators, policy, bonus
        self._plan = plan = job.rollouts
        self._given_names = ["rewards", "terminated", "truncated"] if plan.keeps_results else []
        self._has_checked_infos = not info_keys
        if info_keys:
            self._given_names.append("infos")
            simulators.report_infos(info_keys)
        num_envs = simulators.num_envs
        acting = Acting if policy.vector.is_on_host else DeviceActing
        self._acting, self._info_keys = acting(policy, num_envs, num_ranks_on_node), info_keys
        start_s = time.perf_counter()
        self._observations = with_user_switches(simulators.reset_with_restarts)()
        self.env_s, self.act_s = time.perf_counter() - start_s, 0.0
        self.rollout_length = self.num_env_steps = 0
        self.resize(plan.length)
        # float64, because a score is a sum of up to 100,000 rewards.
        self._returns = np.zeros(num_envs)
        self._lengths = np.zeros(num_envs, np.int64)
        self._resets_next = np.zeros(num_envs, np.bool_)
        self.clipped_actions = self.noise_share = math.nan
        self.failures: list[Failure] = []
        self.failed_episodes: list[int] = []
        self.limit, self._has_stepped = FailureLimit(job.environment), False
        self._recent_rewards = deque[np.ndarray](maxlen=-(-NUM_RECENT // self._rollout.rewards.size))
        self.terms: dict[str, float] = {}
        if not policy.normalization.is_initialized:
            policy.normalization.initialize(self._observations)

    def resize(self, num_steps: int) -> None:
        """Set the length of the next rollouts."""
        if num_steps == self.rollout_length:
            return
        self.rollout_length, simulators, sampler = num_steps, self._simulators, self._policy.sampler
        shape, encoding = (num_steps, simulators.num_envs), self._policy.network.encoding
        self._acting.resize(num_steps)
        self._rollout = Rollout(
            observations=np.zeros((num_steps + 1, simulators.num_envs, *encoding.shape), encoding.dtype),
            activations=self._acting.activations,
            actions=np.zeros((*shape, *sampler.shape), sampler.dtype),
            rewards=np.zeros(shape, np.float32),
            values=self._acting.values,
            terminated=np.zeros(shape, np.bool_),
            truncated=np.zeros(shape, np.bool_),
            valid=np.zeros(shape, np.bool_),
            masks=None if simulators.masks is None else np.ones((*shape, simulators.actuation.num_choices), np.bool_),
            info_keys=self._info_keys,
            uploaded=self._acting.uploaded,
        )

    @property
    def mean_reward(self) -> float:
        """Mean raw reward of the env steps in the last T rows, also during a rollout; NaN without any."""
        rewards = self._rollout.rewards[self._rollout.valid]
        return float(rewards.sum(dtype=np.float64)) / len(rewards) if len(rewards) else math.nan

    def collect(
        self,
        before_step: Callable[[int], bool] = lambda t: False,
        call: Callable[[Callable[[np.ndarray], Step], np.ndarray], Step] = operator.call,
        before_values: Callable[[], bool] = lambda: False,
    ) -> tuple[Rollout, list[Episode]]:
        """Take T steps; return the rollout, which the next call overwrites, and the episodes that ended in it.

        `before_step(t)` may change the parameters of the policy, and returns whether it has. `call(step, actions)`
        steps the simulators. Either may raise StopNow: the other rows are then not valid, and no rollout may follow.
        `before_values` is like `before_step`, and follows the last step. After any change, values and activations are
        computed anew with the last parameters.
        """
        start_s = time.perf_counter()
        acting, sampler, simulators = self._acting, self._policy.sampler, self._simulators
        self.env_s, self.failures, self.failed_episodes, self.num_env_steps = 0.0, [], [], 0
        acting.begin()
        rollout = replace(self._rollout, memory=acting.memory, last_observations={}, last_values={})
        rollout.observations[0] = self._observations
        episodes: list[Episode] = []
        given: dict[str, list[np.ndarray]] = {name: [] for name in self._given_names}
        has_changed, step_simulators, num_drawn, t = False, with_user_switches(simulators.step), 0, 0
        try:
            while t < self.rollout_length:
                has_changed |= before_step(t)
                actions, num_drawn = sampler.to_actions(self._draw(rollout, t)), t + 1
                before_s = time.perf_counter()
                step = call(step_simulators, actions)
                self.env_s += time.perf_counter() - before_s
                for name, rows in given.items():
                    rows.append(getattr(step, name).copy())
                episodes += self._store_step(rollout, t, step)
                t += 1
            has_changed |= before_values()
        except StopNow:
            rollout, has_changed = self._end_early(rollout, t, num_drawn), True
            if not t:
                return rollout, episodes
        self._observations = rollout.observations[-1]
        acting.finish(self._observations, has_changed=has_changed)
        if self._plan.is_measured:
            observed = flatten_steps(rollout.learnt_observations[1 : t + 1])
            if self._drop_blow_ups(rollout):
                observed = take(observed, np.flatnonzero(rollout.valid[:t]))
            if len(observed):
                self._policy.normalization.accumulate(observed)
        if self._plan.is_reused:
            rollout = replace(rollout, log_probs=acting.log_probs(rollout.actions))
        if given:
            rollout = replace(rollout, given={name: np.concatenate(rows) for name, rows in given.items()})
            self._check_infos(rollout)
        if self._bonus is not None and rollout.num_valid:
            rollout = replace(rollout, bonuses=(bonuses := self._bonus(rollout)))
            self.terms["bonus"] = float(bonuses[rollout.valid].mean())
        self.act_s = time.perf_counter() - start_s - self.env_s
        self._measure_actions(flatten_steps(rollout.actions[:t]))
        return rollout, episodes

    def _draw(self, rollout: Rollout, t: int) -> np.ndarray:
        if (masks := self._simulators.masks) is not None and rollout.masks is not None:
            rollout.masks[t] = masks
        rollout.actions[t] = samples = self._acting.draw(t, rollout.observations[t], masks)
        return samples

    def _end_early(self, rollout: Rollout, t: int, num_drawn: int) -> Rollout:
        """Fill the rows from t on as if the simulators waited, so that all their numbers are finite."""
        rollout.observations[t + 1 :] = rollout.observations[t]
        rollout.rewards[t:] = rollout.terminated[t:] = rollout.truncated[t:] = rollout.valid[t:] = False
        for later in range(num_drawn, self.rollout_length if t else 0):
            self._draw(rollout, later)
        return replace(rollout, share=t / self.rollout_length)

    def _drop_blow_ups(self, rollout: Rollout) -> bool:
        """Mark the rows of blow-ups as not valid, once simulators are known to fail; return whether there are any."""
        self._recent_rewards.append(rollout.rewards[rollout.valid])
        if not self.limit.num_failures:
            return False
        found = find_blow_ups(rollout, np.concatenate(self._recent_rewards))
        rollout.valid[found] = rollout.rewards[found] = False
        return bool(found.any())

    def _measure_actions(self, samples: np.ndarray) -> None:
        self.clipped_actions = self._simulators.actuation.clipped_share(self._policy.sampler.to_actions(samples))
        if samples.dtype.kind == "f" and isinstance(default := self._policy.network.distribution, ActionDistribution):
            variances = np.exp(2 * to_host(default.log_std).astype(np.float64))
            self.noise_share = variances.mean() / np.square(samples[:, -len(variances) :], dtype=np.float64).mean()

    def _store_step(self, rollout: Rollout, t: int, step: Step) -> list[Episode]:
        """Write the results of step t to the rollout, and return the episodes that ended."""
        rollout.observations[t + 1], rollout.rewards[t] = step.observations, step.rewards
        rollout.terminated[t], rollout.truncated[t] = step.terminated | step.life_lost, step.truncated
        valid = ~self._resets_next
        if step.failed:
            valid[list(step.failed)] = False
        rollout.valid[t] = valid
        self._returns += step.rewards
        self._lengths += valid
        self.num_env_steps += int(np.count_nonzero(valid))
        self._has_stepped |= self.num_env_steps > 0
        for failure in step.failures:
            self.failures.append(failure)
            self.failed_episodes += [] if self._resets_next[failure.simulator] else [failure.simulator]
            self.limit.count_failure(failure, self._lengths[failure.simulator], has_any_stepped=self._has_stepped)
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

    def _finished_episodes(self, step: Step) -> Iterator[Episode]:
        """Yield the episodes that ended in a step, and reset their returns and lengths.

        Leave out the episodes of failed simulators, and first episodes that were cut short (`Step.cut`).
        """
        unfinished = {*step.cut, *step.failed}
        for simulator in self._resets_next.nonzero()[0].tolist():
            if simulator not in unfinished:
                episodic_return, length = float(self._returns[simulator]), int(self._lengths[simulator])
                numbers = step.numbers.get(simulator, {})
                self.limit.count_episode(simulator)
                yield Episode(episodic_return, length, simulator, numbers, bool(step.terminated[simulator]))
            self._returns[simulator] = self._lengths[simulator] = 0
