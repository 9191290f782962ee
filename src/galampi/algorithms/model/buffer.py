"""The model learner's buffer: transitions with their traces, drawn as sequences."""

from typing import Any, NamedTuple

import numpy as np

from galampi.algorithms.model.settings import ModelSettings
from galampi.algorithms.model.steps import Steps
from galampi.learning.off_policy.buffer import Transition, TransitionBuffer


class Sequences(NamedTuple):
    """N sequences of T successive transitions, in the environment's units; `Steps` explains the terms.

    Attributes:
        observations, traces: [T, N, D] and [T, N, K, D + A], before each transition.
        steps: [T, N, D + A].
        rewards, terminated: [T, N].
        valid: [T, N]; false after the last stored transition of an episode, where the other arrays repeat that one.
    """

    observations: np.ndarray
    traces: np.ndarray
    steps: np.ndarray
    rewards: np.ndarray
    terminated: np.ndarray
    valid: np.ndarray

    @property
    def num_valid(self) -> int:
        """N."""
        return int(self.valid.shape[1])


class SequenceBuffer(TransitionBuffer[Sequences]):
    """A buffer whose rows also hold their step, and the traces before it."""

    def __init__(self, settings: ModelSettings, steps: Steps, generator: np.random.Generator) -> None:
        self._length, self._steps = max(settings.horizon, settings.open_loop_length), steps
        self._traces = dict[int, np.ndarray]()
        fields = [("traces", np.float32, steps.first_traces.shape), ("step", np.float32, steps.first_traces.shape[1:])]
        super().__init__(settings.buffer_size, steps.num_observed, steps.action_range, generator, fields)

    def sample(self, num_rows: int) -> Sequences:
        """Return sequences whose first transitions are drawn uniformly."""
        places, valid = np.tile(self._draw(num_rows), (self._length, 1)), np.ones((self._length, num_rows), np.bool_)
        for t in range(1, self._length):
            following = self._following(places[t - 1])
            valid[t] = following >= 0
            places[t] = np.where(valid[t], following, places[t - 1])
        rows = self._rows.take(places)
        observations = rows["observations"][:, :, 0]
        return Sequences(observations, rows["traces"], rows["step"], rows["reward"], rows["terminated"], valid)

    def _own_values(self, simulator: int, is_first: bool, transition: Transition) -> tuple[Any, ...]:
        self._steps.angles.count(transition.after - transition.before)
        step = self._steps.of(transition.before, transition.action, transition.after)
        traces = self._steps.first_traces if is_first else self._traces[simulator]
        self._traces[simulator] = self._steps.decays * traces + step
        return traces, step
