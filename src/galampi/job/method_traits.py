"""The properties of a `gossip.method` that code outside `gossip/` asks for, instead of its name."""

from typing import NamedTuple


class Traits(NamedTuple):
    """Properties of a method. The defaults are those of a method that calls `average` now and then."""

    one_policy: bool = True
    """The ranks learn one policy together, so the mean of their parameters is a policy too."""
    gossips: bool = False
    """The ranks send their parameters, and the transitions of a buffer, along the edges of `gossip.topology`."""
    has_weights: bool = False
    """These messages carry push-sum weights."""
    averages_gradients: bool = False
    """The ranks average before every optimizer step, and so keep exactly the same parameters."""


TRAITS = {
    "push-sum": Traits(gossips=True, has_weights=True),
    "gala": Traits(gossips=True),
    "allreduce": Traits(averages_gradients=True),
    "none": Traits(one_policy=False),
}
"""Traits of the built-in methods. A stored job states those of a user's method, so that reading it imports nothing."""
