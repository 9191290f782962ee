"""Tests the model on episodes that it has not learnt. The report shows the result; see `analysis/diagnosis.py`."""

import copy
import json
import math
from collections.abc import Callable

import numpy as np
import torch

from galampi.algorithms.model.networks import Model
from galampi.algorithms.model.steps import Steps
from galampi.algorithms.model.units import Units
from galampi.environments.spaces.observation_encoding import Encoding
from galampi.learning.off_policy.buffer import Columns

NUM_KEPT, LENGTH = 64, 16
"""Number of newest forecasts that are kept, and the env steps of each."""


def name_columns(encoding: Encoding) -> np.ndarray:
    """Return the names of the observed values, as the bytes of a JSON list."""
    names = [f"{part.name}[{k}]" for part in encoding.parts for k in range(math.prod(part.shape))]
    return np.frombuffer(json.dumps(names).encode(), np.uint8)


class Forecasts:
    """Predicts each `LENGTH` steps of the rank's first simulator, from their first observation and their actions.

    The forecasts come from a copy of the model that is taken when an episode begins, so no transition must be withheld
    from learning. In a very long episode, the copy is also renewed when the model has learnt twice as long.

    Attributes:
        values: [2, NUM_KEPT, LENGTH + 1, D] float32, measured and predicted observations, the newest last; NaN where
            there is none yet, after the end of an episode, and for a controller's action, which is given.
    """

    def __init__(self, steps: Steps, model: Model, units: Callable[[], Units]) -> None:
        self._steps, self._model, self._units = steps, model, units
        self.values = np.full((2, NUM_KEPT, LENGTH + 1, steps.num_observed), np.nan, np.float32)
        self._copy: tuple[Model, Units] | None = None
        self._num_learnt, self._is_first = 0, True
        self._traces = self._first_traces = steps.first_traces
        self._observations, self._actions = list[np.ndarray](), list[np.ndarray]()

    def add(self, transitions: Columns, num_learnt: int) -> None:
        """Take the rank's newest transitions, after the model has learnt from some number of minibatches."""
        for row in np.flatnonzero(transitions["simulator"] == 0):
            before, after = transitions["observation"][row], transitions["next_observation"][row]
            if not self._observations:
                self._begin(before, num_learnt)
            self._is_first = any(transitions[name][row] for name in ("terminated", "truncated", "failed"))
            if transitions["failed"][row]:
                self._observations, self._traces = [], self._steps.first_traces
                continue
            step = self._steps.of(before, self._steps.action_range.to_policy(transitions["action"][row]), after)
            self._traces = self._steps.first_traces if self._is_first else self._steps.decays * self._traces + step
            self._observations.append(after)
            self._actions.append(step[len(after) :])
            if self._is_first or len(self._actions) == LENGTH:
                self._predict()
                self._observations = []

    def _begin(self, observation: np.ndarray, num_learnt: int) -> None:
        self._observations, self._actions, self._first_traces = [observation], [], self._traces
        if num_learnt > (self._num_learnt if self._is_first else 2 * self._num_learnt):
            self._copy, self._num_learnt = (copy.deepcopy(self._model), self._units()), num_learnt

    @torch.no_grad()
    def _predict(self) -> None:
        if self._copy is None:
            return
        (model, units), measured = self._copy, np.array(self._observations)
        state, predicted = units.states(measured[0], self._first_traces), measured.copy()
        given, sizes = self._steps.controller_columns or slice(0), units.change_sizes
        changes = self._steps.angles.shorten(np.diff(measured, axis=0))
        measured[1:] += (changes - np.diff(measured, axis=0)).cumsum(0)  # An angle goes on beyond its bounds.
        real_changes = torch.from_numpy(changes / np.where(sizes, sizes, np.float32(np.inf)))
        for t, action in enumerate(units.actions(np.array(self._actions))):
            change = model.change(state, action)
            change[given] = real_changes[t, given]
            state, predicted[t + 1] = units.advance(state, change, action), predicted[t] + change.numpy() * sizes
        measured[:, given] = predicted[:, given] = np.nan
        self.values[:, :-1], self.values[:, -1] = self.values[:, 1:], np.nan
        self.values[:, -1, : len(measured)] = measured, predicted
