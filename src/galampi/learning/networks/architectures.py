"""Built-in architectures: the CNNs for images and the MLP for vectors, and the choice between them."""

from itertools import pairwise

from galampi.environments.observation_encoding import Encoding
from galampi.errors import UserError
from galampi.job import NetworkSettings
from galampi.learning.networks.layers import BuiltInLayer, Convolution, Dense

_CNNS: dict[str, tuple[tuple[tuple[int, int, int], ...], int, int]] = {
    # Mnih et al. 2015.
    "cnn": (((32, 8, 4), (64, 4, 2), (64, 3, 1)), 512, 36),
    # Mnih et al. 2016, in the form of the GALA paper.
    "cnn-small": (((32, 8, 4), (64, 4, 2), (32, 3, 1)), 512, 36),
    # Young & Tian 2019 (MinAtar, arXiv 1903.03176).
    "cnn-tiny": (((16, 3, 1),), 128, 3),
}
"""For each CNN: (output channels, kernel, stride) of its convolutions, dense layer size, and minimum image side."""


def is_large(image: tuple[int, ...]) -> bool:
    """Return whether an image, [channels, height, width], is large enough for `cnn`."""
    return min(image[1:]) >= _CNNS["cnn"][2]


def has_large_convolutions(network: NetworkSettings, encoding: Encoding) -> bool:
    """Return whether the network is the built-in `cnn` or `cnn-small`, and the observation is a single image."""
    return (
        uses_convolutions(network, encoding) and encoding.is_image and _cnn_kind(network, encoding.shape) != "cnn-tiny"
    )


def uses_convolutions(network: NetworkSettings, encoding: Encoding) -> bool:
    """Return whether a built-in network applies convolutions to images.

    Raise UserError if `network.kind` names a CNN, but the observations contain no image.
    """
    if ":" in network.kind or network.kind == "mlp":
        return False
    if not encoding.images and network.kind != "auto":
        raise UserError(f"network.kind is {network.kind!r}, but observations contain no image; must be 'auto' or 'mlp'")
    return bool(encoding.images)


def image_layers(network: NetworkSettings, shape: tuple[int, ...]) -> list[BuiltInLayer]:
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
    layers: list[BuiltInLayer] = []
    for out, kernel, stride in convolutions:
        height, width = ((side - kernel) // stride + 1 for side in (height, width))
        patch_size = 1 if layers else stride
        layers.append(Convolution((out, kernel, kernel, channels), stride, (height, width, out), patch_size))
        channels = out
    return [*layers, Dense((hidden_size, height * width * channels), "relu")]


def vector_layers(network: NetworkSettings, length: int) -> list[BuiltInLayer]:
    """Return the layers of the MLP for observation vectors of size `length`."""
    sizes = (length, *network.hidden_sizes)
    return [Dense((out, width), "tanh") for width, out in pairwise(sizes)]


def _cnn_kind(network: NetworkSettings, shape: tuple[int, ...]) -> str:
    if network.kind != "auto":
        return network.kind
    return "cnn" if is_large(shape) else "cnn-tiny"
