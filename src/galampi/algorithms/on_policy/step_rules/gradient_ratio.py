"""Estimates the gradient ratio r, which scales the optimizer steps of gossip to match the steps of allreduce."""

from collections.abc import Callable, Collection, Iterable
from itertools import groupby
from typing import Any

import numpy as np
import torch
from torch import Tensor

from galampi.learning.arrays import (
    Number,
    Values,
    beside,
    concatenate,
    copy_of,
    divide,
    maximum,
    minimum,
    pack,
    sqrt,
    unpack,
    where,
)
from galampi.learning.flat_vector import PARAMETERS, FlatVector, count_values
from galampi.learning.learner import AnyOptimizer
from galampi.learning.optimizers.optimizer import Optimizer
from galampi.learning.vectors import dot, norm, sum_chunks

SKETCH_SIZE = 251
"""Length of a gradient sketch. It is prime, so that it does not divide the usual layer widths."""
_WINDOW = 100
"""Number of optimizer steps in the running mean of the gradient's square."""
_NUM_RECENT = 8
"""Number of gradients whose largest norm limits that mean. So many are rarely all below an undisturbed mean."""
_RECENT_SHARE = 1 / 4
"""Largest share of all comparisons so far that the gradient ratio averages.

The first gradients are long, and agree far more than later ones. A mean of all would keep them, and shorten the steps,
for hundreds of updates.
"""


class ScaledSteps:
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
        means: Values,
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
            GradientRatio(num_ranks, own, sketch, optimizer.decay, running, vector.zeros)
            for own, sketch, running in zip(spans, sketches, means, strict=False)
        ]
        self._of_value, self._local = ([(values[span], self._gradient[span]) for span in own] for own in spans[1:])
        self._num_ranks, self._sketches, self._optimizer = num_ranks, vector.span("learner_notes"), optimizer

    @property
    def ratio(self) -> Number:
        """Ratio of the whole gradient."""
        _, products, squares = zip(*(unpack(each.means) for each in self.ratios), strict=True)
        return _ratio(sum(products), sum(squares), self._num_ranks)

    def norm_of_mean(self, own_norm: Number) -> Number:
        """Return an estimate of the norm of the ranks' mean gradient, from the norm of this rank's."""
        return self.ratio * own_norm

    def receive(self, message: np.ndarray) -> None:
        """Store the sketches of another rank's message, if it has any."""
        for ratio, sketch in zip(self.ratios, message[self._sketches].reshape(-1, SKETCH_SIZE), strict=False):
            ratio.receive(sketch)

    def step(self, learning_rate: Number, scale: Number = 1.0, clip: Number = 1.0) -> Number:
        """Measure `clip` times the gradient, and take the optimizer's step with the ratio; return the step's norm."""
        ratio = self.ratios[0].value
        rescaled = [(*each, self.ratios[-1].value / ratio) for each in self._of_value]
        rescaled += [(*each, 1 / ratio) for each in self._local]
        measured = self._measured(clip)
        for each in self.ratios:
            each.measure(measured, clip)
        before = [copy_of(values) for values, _, _ in rescaled]
        for _, gradient, factor in rescaled:
            gradient[:] *= factor
        square = self._optimizer.step(learning_rate, scale, clip, ratio) ** 2
        for (values, _, factor), old in zip(rescaled, before, strict=True):
            change = values - old
            values[:] = old + change / factor
            square += (factor**-2 - 1) * norm(change) ** 2
        return sqrt(square)

    def _measured(self, clip: Number) -> Values:
        """Return the vector [P] whose agreement between the ranks gives the ratio."""
        return self._gradient


class SharedSquareSteps(ScaledSteps):
    """The steps of `learner.pool_gradients`. Messages hold the optimizer's mean square, and two more rules apply.

    - **Clipping looks at the mean gradient of all ranks.** A rare reward makes one rank's gradient long, but hardly
      the mean. Clipping it by its own norm would remove the gradients that say most.
    - **The gradient ratio is that of the steps.** The optimizer divides each value by its typical size. Ranks agree
      most on the large values, so the plain gradients would suggest too much agreement, and the steps would be short.

    Attributes:
        norms: [2] float32, the number of gradients up to `_WINDOW`, and the running mean of their squared norms.
    """

    _optimizer: Optimizer

    def __init__(self, num_ranks: int, vector: FlatVector, *arguments: Any) -> None:
        """Take the arguments of `ScaledSteps`, with RMSprop or Adam as the optimizer."""
        super().__init__(num_ranks, vector, *arguments)
        self.norms, self._recent = vector.zeros(2), vector.zeros(_NUM_RECENT, dtype=torch.float64)
        self._relative = copy_of(self._gradient)

    def norm_of_mean(self, own_norm: Number) -> Number:
        """Count this rank's gradient, and return the norm of the ranks' mean if all others have the usual norm.

        One huge gradient stays in the running mean for hundreds of steps, and would shrink all of them. So the usual
        norm is at most the largest recent one. A limit by the present norm alone would shift the balance of tasks.
        """
        count, usual = unpack(self.norms)
        count, recent = minimum(count + 1, _WINDOW), [*unpack(self._recent)[1:], own_norm**2]
        usual = usual + (own_norm**2 - usual) / count
        pack(self.norms, count, usual)
        pack(self._recent, *recent)
        usual = minimum(usual, maximum(*recent))
        return self.ratio * sqrt(usual + (own_norm**2 - usual) / self._num_ranks)

    def _measured(self, clip: Number) -> Values:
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

    def __init__(
        self,
        num_ranks: int,
        spans: list[slice],
        sketch: Values,
        decay: float,
        means: Values,
        zeros: Callable[..., Values],
    ) -> None:
        """Measure some spans of a gradient. `measure` fills `sketch` for the message.

        `decay` is the decay rate of the running means, and `zeros` allocates beside them.
        """
        self.num_ranks, self.means = num_ranks, means
        self._window = 1 / (1 - decay)
        num_chunks = sum(span.stop - span.start for span in spans) // SKETCH_SIZE + 1
        self._signs = beside(means, np.random.default_rng(0).choice(np.array([-1, 1], np.float32), num_chunks))
        self._spans, self._sent, self._sketch = spans, sketch, zeros(SKETCH_SIZE)
        self._received = zeros(2 + SKETCH_SIZE)  # The number of new sketches, the sum of their squares, and their sum.
        self._new = np.ones(2 + SKETCH_SIZE, np.float32)

    @property
    def value(self) -> Number:
        """Current estimate of r, in [1 / sqrt(n), 1]."""
        _, product, square = unpack(self.means)
        return _ratio(product, square, self.num_ranks)

    def warm_up_factor(self, num_messages: int) -> Number:
        """Return a factor on the learning rate that rises from r to 1 with the first `num_messages` messages.

        Steps are 1 / r times as long as those of one learner, because averaging takes their noise away. But the first
        rank to end a rollout steps alone, just when Adam's steps are longest, and then passes the damage on.
        """
        if not (full_count := min(num_messages, int(self._window))):
            return 1.0
        count, ratio = unpack(self.means)[0], self.value
        return where(count < full_count, ratio + (1 - ratio) * count / full_count, 1.0)

    def receive(self, sketch: np.ndarray) -> None:
        """Keep another rank's sketch [SKETCH_SIZE] for the next `measure`."""
        self._new[1], self._new[2:] = dot(sketch, sketch), sketch
        self._received += beside(self._received, self._new)
        self._sent[:] = self._sketch  # Averaging the message has changed it, and later rounds send it on.

    def measure(self, gradient: Values, scale: Number) -> None:
        """Write the sketch of a gradient [P] times `scale`, and compare it with the received ones."""
        sketch, (num_new, squares) = self._sketch, unpack(self._received[:2])
        sum_chunks(concatenate([gradient[span] for span in self._spans or [slice(0)]]), self._signs, scale, sketch)
        self._sent[:] = sketch
        sums = dot(sketch, self._received[2:]), (num_new * dot(sketch, sketch) + squares) / 2
        count, *means = unpack(self.means)
        count = minimum(count + num_new, self._window / _RECENT_SHARE)
        rate = divide(1, maximum(_RECENT_SHARE * count, num_new))
        pack(self.means, count, *(mean + rate * (new - num_new * mean) for mean, new in zip(means, sums, strict=True)))
        self._received[:] = 0


def _ratio(product: Number, square: Number, num_ranks: int) -> Number:
    correlation = minimum(maximum(divide(product, square), 0.0), 1.0)
    return sqrt(correlation + (1 - correlation) / num_ranks)
