"""Protects the policy that a run takes from another one (--from), while the rest of its learner is new."""

from collections.abc import Iterator
from contextlib import contextmanager

from galampi.learning.arrays import Values, copy_of

NUM_SHORT_STEPS = 500
"""Number of optimizer steps after which the policy's steps have their full length."""


@contextmanager
def short_first_step(parameters: Values, num_taken: float) -> Iterator[None]:
    """Shorten the change of the policy's parameters in the body, to the share (num_taken / NUM_SHORT_STEPS)^2.

    New critics point anywhere, and a new optimizer moves every parameter by the whole learning rate. A few such steps
    ruin a precise policy. Both learn at their usual speed meanwhile, because only the result of a step is changed.
    """
    share = (max(num_taken, 0) / NUM_SHORT_STEPS) ** 2
    before = copy_of(parameters) if share < 1 else None
    yield
    if before is not None:
        parameters[:] = before + share * (parameters - before)
