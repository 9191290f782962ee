"""Optimizer steps as if the input of every layer had mean 0 (LeCun et al. 1998; Wiesler et al. 2014).

ReLUs are never negative, so the inputs of a layer have a large mean m. Adam and RMSprop then move all weights of a unit
the same way, which shifts its output for every observation alike. That kills units, and changes the policy without
teaching it anything. So the optimizer steps in other coordinates of the same layer:

    W x + b = W (x - m) + c,    c = b + W m,    gradient of W at fixed c: G - g m^T

G and g are the gradients of W and b. The network itself, and so a stored policy, stays as it is.
"""

from itertools import accumulate
from typing import NamedTuple

from torch import Tensor, nn

from galampi.learning.arrays import Number, Values, copy_of, divide, from_tensor, pack, split, sqrt, unpack, where
from galampi.learning.flat_vector import FlatVector
from galampi.learning.vectors import add_weighted_rows, multiply_rows, norm, subtract_outer

_MEMORY_STEPS = 20
"""Number of steps over which m is estimated."""
_UNUSUAL = 4
"""Factor above its running mean from which |g|^2 is left out of m."""
_MIN_POWER, _MAX_POWER = 1e-30, 1e30
"""Range of |g|^2 that float32 can divide by and add up."""


class _Layer(NamedTuple):
    """Views of a layer's W [out, in] and b [out], their gradients, m [in], and the running sum of |g|^2 [1]."""

    weight: Values
    bias: Values
    grad_weight: Values
    grad_bias: Values
    mean: Values
    total: Values


class CenteredSteps:
    """Centres the steps of all linear and convolutional layers.

    m is estimated from the gradients alone, so it needs no activations, and is the same on all ranks of allreduce. Each
    row x of a minibatch adds d x^T to G and d to g. So the least-squares fit of G by g m^T is a mean of the rows.

    Attributes:
        state: The number of steps, then m and the running sum of each layer; float32.
    """

    def __init__(self, network: nn.Module, vector: FlatVector) -> None:
        """Find the layers, whose parameters lie in `vector`.

        A layer keeps plain steps if it has no bias, is frozen, or is local only in part.
        """
        pairs = {
            module.weight: module.bias
            for module in network.modules()
            if isinstance(module, nn.Linear | nn.Conv2d)
            and module.bias is not None
            and all(each in vector.views and each.requires_grad for each in (module.weight, module.bias))
            and (module.weight in vector.local.spans) == (module.bias in vector.local.spans)
        }
        sizes = [size for weight in pairs for size in (weight[0].numel(), 1)]
        self.state = vector.zeros(1 + sum(sizes))
        parts = iter(split(self.state[1:], accumulate(sizes)))
        self._layers = [
            _Layer(
                _as_matrix(vector.views[weight]),
                from_tensor(vector.views[bias]),
                _as_matrix(vector.gradients[weight]),
                from_tensor(vector.gradients[bias]),
                next(parts),
                next(parts),
            )
            for weight, bias in pairs.items()
        ]

    def center_gradient(self) -> None:
        """Update m from the gradient, and replace G by G - g m^T."""
        pack(self.state[:1], count := unpack(self.state[:1])[0] + 1)
        for _, _, grad_weight, grad_bias, mean, total in self._layers:
            power, (old,) = norm(grad_bias) ** 2, unpack(total)
            usual, counts = old * (1 - 1 / _MEMORY_STEPS), (power > _MIN_POWER) & (power < _MAX_POWER)
            # A few unusual rows, as of a rare reward or a flash, dominate such a gradient, and must not become m.
            is_unusual = (count > _MEMORY_STEPS) & (usual > 0) & (_UNUSUAL * usual < _MEMORY_STEPS * power)
            pack(total, where(counts, usual + where(is_unusual, usual * _UNUSUAL / _MEMORY_STEPS, power), old))
            rate = where(counts, where(is_unusual, 0.0, divide(1, usual + power)), 0.0)
            mean[:] *= 1 - rate * power
            add_weighted_rows(mean, grad_bias * rate, grad_weight)
            subtract_outer(grad_weight, grad_bias * counts, mean)

    def before_step(self) -> list[tuple[Values, Values]]:
        """Return b and W m of each layer, for `after_step`."""
        return [(copy_of(layer.bias), multiply_rows(layer.weight, layer.mean)) for layer in self._layers]

    def after_step(self, before: list[tuple[Values, Values]], step_norm: Number) -> Number:
        """Turn an optimizer's step into one of W and c, and return the norm of the resulting step."""
        square = step_norm**2
        for layer, (bias, offset) in zip(self._layers, before, strict=True):
            square -= norm(layer.bias - bias) ** 2
            layer.bias[:] -= multiply_rows(layer.weight, layer.mean) - offset
            square += norm(layer.bias - bias) ** 2
        return sqrt(square)


def _as_matrix(weight: Tensor) -> Values:
    """Return a view [out, in] of a weight, with the columns in their order in memory."""
    return from_tensor(weight.as_strided((len(weight), weight[0].numel()), (weight[0].numel(), 1)))
