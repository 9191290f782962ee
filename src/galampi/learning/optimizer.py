"""Optimizers over one flat vector: RMSprop in its two common forms, and Adam."""

import math
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch

from galampi.job.settings import Learner

# 256 KiB of float32, which fit into the second-level cache of a core.
_CHUNK = 1 << 16
_FLUSH_EVERY, _FLUSH_BELOW = 100, 1e-30
"""Every 100th step sets tiny means to 0. Those of a zero gradient would decay to subnormal numbers, which are slow."""


def centralize(gradients: Iterable[torch.Tensor]) -> None:
    """Give the gradients of each unit's weights, [units, ...], the mean 0 (Yong et al. 2020, arXiv 2004.01461).

    Pixels and the outputs of ReLUs are never negative, so RMSprop moves all weights of a unit the same way. That
    switches off most units of the first convolution. Biases stay as they are.
    """
    for gradient in gradients:
        if gradient.ndim > 1:
            gradient.sub_(gradient.mean(tuple(range(1, gradient.ndim)), keepdim=True))


class Optimizer:
    """RMSprop (Tieleman & Hinton 2012, lecture 6.5), or Adam (Kingma & Ba 2015, Algorithm 1).

    With gradient g, learning rate r and the constants of the job:

        rmsprop:     m <- momentum m + (1 - momentum) g, from 0;
                     v <- alpha v + (1 - alpha) g^2, from epsilon / 100;    z <- z - r m / (sqrt(v) + epsilon)
        rmsprop-tf:  v <- alpha v + (1 - alpha) g^2, from 1;    z <- z - r g / sqrt(v + epsilon)
        adam:        m <- beta1 m + (1 - beta1) g, from 0;    v <- beta2 v + (1 - beta2) g^2, from 0;
                     z <- z - r (m / (1 - beta1^t)) / (sqrt(v / (1 - beta2^t)) + epsilon) in step t = 1, 2, ...

    Without momentum they agree with torch.optim.RMSprop, tf.train.RMSPropOptimizer and torch.optim.Adam, except that
    torch's v starts at 0. The first step would then move each parameter by 10 r, however small its gradient. That
    leaves most units of a network for images without effect if the first gradients are tiny, as those of Pong.
    The start of v shortens the first steps for gradients below its root, 3e-4 by default. Ten times that root would
    also delay tasks with frequent rewards.

    Attributes:
        decay: Decay rate of v.
    """

    def __init__(self, settings: Learner, z: np.ndarray, gradient: np.ndarray, moments: np.ndarray) -> None:
        """Keep references to parameters and gradient, [P] float32, and to zeros [2, P] that become m and v."""
        self._form, self._steps_taken = settings.optimizer, 0
        first_square = {"rmsprop": settings.rmsprop_epsilon / 100, "rmsprop-tf": 1.0, "adam": 0.0}[self._form]
        first_moment, second_moment = moments
        second_moment[:] = first_square
        self._state = {"square_avg": second_moment}
        if self._form == "adam":
            # The step count is not an integer if the states of several ranks were averaged.
            self._state["num_steps"] = np.zeros(1, np.float32)
            self._betas, self._epsilon = (settings.adam_beta1, settings.adam_beta2), settings.adam_epsilon
        else:
            self._betas, self._epsilon = (settings.rmsprop_momentum, settings.rmsprop_alpha), settings.rmsprop_epsilon
        self.decay = self._betas[1]
        # Arguments of each step, which torch wants as tensors: the step count, and the divisor of the gradient.
        self._scalars = np.array([math.inf, 1], np.float32)
        self._count, self._divisor = torch.from_numpy(self._scalars)
        self._parameters, self._gradients, self._square_avgs = (
            torch.split(torch.from_numpy(vector), _CHUNK) for vector in (z, gradient, self._state["square_avg"])
        )
        if self._form == "adam" or (self._form == "rmsprop" and settings.rmsprop_momentum):
            self._state["average"] = first_moment
            self._averages = torch.split(torch.from_numpy(first_moment), _CHUNK)
        else:
            # There is no mean gradient; all chunks share this memory.
            scratch = torch.zeros(min(z.size, _CHUNK))
            self._averages = tuple(scratch[: len(part)] for part in self._parameters)

    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of the running means, and the step count of Adam."""
        return {name: values.copy() for name, values in self._state.items()}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`."""
        for name, values in self._state.items():
            values[:] = state[name]

    def step(self, learning_rate: float, gradient_scale: float = 1.0) -> None:
        """Scale the gradient in place, and take one step against it."""
        self._steps_taken += 1
        if self._steps_taken % _FLUSH_EVERY == 0:
            for part in (*self._averages, *self._square_avgs):
                torch.hardshrink(part, _FLUSH_BELOW, out=part)
        if self._form == "rmsprop-tf":
            self._step_tensorflow(learning_rate, gradient_scale)
            return
        # RMSprop is Adam after so many steps that its means have no bias.
        if self._form == "adam":
            self._state["num_steps"] += 1
            self._scalars[0] = self._state["num_steps"][0]
        self._scalars[1] = 1 / gradient_scale
        # One pass over memory takes 0.9 ms where the formula of RMSprop takes 4 ms. torch.optim.adam.adam(fused=True)
        # calls the same function, and takes 0.1 ms more for small networks.
        torch._fused_adam_(
            self._parameters,
            self._gradients,
            self._averages,
            self._square_avgs,
            [],
            [self._count] * len(self._parameters),
            lr=learning_rate,
            beta1=self._betas[0],
            beta2=self._betas[1],
            weight_decay=0.0,
            eps=self._epsilon,
            amsgrad=False,
            maximize=False,
            # The gradient is divided by this, and keeps the result.
            grad_scale=None if gradient_scale == 1 else self._divisor,
        )

    def _step_tensorflow(self, learning_rate: float, gradient_scale: float) -> None:
        alpha = self._betas[1]
        for z, g, square_avg, root in zip(
            self._parameters, self._gradients, self._square_avgs, self._averages, strict=True
        ):
            g.mul_(gradient_scale)
            square_avg.mul_(alpha).addcmul_(g, g, value=1 - alpha)
            z.addcdiv_(g, torch.add(square_avg, self._epsilon, out=root).sqrt_(), value=-learning_rate)
