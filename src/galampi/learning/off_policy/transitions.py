"""Transitions: the env steps of a rollout as rows, in the form in which a run stores them."""

import numpy as np

from galampi.environments.spaces.action_encoding import Actuation

Columns = dict[str, np.ndarray]
"""Columns of N transitions, in the order in which they happened; `TRANSITIONS` in results/schema.py describes them."""


class ActionRange:
    """Converts actions [..., A] between the policy's scale and the environment's units.

    Attributes:
        low, high: [A] float32, bounds in the policy's scale. Scaled actions have -1 and 1; choices start at 0.
    """

    def __init__(self, actuation: Actuation) -> None:
        self._middle, self._half_range, self._low, self._high = np.hstack(
            [
                (part.middle, part.half_range, part.low, part.high)
                if part.is_continuous
                else (part.starts, np.ones(part.sizes.shape), part.starts, part.starts + part.sizes - 1)
                for part in actuation.parts
            ]
        )
        self.low, self.high = self.to_policy(self._low), self.to_policy(self._high)

    def to_environment(self, actions: np.ndarray) -> np.ndarray:
        """Return the actions that the simulators get, clipped to their bounds, as float64."""
        return np.asarray(np.clip(self._middle + self._half_range * actions, self._low, self._high))

    def to_policy(self, actions: np.ndarray) -> np.ndarray:
        """Return the environment's actions in the policy's scale, as float32."""
        with np.errstate(over="ignore"):  # Some spaces have the largest float64 as their bound.
            return np.asarray((actions - self._middle) / np.where(self._half_range, self._half_range, 1), np.float32)


def transition_type(num_observed: int, num_actions: int, *, has_task: bool = False) -> np.dtype[np.void]:
    """Return the type of a record that holds one row of `Columns`."""
    return np.dtype(
        [
            ("simulator", np.int64),
            ("observation", np.float32, (num_observed,)),
            ("action", np.float64, (num_actions,)),
            ("reward", np.float32),
            ("next_observation", np.float32, (num_observed,)),
            *((name, np.bool_) for name in ("terminated", "truncated", "failed")),
            *[("task", np.uint16)] * has_task,
        ]
    )
