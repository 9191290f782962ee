"""The replay learner's buffer: transitions with traces, and targets of several steps.

A transition takes about 150 bytes, plus 8 for each observed value and 68 for each value of the action.
"""

from typing import Any, NamedTuple

import numpy as np

from galampi.algorithms.replay.settings import ReplaySettings
from galampi.learning.off_policy.buffer import Transition, TransitionBuffer
from galampi.learning.off_policy.transitions import ActionRange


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
