"""The replay learner's buffer: transitions with traces, targets of several steps, and the scaling of minibatches.

A transition takes about 150 bytes, plus 8 for each observed value and 68 for each value of the action.
"""

from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from galampi.algorithms.replay.settings import ReplaySettings
from galampi.learning.normalization.observation_moments import MAX_VALUE, Moments, Statistics
from galampi.learning.normalization.return_moments import compressed
from galampi.learning.off_policy.buffer import ActionRange, Transition, TransitionBuffer
from galampi.learning.policy import TrainablePolicy


class Sample(NamedTuple):
    """N transitions, each with the n steps that begin with it. Nothing is normalised.

    Traces are running means over an episode, from 0: [N, rates, A + 2] float64. They reveal what probes do not
    measure. Their rates are 1, `learner.trace_rates` and 1 - gamma. Their values are the action, the reward, and 1.

    Attributes:
        observations, traces: [N, D] float32 and traces, before the first step.
        actions: [N, A] float32, of the first step, in the policy's scale.
        rewards: [N] float64, discounted sum of the n rewards.
        discounts: [N] float64, gamma^n; 0 if the episode terminated.
        last_observations, last_traces: After the n steps; see `_traces_to_bootstrap`.
        next_observations, next_traces, terminated: After the first step.
    """

    observations: np.ndarray
    traces: np.ndarray
    actions: np.ndarray
    rewards: np.ndarray
    discounts: np.ndarray
    last_observations: np.ndarray
    last_traces: np.ndarray
    next_observations: np.ndarray
    next_traces: np.ndarray
    terminated: np.ndarray

    @property
    def num_valid(self) -> int:
        """N."""
        return len(self.rewards)


class ReplayBuffer(TransitionBuffer[Sample]):
    """A buffer whose rows also hold the traces before and after their step."""

    def __init__(
        self, settings: ReplaySettings, num_observed: int, action_range: ActionRange, generator: np.random.Generator
    ) -> None:
        self._settings, self._traces = settings, dict[int, np.ndarray]()
        self._rates = np.array([1, *settings.trace_rates, max(1 - settings.gamma, 1e-6)])[:, None]
        field = "traces", np.float64, (2, len(self._rates), len(action_range.low) + 2)
        super().__init__(settings.buffer_size, num_observed, action_range, generator, [field])

    def sample(self, num_rows: int) -> Sample:
        """Draw transitions uniformly, each with a random number of steps: a lambda-return in expectation."""
        settings, gamma, first = self._settings, self._settings.gamma, self._draw(num_rows)
        lengths = np.minimum(self._generator.geometric(1 - settings.return_lambda, num_rows), settings.max_return_steps)
        all_rewards = self._rows["reward"]
        last, rewards, discounts = first.copy(), all_rewards[first].astype(np.float64), np.full(num_rows, gamma)
        for k in range(1, lengths.max()):
            following = self._following(last)
            goes_on = np.flatnonzero((k < lengths) & (following >= 0))
            last[goes_on] = following[goes_on]
            rewards[goes_on] += gamma**k * all_rewards[last[goes_on]]
            discounts[goes_on] *= gamma
        start, end = self._rows.take(first), self._rows.take(last)
        return Sample(
            observations=start["observations"][:, 0],
            traces=start["traces"][:, 0],
            actions=start["action"].copy(),
            rewards=rewards,
            discounts=discounts * ~end["terminated"],
            last_observations=end["observations"][:, 1],
            last_traces=_traces_to_bootstrap(end["traces"], is_cut=self._following(last) < 0),
            next_observations=start["observations"][:, 1],
            next_traces=start["traces"][:, 1],
            terminated=start["terminated"],
        )

    def _own_values(self, simulator: int, is_first: bool, transition: Transition) -> tuple[Any, ...]:
        before = np.zeros(self._rows["traces"].shape[2:]) if is_first else self._traces[simulator]
        values = np.append(transition.action, [transition.reward, 1])
        self._traces[simulator] = after = before + self._rates * (values - before)
        return ((before, after),)


def _traces_to_bootstrap(traces: np.ndarray, *, is_cut: np.ndarray) -> np.ndarray:
    """Return the traces after N steps, from those before and after, [N, 2, rates, A + 2].

    Traces grow with the age of an episode, and no transition begins at the age of the time limit. The critics would
    have to guess there, and every target depends on that guess. So where no step follows, the means are scaled to the
    age before the step, at which the critics do train.
    """
    before, after = traces[:, 0], traces[:, 1]
    return np.where(is_cut[:, None, None], after * (before[..., -1:] / after[..., -1:]), after)


class Scaled(NamedTuple):
    """A `Sample` as float32 tensors without units. A state is an observation, followed by the traces.

    Attributes:
        observations, states, actions: Before the first step.
        rewards, discounts: Of the n steps.
        last_observations, last_states: After the n steps.
        effects: [N, D + 1], change of the observation in the first step, and its reward.
    """

    observations: Tensor
    states: Tensor
    actions: Tensor
    rewards: Tensor
    discounts: Tensor
    last_observations: Tensor
    last_states: Tensor
    effects: Tensor


class Scaling:
    """Scales observations and rewards by the policy's normalisation, and the critics' traces by its own moments.

    The moments are means over the last minibatches. They follow the buffer, and so forget what it has dropped.

    Attributes:
        count: [1] float32, the number of measured minibatches, up to `learner.moments_window`.
    """

    def __init__(self, policy: TrainablePolicy) -> None:
        self._normalization, self._gamma = policy.normalization, policy.job.learner.gamma
        self._window = ReplaySettings.of(policy.job).moments_window
        self._byte_scale = np.float32(policy.network.encoding.scale)
        self._batch_means = policy.vector.gradient("learner_statistics")
        self._moments = Moments(policy.vector.values("learner_statistics"), self._batch_means)
        self.count = np.zeros(1, np.float32)

    def __call__(self, sample: Sample) -> Scaled:
        """Return a scaled minibatch, and write its means to the gradient vector."""
        self._normalization.refresh()
        self._moments.refresh()
        mean_reward, offset, divisor = self._measure_rewards(sample)
        observations, last_observations, next_observations = map(
            self._scale_observations, (sample.observations, sample.last_observations, sample.next_observations)
        )
        traces, last_traces = (_centered(each, mean_reward) for each in (sample.traces, sample.last_traces))
        own = np.column_stack([traces, next_observations - observations, sample.next_traces[:, 0, -2] - mean_reward])
        self._normalization.accumulate(sample.observations)
        self._normalization.write_gradient()
        self._moments.accumulate(own)
        self._moments.write_gradient()

        width = traces.shape[1]
        own = _standardized(own, Statistics(self._moments.mean, self._moments.std))
        last_traces = _standardized(last_traces, Statistics(self._moments.mean[:width], self._moments.std[:width]))
        arrays = (
            observations,
            np.hstack([observations, own[:, :width]]),
            sample.actions,
            compressed((sample.rewards - offset * (1 - sample.discounts)) / divisor),
            sample.discounts.astype(np.float32),
            last_observations,
            np.hstack([last_observations, last_traces]),
            own[:, width:],
        )
        return Scaled(*map(torch.from_numpy, arrays))

    def step(self, scale: float) -> None:
        """Move all moments towards the means in the gradient vector, if any rank has drawn a minibatch."""
        if self._batch_means.any():
            self.count[:] = np.minimum(self.count + 1, self._window)
            self._moments.step(min(1.0, scale / float(self.count[0])))
            self._normalization.step(scale, self._window)

    def _measure_rewards(self, sample: Sample) -> tuple[float, float, float]:
        """Add the rewards to the moments; return the mean reward, and b and the divisor of `CenteredReturnMoments`."""
        if (moments := self._normalization.returns) is None:
            return 0.0, 0.0, 1.0
        rate, mean_reward, num_rows = 1 / (float(self.count[0]) + 1), 0.0, sample.num_valid
        for means in moments.means[1:]:
            means.add(num_rows, sample.next_traces[:, 0, -2].sum(), sample.terminated.sum())
            mean_reward = means.read(rate)[0]
        # The last trace has the rate 1 - gamma, so it is the running return times that rate.
        offset, (rewards, ones) = moments.offset(rate), sample.next_traces[:, -1, -2:].T
        returns = rewards / max(1 - self._gamma, 1e-6) - offset * (ones + self._gamma * sample.terminated)
        returns = returns.clip(-MAX_VALUE, MAX_VALUE)
        moments.means[0].add(num_rows, returns.sum(), returns @ returns)
        return mean_reward, offset, moments.divisor(rate)

    def _scale_observations(self, observations: np.ndarray) -> np.ndarray:
        statistics = self._normalization.statistics
        return observations * self._byte_scale if statistics is None else _standardized(observations, statistics)


def _centered(traces: np.ndarray, mean_reward: float) -> np.ndarray:
    """Return the critics' traces, one row each, as if the mean had been subtracted from every reward."""
    own = traces[:, :-1, :-1].copy()
    own[..., -1] -= mean_reward * traces[:, :-1, -1]
    return own.reshape(len(own), -1)


def _standardized(rows: np.ndarray, statistics: Statistics) -> np.ndarray:
    statistics.normalize(rows, result := np.empty(rows.shape, np.float32))
    return result
