"""RMSprop in its two common forms, and Adam, over the whole flat vector."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from galampi.learning.arrays import (
    Number,
    Values,
    assign,
    from_tensor,
    log,
    minimum,
    pack,
    sqrt,
    to_host,
    to_number,
    unpack,
)
from galampi.learning.flat_vector import PARAMETERS, FlatVector, count_values
from galampi.learning.optimizers.settings import OptimizerSettings
from galampi.learning.vectors import divide_by_roots

_MIN_STD_IN_LEARNING_RATES = 5.0
"""Minimum standard deviation of continuous actions, as a multiple of the learning rate.

Adam and RMSprop move the means by a multiple of the learning rate, however narrow the distribution is. At a standard
deviation of about 3 learning rates, the means drift beyond the action bounds. There all actions are clipped to the same
value, so no gradient brings the means back.
"""

NamedParameters = Sequence[tuple[str, Tensor]]


def take_step(
    parameters: Values,
    gradient: Values,
    mean: Values,
    square: Values,
    scale: Number,
    beta1: float,
    beta2: float,
    rate: Number,
    inner_epsilon: Number,
    outer_epsilon: Number,
) -> Number:
    """Update the moments and the parameters in place, [P] float32 each, and return the norm of the step."""
    z, m, v = map(torch.as_tensor, (parameters, mean, square))
    g = scale * torch.as_tensor(gradient)
    m.lerp_(g, 1 - beta1)
    v.lerp_(g * g, 1 - beta2)
    step = rate * m / ((v + inner_epsilon).sqrt() + outer_epsilon)
    z.sub_(step)
    return to_number(torch.linalg.vector_norm(step))


class WithState:
    """An optimizer whose state is a set of arrays."""

    _state: dict[str, Values]

    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of the state."""
        return {name: to_host(values).copy() for name, values in self._state.items() if len(values)}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`; missing parts stay as they are."""
        for name, values in self._state.items():
            assign(values, state.get(name, values))


class Optimizer(WithState):
    """RMSprop (Tieleman & Hinton 2012, lecture 6.5), or Adam (Kingma & Ba 2015, Algorithm 1).

    With gradient g, learning rate r and the constants of the job:

        rmsprop:     m <- momentum m + (1 - momentum) g, from 0;
                     v <- alpha v + (1 - alpha) g^2, from epsilon / 100;    z <- z - r m / (sqrt(v) + epsilon)
        rmsprop-tf:  v <- alpha v + (1 - alpha) g^2, from 1;    z <- z - r g / sqrt(v + epsilon)
        adam:        m <- beta1 m + (1 - beta1) g, from 0;    v <- beta2 v + (1 - beta2) g^2, from 0;
                     z <- z - r (m / (1 - beta1^t)) / (sqrt(v / (1 - beta2^t)) + epsilon) in step t = 1, 2, ...

    These are the rules of torch.optim.RMSprop (if momentum is 0), tf.train.RMSPropOptimizer and torch.optim.Adam. The
    one difference is that torch's RMSprop starts v at 0. Its first step moves each parameter by 10 r, however small the
    gradient. That kills most ReLUs of a CNN if the first gradients are tiny, as in Pong. A positive initial v shortens
    the first steps for gradients below sqrt(v), 3e-4 by default. A much larger initial v would also slow down tasks
    with frequent rewards. With `warm_up_updates`, the learning rate keeps the first steps short, and v starts at 0.

    Attributes:
        num_moments: Size of v and m together. v comes first, so a message can hold it alone. A shared m alone would
            give huge steps for inputs that only other ranks have seen.
        decay: Decay rate of v.
    """

    def __init__(self, settings: OptimizerSettings, parameters: NamedParameters, step: Callable[..., float]) -> None:
        """Describe the optimizer; `step` is `take_step` or its fast path. `attach` must follow."""
        self._settings, self._form, self._take_step = settings, settings.optimizer, step
        self._named = dict(parameters)
        self.num_moments = 2 * count_values(self._named.values())
        if self._form == "adam":
            self._betas, self._epsilon = (settings.adam_beta1, settings.adam_beta2), settings.adam_epsilon
        else:
            momentum = settings.rmsprop_momentum if self._form == "rmsprop" else 0.0
            self._betas, self._epsilon = (momentum, settings.rmsprop_alpha), settings.rmsprop_epsilon
        self.decay = self._betas[1]

    def attach(self, vector: FlatVector) -> None:
        """Use the parameters, the gradient and the zeroed part `optimizer` of a vector."""
        square, mean = vector.values("optimizer").reshape(2, -1)
        self._vectors = vector.values(*PARAMETERS), vector.gradient(*PARAMETERS), mean, square
        first_of_rmsprop = 0.0 if self._settings.warm_up_updates else self._epsilon / 100
        square[:] = {"rmsprop": first_of_rmsprop, "rmsprop-tf": 1.0, "adam": 0.0}[self._form]
        vector.local.keep(mean, square)
        self.moments, self._state = {"exp_avg": mean, "exp_avg_sq": square}, {"square_avg": square}
        if self._form == "adam":
            # The step count is not an integer if the states of several ranks were averaged.
            self._state["num_steps"] = vector.zeros(1)
        if self._form == "adam" or self._betas[0]:
            self._state["average"] = mean
        self._log_std = find_log_std(self._named, vector)

    def step(self, learning_rate: Number, scale: Number = 1.0, clip: Number = 1.0, ratio: Number = 1.0) -> Number:
        """Step by scale / ratio times the learning rate, with ratio times clip times the gradient; return the norm."""
        (beta1, beta2), epsilon, rate = self._betas, self._epsilon, learning_rate * scale / ratio
        if self._form == "adam":
            pack(self._state["num_steps"], t := unpack(self._state["num_steps"])[0] + 1)
            root = sqrt(1 - beta2**t)
            rate, epsilon = rate * root / (1 - beta1**t), epsilon * root
        epsilons = (epsilon, 0.0) if self._form == "rmsprop-tf" else (0.0, epsilon)
        step_norm = self._take_step(*self._vectors, ratio * clip, beta1, beta2, rate, *epsilons)
        limit_log_std(self._log_std, learning_rate)
        return step_norm

    def divide_by_size(self, factor: Number, out: Values) -> None:
        """Write the gradient [P] over sqrt(v) + epsilon, with the v that a step with `factor` times it would have."""
        _, gradient, _, square = self._vectors
        divide_by_roots(gradient, square, self.decay, (1 - self.decay) * factor**2, self._epsilon, out)


def find_log_std(parameters: Mapping[str, Tensor], vector: FlatVector) -> Values:
    """Return a view of the trained log standard deviations of continuous actions; it may be empty."""
    log_std = parameters.get("distribution.log_std")
    return np.zeros(0) if log_std is None or not log_std.requires_grad else from_tensor(vector.views[log_std])


def limit_log_std(log_std: Values, learning_rate: Number) -> None:
    """Raise log standard deviations in place to their minimum; see `_MIN_STD_IN_LEARNING_RATES`."""
    if len(log_std):
        log_std[:] = log_std.clip(min=minimum(log(_MIN_STD_IN_LEARNING_RATES * learning_rate), 0.0))
