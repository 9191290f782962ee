"""Torch modules as networks, trained by autograd."""

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from galampi.environments.observation_encoding import Encoding
from galampi.job import NetworkSettings
from galampi.job.user_modules import explain_user_errors
from galampi.learning.networks.architectures import image_layers, vector_layers
from galampi.learning.networks.layers import as_modules
from galampi.learning.networks.parameters import Block


class ModuleLayer:
    """Layer that wraps a torch module from observations [N, *shape], with bytes scaled to [0, 1], to features.

    The module stays in evaluation mode, so that it computes the same function for acting and for training.

    Attributes:
        module: The module; its parameters are the working copies.
        output_shape: Shape of the features of one observation, (width,).
        constants: For each buffer, the original on the host and the copy that the module uses.
    """

    def __init__(self, module: nn.Module, encoding: Encoding, device: torch.device, precision: torch.dtype) -> None:
        """Move the module to the device and precision, and run it once; raise UserError if that fails."""
        self._blocks = [
            Block(tuple(p.shape), low_precision=True, initial=p.detach().clone()) for p in module.parameters()
        ]
        originals = [_contiguous_copy(buffer.detach().cpu()) for buffer in _buffers(module)]
        self.module = _cast(module.to(device), precision).eval()
        self.constants = list(zip(originals, _buffers(self.module), strict=True))
        self._scale, self._precision = encoding.scale, precision
        hint = (
            f", in {str(precision).removeprefix('torch.')} on {device}; if it holds constant tensors, register them "
            "with register_buffer(..., persistent=False), so that they get the same device and precision"
        )
        with explain_user_errors("network.kind: the network raises", hint), torch.no_grad():
            self.output_shape = tuple(self._compute(torch.zeros(2, *encoding.shape, device=device)).shape[1:])

    def blocks(self, scale: float) -> list[Block]:
        """Describe the parameters in the flat vector; the module scales its observations itself."""
        return self._blocks

    def bind(self, weights: Sequence[Tensor]) -> None:
        """Use the working copies of the blocks as parameters of the module."""
        for parameter, weight in zip(self.module.parameters(), weights, strict=True):
            parameter.data = weight

    @torch.no_grad()
    def forward(self, x: Tensor, out: Tensor, *weights: Tensor) -> None:
        """Write the features [N, width] of observations [N, *shape] to `out`; the module holds its weights."""
        out.copy_(self._compute(x))

    @torch.no_grad()
    def backward(self, gradient: Tensor, x: Tensor, y: Tensor, needs_input: bool, *blocks: Tensor) -> None:
        """Write the gradients of the parameters."""
        parameters = list(self.module.parameters())
        with torch.enable_grad():
            features = self._compute(x)
        trained = [parameter for parameter in parameters if parameter.requires_grad and features.requires_grad]
        found = iter(trained and torch.autograd.grad(features, trained, gradient.to(features), materialize_grads=True))
        for parameter, grad_parameter in zip(parameters, blocks[len(parameters) :], strict=True):
            # Gradients of embeddings may be sparse.
            grad_parameter[...] = next(found).to_dense() if trained and parameter.requires_grad else 0

    def _compute(self, observations: Tensor) -> Tensor:
        x = observations.to(self._precision)
        features: Tensor = self.module(x * self._scale if self._scale != 1 else x)
        return features


def _cast(module: nn.Module, precision: torch.dtype) -> nn.Module:
    """Cast parameters and real buffers to a precision. `Module.to` would also cast complex buffers to real ones."""
    for part in module.modules():
        for parameter in part.parameters(recurse=False):
            parameter.data = parameter.data.to(precision)
        for name, buffer in part.named_buffers(recurse=False):
            # `load_constants` cannot write to a buffer that shares its memory.
            setattr(part, name, _contiguous_copy(buffer.to(precision) if buffer.is_floating_point() else buffer))
    return module


def _buffers(module: nn.Module) -> list[Tensor]:
    """Return the buffers of a module; a buffer that is registered several times appears as often."""
    return [buffer for _, buffer in module.named_buffers(remove_duplicate=False)]


def _contiguous_copy(tensor: Tensor) -> Tensor:
    return tensor.clone(memory_format=torch.contiguous_format)


class MultiInput(nn.Module):
    """Network for mixed observations: a CNN for each image and one MLP for the rest, with concatenated features.

    Attributes:
        image_parts: Parts of the observation that are images.
        vector_parts: All other parts.
        images: Networks of the images.
        vectors: Network of the other parts; None if there are none.
    """

    def __init__(self, encoding: Encoding, network: NetworkSettings) -> None:
        """Build the network with orthogonal weights of gain sqrt(2), and biases 0."""
        super().__init__()
        self.image_parts = [part for part in encoding.parts if part.kind == "image"]
        self.vector_parts = [part for part in encoding.parts if part.kind == "vector"]
        self.images = nn.ModuleList(as_modules(image_layers(network, part.shape)) for part in self.image_parts)
        length = sum(math.prod(part.shape) for part in self.vector_parts)
        self.vectors = as_modules(vector_layers(network, length)) if length else None
        for parameter in self.parameters():
            if parameter.ndim > 1:
                nn.init.orthogonal_(parameter, math.sqrt(2))
            else:
                nn.init.zeros_(parameter)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        """Return features [N, width] of rows [N, length]."""
        features = [
            network(rows[:, part.columns].reshape(-1, *part.shape))
            for part, network in zip(self.image_parts, self.images, strict=True)
        ]
        if self.vectors is not None:
            features.append(self.vectors(torch.cat([rows[:, part.columns] for part in self.vector_parts], 1)))
        return torch.cat(features, 1)
