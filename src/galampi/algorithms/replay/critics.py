"""The critics of the replay learner: networks that estimate the return after an action, Q(s, a)."""

import math
from collections.abc import Iterator
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn.functional import layer_norm, silu


class Critics(nn.Module):
    """MLPs of the same shape, computed together.

    Hidden layers are normalised, which bounds the values of unseen actions (Ball et al. 2023, arXiv 2302.02948).
    """

    def __init__(
        self, num_critics: int, num_inputs: int, width: int, num_outputs: int, generator: torch.Generator
    ) -> None:
        """Draw hidden layers as `torch.nn.Linear` does. All outputs start at 0."""
        super().__init__()
        self.weights, self.biases = nn.ParameterList(), nn.ParameterList()
        for layer, (size, next_size) in enumerate(pairwise((num_inputs, width, width, num_outputs))):
            bound = 1 / math.sqrt(size) if layer < 2 else 0.0
            for parameters, num_rows in ((self.weights, size), (self.biases, 1)):
                values = torch.empty(num_critics, num_rows, next_size).uniform_(-bound, bound, generator=generator)
                parameters.append(nn.Parameter(values))
        self._layers = list(zip(self.weights, self.biases, strict=True))

    def forward(self, states: Tensor, actions: Tensor) -> Tensor:
        """Return outputs [critics, N, num_outputs] for states [N, S] and actions [N, A]."""
        x = torch.cat([states, actions], 1).expand(len(self._layers[0][1]), -1, -1)
        for weight, bias in self._layers[:-1]:
            x = silu(layer_norm(torch.baddbmm(bias, x, weight), bias.shape[-1:]))
        weight, bias = self._layers[-1]
        return torch.baddbmm(bias, x, weight)

    def matrices_and_vectors(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the parameters in their order, with the matrix of each critic apart, as SOAP needs them."""
        for name, parameter in self.named_parameters("critics"):
            for k, part in enumerate(parameter.squeeze(1).unbind()):
                yield f"{name}.{k}", part
