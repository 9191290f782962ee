"""Optimizers over one flat vector: RMSprop in its two common forms, and Adam."""

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from galampi.job.settings import Learner

# 256 KiB of float32, which fit into the second-level cache of a core.
_CHUNK = 1 << 16
_FLUSH_EVERY, _FLUSH_BELOW = 100, 1e-30
"""Every 100th step sets tiny means to 0. Those of a zero gradient would decay to subnormal numbers, which are slow."""


class Optimizer:
    """RMSprop (Tieleman & Hinton 2012, lecture 6.5), or Adam (Kingma & Ba 2015, Algorithm 1).

    With gradient g, learning rate r and the constants of the job:

        rmsprop:     v <- alpha v + (1 - alpha) g^2, from epsilon;    z <- z - r g / (sqrt(v) + epsilon)
        rmsprop-tf:  v <- alpha v + (1 - alpha) g^2, from 1;    z <- z - r g / sqrt(v + epsilon)
        adam:        m <- beta1 m + (1 - beta1) g, from 0;    v <- beta2 v + (1 - beta2) g^2, from 0;
                     z <- z - r (m / (1 - beta1^t)) / (sqrt(v / (1 - beta2^t)) + epsilon) in step t = 1, 2, ...

    They agree with torch.optim.RMSprop, tf.train.RMSPropOptimizer and torch.optim.Adam, except that torch's v starts at
    0. The first step would then move each parameter by 10 r, however small its gradient. That leaves most units of a
    network for images without effect if the first gradients are tiny, as those of Pong with its rare rewards.
    """

    def __init__(self, settings: Learner, z: np.ndarray, gradient: np.ndarray, momentum: float = 0.0) -> None:
        """Keep references to parameters and gradient, [P] float32; rmsprop steps along m with beta1 = `momentum`."""
        self._form, self._steps_taken = settings.optimizer, 0
        first_square = {"rmsprop": settings.rmsprop_epsilon, "rmsprop-tf": 1.0, "adam": 0.0}[self._form]
        self._state = {"square_avg": np.full(z.size, first_square, np.float32)}
        if self._form == "adam":
            # The step count is not an integer if the states of several ranks were averaged.
            self._state["num_steps"] = np.zeros(1, np.float32)
            self._betas, self._epsilon = (settings.adam_beta1, settings.adam_beta2), settings.adam_epsilon
        else:
            self._betas, self._epsilon = (momentum, settings.rmsprop_alpha), settings.rmsprop_epsilon
        self._parameters, self._gradients, self._square_avgs = (
            torch.split(torch.from_numpy(vector), _CHUNK) for vector in (z, gradient, self._state["square_avg"])
        )
        if self._form == "adam" or (self._form == "rmsprop" and momentum):
            self._state["average"] = np.zeros(z.size, np.float32)
            self._averages = torch.split(torch.from_numpy(self._state["average"]), _CHUNK)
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
        num_steps = math.inf
        if self._form == "adam":
            self._state["num_steps"] += 1
            num_steps = float(self._state["num_steps"][0])
        # One pass over memory takes 0.9 ms where the formula of RMSprop takes 4 ms. torch.optim.adam.adam(fused=True)
        # calls the same function, and takes 0.1 ms more for small networks.
        torch._fused_adam_(
            self._parameters,
            self._gradients,
            self._averages,
            self._square_avgs,
            [],
            [torch.scalar_tensor(num_steps)] * len(self._parameters),
            lr=learning_rate,
            beta1=self._betas[0],
            beta2=self._betas[1],
            weight_decay=0.0,
            eps=self._epsilon,
            amsgrad=False,
            maximize=False,
            # The gradient is divided by this, and keeps the result.
            grad_scale=None if gradient_scale == 1 else torch.scalar_tensor(1 / gradient_scale),
        )

    def _step_tensorflow(self, learning_rate: float, gradient_scale: float) -> None:
        alpha = self._betas[1]
        for z, g, square_avg, root in zip(
            self._parameters, self._gradients, self._square_avgs, self._averages, strict=True
        ):
            g.mul_(gradient_scale)
            square_avg.mul_(alpha).addcmul_(g, g, value=1 - alpha)
            z.addcdiv_(g, torch.add(square_avg, self._epsilon, out=root).sqrt_(), value=-learning_rate)
