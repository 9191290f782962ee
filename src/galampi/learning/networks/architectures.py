"""Built-in trunks: the CNNs for images, the MLP for vectors, a mix of both, and the choice between them.

Their initial weights are orthogonal, with a gain that depends on the layer (Saxe et al. 2014); biases start at 0.
"""

import math
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Literal

import numpy as np
import torch
from torch import Tensor, nn

from galampi.environments.spaces.observation_encoding import Encoding
from galampi.errors import UserError
from galampi.job import NetworkSettings

HIDDEN_GAIN = math.sqrt(2)
RECURRENT_GAIN = 1.0
HEAD_GAIN = 0.01
"""The policy starts nearly uniform. Values start near 0, because random values would act as false advantages."""
MAX_SMALL_WEIGHTS = 1 << 15
"""Maximum number of elements of a weight matrix for compiled layers; above it torch is faster."""
_MAX_WEIGHTS = 250_000_000
"""Maximum number of weights of an MLP, of the dense layer of a CNN, and of a recurrent layer."""
_CNNS: dict[str, tuple[tuple[tuple[int, int, int], ...], int, int]] = {
    # Mnih et al. 2015.
    "cnn": (((32, 8, 4), (64, 4, 2), (64, 3, 1)), 512, 36),
    # Mnih et al. 2016, in the form of the GALA paper.
    "cnn-small": (((32, 8, 4), (64, 4, 2), (32, 3, 1)), 512, 36),
    # A fifth of the parameters of `cnn`, so that the messages of an update stay near 10 MB on Atari.
    "cnn-lean": (((32, 8, 4), (64, 4, 2), (32, 3, 1)), 192, 36),
    # Half the width of `cnn`, and a third of its multiplications.
    "cnn-narrow": (((16, 8, 4), (32, 4, 2), (32, 3, 1)), 256, 36),
    # Young & Tian 2019 (MinAtar, arXiv 1903.03176).
    "cnn-tiny": (((16, 3, 1),), 128, 3),
}
"""For each CNN: (output channels, kernel, stride) of its convolutions, dense layer size, and minimum image side."""


class Layers(nn.Sequential):
    """Built-in trunk for one image, or for vectors.

    Convolutions are fastest on a CPU with their channels last. So the flat vector holds their weights as
    [out, height, width, in], and their output is flattened in that order too.
    """


class FlattenChannelsLast(nn.Module):
    """Flattens images [N, channels, height, width] in the order height, width, channels."""

    def forward(self, images: Tensor) -> Tensor:
        """Return rows [N, length]."""
        return images.movedim(1, -1).flatten(1)


class MultiInput(nn.Module):
    """Network for mixed observations: a CNN for each image and one MLP for the rest, with concatenated features.

    Attributes:
        image_parts: Parts of the observation that are images.
        vector_parts: All other parts.
        images: Networks of the images.
        vectors: Network of the other parts; None if there are none.
    """

    def __init__(self, encoding: Encoding, network: NetworkSettings) -> None:
        super().__init__()
        self.image_parts = [part for part in encoding.parts if part.kind == "image"]
        self.vector_parts = [part for part in encoding.parts if part.kind == "vector"]
        self.images = nn.ModuleList(
            nn.Sequential(*image_layers(network, part.shape, nn.Flatten())) for part in self.image_parts
        )
        length = sum(math.prod(part.shape) for part in self.vector_parts)
        self.vectors = nn.Sequential(nn.Flatten(), *vector_layers(network, length)) if length else None
        initialize(self, HIDDEN_GAIN)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        """Return features [N, width] of rows [N, length]."""
        features = [
            network(rows[:, part.columns].reshape(-1, *part.shape))
            for part, network in zip(self.image_parts, self.images, strict=True)
        ]
        if self.vectors is not None:
            features.append(self.vectors(torch.cat([rows[:, part.columns] for part in self.vector_parts], 1)))
        return torch.cat(features, 1)


def make_trunk(network: NetworkSettings, encoding: Encoding) -> Layers | MultiInput:
    """Return the built-in trunk for some observations."""
    if not uses_convolutions(network, encoding):
        flatten = FlattenChannelsLast() if encoding.channels_last else nn.Flatten()
        return Layers(flatten, *vector_layers(network, math.prod(encoding.shape)))
    if (
        network.hidden_sizes != NetworkSettings().hidden_sizes
        and (encoding.is_image or network.kind != "auto")
        and all(part.kind == "image" for part in encoding.parts)
    ):
        raise UserError(
            f"network.hidden_sizes does nothing: observations are images, for which network.kind {network.kind!r} "
            "uses a CNN"
        )
    if encoding.is_image:
        return Layers(*image_layers(network, encoding.shape, FlattenChannelsLast()))
    return MultiInput(encoding, network)


def is_large(image: tuple[int, ...]) -> bool:
    """Return whether an image, [channels, height, width], is large enough for `cnn`."""
    return min(image[1:]) >= _CNNS["cnn"][2]


def has_large_convolutions(network: NetworkSettings, encoding: Encoding) -> bool:
    """Return whether the network is `cnn`, `cnn-small` or `cnn-lean`, and the observation is a single image.

    `cnn-narrow` is left out, so that it computes in float32: torch's bfloat16 convolution can be wrong for 16 channels.
    """
    is_cnn = uses_convolutions(network, encoding) and encoding.is_image
    return is_cnn and _cnn_kind(network, encoding.shape) in ("cnn", "cnn-small", "cnn-lean")


def uses_convolutions(network: NetworkSettings, encoding: Encoding) -> bool:
    """Return whether a built-in network applies convolutions to images.

    Raise UserError if `network.kind` names a CNN, but the observations contain no image.
    """
    if ":" in network.kind or network.kind == "mlp":
        return False
    if not encoding.images and network.kind != "auto":
        raise UserError(f"network.kind is {network.kind!r}, but observations contain no image; must be 'auto' or 'mlp'")
    return bool(encoding.images)


def image_layers(network: NetworkSettings, shape: tuple[int, ...], flatten: nn.Module) -> list[nn.Module]:
    """Return the layers for images [channels, height, width]; raise UserError if they are too small."""
    kind = _cnn_kind(network, shape)
    convolutions, hidden_size, min_side = _CNNS[kind]
    channels, height, width = shape
    if min(height, width) < min_side:
        others = "'mlp'" if kind == "cnn-tiny" else "'cnn-tiny' or 'mlp'"
        raise UserError(
            f"environment.id: images of {height} x {width} are too small; must be at least {min_side} x "
            f"{min_side}, or set network.kind to {others}"
        )
    layers: list[nn.Module] = []
    for out, kernel, stride in convolutions:
        layers += [nn.Conv2d(channels, out, kernel, stride), nn.ReLU()]
        channels, height, width = out, (height - kernel) // stride + 1, (width - kernel) // stride + 1
    require_few_weights(channels * height * width * hidden_size, f"environment.id: images have the shape {list(shape)}")
    return [*layers, flatten, nn.Linear(channels * height * width, hidden_size), nn.ReLU()]


def vector_layers(network: NetworkSettings, length: int) -> list[nn.Module]:
    """Return the layers of the MLP for observation vectors of size `length`."""
    sizes = (length, *network.hidden_sizes)
    subject = f"network.hidden_sizes is {list(network.hidden_sizes)}, and an observation has {length:,} values"
    require_few_weights(sum(width * out for width, out in pairwise(sizes)), subject)
    return [layer for width, out in pairwise(sizes) for layer in (nn.Linear(width, out), nn.Tanh())]


def require_few_weights(num_weights: int, subject: str) -> None:
    """Raise UserError if a part of a network would be too large; `subject` begins the error."""
    if num_weights > _MAX_WEIGHTS:
        raise UserError(f"{subject}: that takes {num_weights:,} weights; must be at most {_MAX_WEIGHTS:,}")


def _cnn_kind(network: NetworkSettings, shape: tuple[int, ...]) -> str:
    if network.kind != "auto":
        return network.kind
    return "cnn" if is_large(shape) else "cnn-tiny"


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
