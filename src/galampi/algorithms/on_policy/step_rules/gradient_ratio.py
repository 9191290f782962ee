"""Estimates the gradient ratio r, which scales the optimizer steps of gossip to match the steps of allreduce."""

import math
from collections import deque
from collections.abc import Collection, Iterable
from itertools import groupby
from typing import Any

import numpy as np
from torch import Tensor

from galampi.learning.flat_vector import PARAMETERS, FlatVector, count_values
from galampi.learning.learner import AnyOptimizer
from galampi.learning.optimizers.optimizer import Optimizer
from galampi.learning.vectors import compare_sketches, norm, sum_chunks

SKETCH_SIZE = 251
"""Length of a gradient sketch. It is prime, so that it does not divide the usual layer widths."""
_WINDOW = 100
"""Number of optimizer steps in the running mean of the gradient's square."""
_NUM_RECENT = 8
"""Number of gradients whose largest norm limits that mean. So many are rarely all below an undisturbed mean."""


class MatchedSteps:
    """Gives each optimizer step its gradient ratio; a separate value network has a ratio of its own.

    The ranks' gradients of the value agree far more than those of the policy. With one ratio for both, the policy's
    steps would be shorter than those of allreduce. Local parameters are not averaged, so their ratio is 1.

    Attributes:
        ratios: The policy's ratio, then that of a separate value network, if any.
    """

    def __init__(
        self,
        num_ranks: int,
        vector: FlatVector,
        parameters: Iterable[Tensor],
        of_value: Collection[Tensor],
        optimizer: AnyOptimizer,
        means: np.ndarray,
    ) -> None:
        """`parameters` are in the order of the vector; `of_value` are those with their own ratio, if any.

        `means` [ratios, 3] is the memory of the ratios' running means.
        """
        spans: tuple[list[slice], ...] = [], [], []  # Of the policy, of the value, and local.
        start = 0
        for kind, adjacent in groupby(parameters, lambda each: 2 if each in vector.local.spans else each in of_value):
            spans[kind].append(slice(start, start := start + count_values(adjacent)))
        values, self._gradient = vector.values(*PARAMETERS), vector.gradient(*PARAMETERS)
        sketches = vector.values("learner_notes").reshape(-1, SKETCH_SIZE)
        self.ratios = [
            GradientRatio(num_ranks, own, sketch, optimizer.decay, running)
            for own, sketch, running in zip(spans, sketches, means, strict=False)
        ]
        self._of_value, self._local = ([(values[span], self._gradient[span]) for span in own] for own in spans[1:])
        self._num_ranks, self._sketches, self._optimizer = num_ranks, vector.span("learner_notes"), optimizer

    @property
    def ratio(self) -> float:
        """Ratio of the whole gradient."""
        _, products, squares = zip(*(each.means.tolist() for each in self.ratios), strict=True)
        return _ratio(sum(products), sum(squares), self._num_ranks)

    def norm_of_mean(self, own_norm: float) -> float:
        """Return an estimate of the norm of the ranks' mean gradient, from the norm of this rank's."""
        return self.ratio * own_norm

    def receive(self, message: np.ndarray) -> None:
        """Store the sketches of another rank's message, if it has any."""
        for ratio, sketch in zip(self.ratios, message[self._sketches].reshape(-1, SKETCH_SIZE), strict=False):
            ratio.receive(sketch)

    def step(self, learning_rate: float, scale: float = 1.0, clip: float = 1.0) -> float:
        """Measure `clip` times the gradient, and take the optimizer's step with the ratio; return the step's norm."""
        ratio = self.ratios[0].value
        rescaled = [(*each, self.ratios[-1].value / ratio) for each in self._of_value]
        rescaled += [(*each, 1 / ratio) for each in self._local]
        measured = self._measured(clip)
        for each in self.ratios:
            each.measure(measured, clip)
        before = [values.copy() for values, _, _ in rescaled]
        for _, gradient, factor in rescaled:
            np.multiply(gradient, factor, out=gradient)
        square = self._optimizer.step(learning_rate, scale, clip, ratio) ** 2
        for (values, _, factor), old in zip(rescaled, before, strict=True):
            change = values - old
            np.add(old, change / factor, out=values)
            square += (factor**-2 - 1) * norm(change) ** 2
        return math.sqrt(max(square, 0))

    def _measured(self, clip: float) -> np.ndarray:
        """Return the vector [P] whose agreement between the ranks gives the ratio."""
        return self._gradient


class PooledSteps(MatchedSteps):
    """The steps of `learner.pool_gradients`. Messages hold the optimizer's mean square, and two more rules apply.

    - **Clipping looks at the mean gradient of all ranks.** A rare reward makes one rank's gradient long, but hardly
      the mean. Clipping it by its own norm would remove the gradients that say most.
    - **The gradient ratio is that of the steps.** The optimizer divides each value by its typical size. Ranks agree
      most on the large values, so the plain gradients would suggest too much agreement, and the steps would be short.

    Attributes:
        norms: [2] float32, the number of gradients up to `_WINDOW`, and the running mean of their squared norms.
    """

    _optimizer: Optimizer

    def __init__(self, *arguments: Any) -> None:
        """Take the arguments of `MatchedSteps`, with RMSprop or Adam as the optimizer."""
        super().__init__(*arguments)
        self.norms, self._recent = np.zeros(2, np.float32), deque[float](maxlen=_NUM_RECENT)
        self._relative = np.empty_like(self._gradient)

    def norm_of_mean(self, own_norm: float) -> float:
        """Count this rank's gradient, and return the norm of the ranks' mean if all others have the usual norm.

        One huge gradient stays in the running mean for hundreds of steps, and would shrink all of them. So the usual
        norm is at most the largest recent one. A limit by the present norm alone would shift the balance of tasks.
        """
        count, usual = self.norms.tolist()
        count = min(count + 1, _WINDOW)
        usual += (own_norm**2 - usual) / count
        self.norms[:] = count, usual
        self._recent.append(own_norm**2)
        usual = min(usual, max(self._recent))
        return self.ratio * math.sqrt(usual + (own_norm**2 - usual) / self._num_ranks)

    def _measured(self, clip: float) -> np.ndarray:
        self._optimizer.divide_by_size(self.ratios[0].value * clip, out=self._relative)
        return self._relative


class GradientRatio:
    """Running estimate of r, the norm of the mean gradient of all ranks over the norm of one rank's gradient.

    If the gradients of n ranks have the correlation rho, the mean square of their mean is

        r^2 = rho + (1 - rho) / n,    rho = E[g_i g_j] / E[|g|^2]

    times that of one gradient. Each message carries a sketch of its sender's last gradient g_j, and the receiver
    compares it with the sketch of its own g_i. A sketch is the sum of a gradient's chunks, each with a fixed random
    sign. It preserves inner products in expectation.

    Attributes:
        num_ranks: n.
        means: [3] float32, the number of comparisons, and the running means of g_i g_j and of |g|^2.
    """

    def __init__(self, num_ranks: int, spans: list[slice], sketch: np.ndarray, decay: float, means: np.ndarray) -> None:
        """Measure some spans of a gradient. `measure` fills `sketch` for the message.

        `decay` is the decay rate of the running means.
        """
        self.num_ranks, self.means = num_ranks, means
        self._max_count = 1 / (1 - decay)
        num_chunks = sum(span.stop - span.start for span in spans) // SKETCH_SIZE + 1
        self._signs = np.random.default_rng(0).choice(np.array([-1, 1], np.float32), num_chunks)
        self._spans, self._sent, self._sketch = spans, sketch, sketch.copy()
        self._received: list[np.ndarray] = []

    @property
    def value(self) -> float:
        """Current estimate of r, in [1 / sqrt(n), 1]."""
        _, product, square = self.means.tolist()
        return _ratio(product, square, self.num_ranks)

    def warm_up_factor(self, num_messages: int) -> float:
        """Return a factor on the learning rate that rises from r to 1 with the first `num_messages` messages.

        Steps are 1 / r times as long as those of one learner, because averaging takes their noise away. But the first
        rank to end a rollout steps alone, just when Adam's steps are longest, and then passes the damage on.
        """
        count, full_count = self.means[0].item(), min(num_messages, int(self._max_count))
        return 1.0 if count >= full_count else self.value + (1 - self.value) * count / full_count

    def receive(self, sketch: np.ndarray) -> None:
        """Store a copy of another rank's sketch [SKETCH_SIZE] for the next `measure`."""
        self._received.append(sketch.copy())
        self._sent[:] = self._sketch  # Averaging the message has changed it, and later rounds send it on.

    def measure(self, gradient: np.ndarray, scale: float) -> None:
        """Write the sketch of a gradient [P] times `scale`, and compare it with the received ones."""
        parts = [gradient[span] for span in self._spans or [slice(0)]]
        sum_chunks(np.concatenate(parts) if parts[1:] else parts[0], self._signs, scale, self._sketch)
        self._sent[:] = self._sketch
        while self._received:
            new_product, new_square = compare_sketches(self._sketch, self._received.pop())
            count, product, square = self.means.tolist()
            count = min(count + 1, self._max_count)
            self.means[:] = count, product + (new_product - product) / count, square + (new_square - square) / count


def _ratio(product: float, square: float, num_ranks: int) -> float:
    correlation = min(max(product / square, 0.0), 1.0) if square else 0.0
    return math.sqrt(correlation + (1 - correlation) / num_ranks)
