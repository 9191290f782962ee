"""Lowers the learning rate while updates change the policy too much, `learner.max_kl`."""

import math

from galampi.learning.arrays import Number, Values, exp, maximum, minimum, pack, unpack, where

_RATE = 0.004
"""Change of the log factor in one optimizer step without any KL divergence: about an eighth in an update of PPO."""
_MAX_EXCESS = 3.0
"""Limit on what one minibatch counts. Estimates have a long tail, and those of a straggler say little about steps."""
_MIN_FACTOR = 0.03


class KlLimit:
    """Factor f <= 1 on the learning rate, which keeps the mean KL divergence d of minibatches below a limit.

    Adam's steps have one length, but the policy changes more with each as the deviation of its actions falls, and with
    more inputs or actions. PPO's clip does not stop that: it only takes most rows out of the gradient. At each step

        log f <- log f - rate (d / limit - 1)

    Attributes:
        log_factor: [1] float32, a part of the vector that ranks average; empty without a limit.
    """

    def __init__(self, limit: float, log_factor: Values, gradient: Values) -> None:
        """Keep references to slices of the parameter vector and the gradient vector."""
        self._limit, self.log_factor, self._excess = limit, log_factor, gradient

    @property
    def factor(self) -> Number:
        """Current factor f."""
        return exp(unpack(self.log_factor)[0]) if self._limit else 1.0

    def measure(self, kl: Number) -> None:
        """Store the KL divergence of a minibatch for `step`; NaN if it is unknown."""
        if self._limit:
            pack(self._excess, where(kl > -math.inf, minimum(kl / self._limit - 1, _MAX_EXCESS), 0.0))

    def step(self) -> None:
        """Change the factor by the last measurement, which allreduce may have averaged."""
        if self._limit:
            changed = unpack(self.log_factor)[0] - _RATE * unpack(self._excess)[0]
            pack(self.log_factor, minimum(maximum(changed, math.log(_MIN_FACTOR)), 0.0))
            self._excess[:] = 0
