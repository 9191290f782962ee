"""Initial weights: orthogonal with a gain that depends on the layer (Saxe et al. 2014); biases start at 0."""

import math
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Literal

import numpy as np
import torch
from torch import Tensor, nn

HIDDEN_GAIN = math.sqrt(2)
RECURRENT_GAIN = 1.0
HEAD_GAIN = 0.01
"""The policy starts nearly uniform. Values start near 0, because random values would act as false advantages."""


@torch.no_grad()
def initialize(
    module: nn.Module, gain: float, generator: torch.Generator | None = None, channels_last: Collection[Tensor] = ()
) -> None:
    """Initialise the linear, convolutional and recurrent layers of a module; see `FlatVector.attach` for the order."""
    for layer in module.modules():
        for parameter in layer.parameters() if isinstance(layer, nn.Linear | nn.Conv2d | nn.RNNCellBase) else ():
            if parameter.ndim == 1:
                parameter.zero_()
            else:
                weight = parameter.movedim(1, -1) if parameter in set(channels_last) else parameter
                weight.copy_(nn.init.orthogonal_(torch.empty(weight.shape), gain, generator))


def spread_biases(layers: nn.Sequential, std: float, generator: torch.Generator) -> None:
    """Draw the biases of the layers before a tanh.

    With biases of 0 such a network is odd, f(-x) = -f(x). The cost of deviating from a set point is even in normalised
    observations, so the values would first fit its noise.
    """
    for layer, activation in pairwise(layers):
        if isinstance(activation, nn.Tanh):
            nn.init.normal_(layer.get_parameter("bias"), std=std, generator=generator)


@contextmanager
def seeded(seed: int, part: Literal["policy", "value", "distribution", "objective"]) -> Iterator[None]:
    """Seed torch's global generator for the body only: modules draw their initial values from it."""
    stream = ("policy", "value", "distribution", "objective").index(part)
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(
            int(np.random.SeedSequence([seed, stream]).generate_state(1)[0]) if stream else seed
        )
        yield
