"""The mean of all ranks' parameters, weighted by their push-sum weights: z = sum_i w_i z_i / sum_i w_i."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np


@dataclass(frozen=True)
class WeightedMean:
    """Sums in float64 over the arrays of learner states. Partial sums can be added in any order."""

    weight: float = 0.0
    sums: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def of(cls, learner: Mapping[str, Any], weight: float) -> WeightedMean:
        """Return the sums of one rank's state."""
        return cls(weight, {key: weight * np.float64(each) for key, each in learner.items()})

    def __add__(self, other: WeightedMean) -> WeightedMean:
        sums = {key: self.sums.get(key, 0.0) + other.sums.get(key, 0.0) for key in {**self.sums, **other.sums}}
        return WeightedMean(self.weight + other.weight, sums)

    def result(self) -> dict[str, Any]:
        """Return the mean of each array, as float32."""
        return {key: np.float32(value / self.weight) for key, value in self.sums.items()}
