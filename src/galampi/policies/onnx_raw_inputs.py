"""Encodes observations inside torch, so that the graph of `export --onnx-raw` takes unencoded observations."""

import math

import numpy as np
import torch
from torch import Tensor, nn

from galampi.environments.observation_encoding import Encoding, OneHot, Part


class RawNetwork(nn.Module):
    """Encodes observations as `Encoding` does, and passes them to a `PlainNetwork`.

    Attributes:
        examples: Example inputs for the exporter, by name: two rows of zeros for each part of an observation.
    """

    def __init__(self, network: nn.Module, encoding: Encoding, input_shape: tuple[int, ...], scale: float) -> None:
        """Wrap a network that takes [N, *input_shape], multiplied by `scale`."""
        super().__init__()
        self.network, self._input_shape, self._scale = network, tuple(input_shape), scale
        # A network without convolutions takes a single image in the layout of its space.
        keeps_layout = encoding.is_image and len(input_shape) == 1
        self.parts = nn.ModuleList(
            _OneHot(part) if isinstance(part, OneHot) else _Scaled(part, *bounds, keeps_layout=keeps_layout)
            for part, bounds in zip(encoding.parts, encoding.low_and_range, strict=True)
        )
        self.examples = {
            f"observation.{part.name}" if part.keys else "observation": torch.from_numpy(
                np.zeros((2, *part.value_shape), part.value_dtype)
            )
            for part in encoding.parts
        }

    def forward(self, *inputs: Tensor) -> tuple[Tensor, ...]:
        """Run the network; `inputs` are the parts of N observations, then the hidden state of a recurrent policy."""
        rows = torch.cat([part(values) for part, values in zip(self.parts, inputs, strict=False)], 1)
        encoded = rows.reshape(-1, *self._input_shape) * self._scale
        results: tuple[Tensor, ...] = self.network(encoded, *inputs[len(self.parts) :])
        return results


class _Scaled(nn.Module):
    """Flattens values [N, *value_shape] to columns (x - low) / extent; moves the channels of an image first."""

    def __init__(self, part: Part, low: np.ndarray, extent: np.ndarray, *, keeps_layout: bool) -> None:
        super().__init__()
        self._moves_channels, self._length = part.channels_last and not keeps_layout, math.prod(part.shape)
        order = np.argsort(part.arrange_axes(np.arange(self._length)).ravel()) if keeps_layout else slice(None)
        # Subtract the offset from large integers before rounding them to float32.
        dtype = np.result_type(part.value_dtype, np.float32) if low.any() else np.float32
        self.low, self.extent = (
            nn.Buffer(torch.from_numpy((each[order] if np.ptp(each) else each[:1]).astype(dtype)))
            for each in (low.ravel(), extent.ravel())
        )

    def forward(self, values: Tensor) -> Tensor:
        values = values.to(self.low.dtype)
        if self._moves_channels:
            values = values.movedim(-1, -3)
        return ((values.reshape(-1, self._length) - self.low) / self.extent).float()


class _OneHot(nn.Module):
    """Turns discrete values [N, *value_shape] into one-hot columns."""

    def __init__(self, part: OneHot) -> None:
        super().__init__()
        self._length = len(part.sizes)
        choices = [start + np.arange(size) for start, size in zip(part.starts, part.sizes, strict=True)]
        self.sources = nn.Buffer(torch.from_numpy(np.arange(self._length).repeat(part.sizes)))
        self.choices = nn.Buffer(torch.from_numpy(np.concatenate(choices)))

    def forward(self, values: Tensor) -> Tensor:
        return (values.long().reshape(-1, self._length).index_select(1, self.sources) == self.choices).float()
