"""The built-in trunk for a Dict or Tuple that contains images."""

import math

import torch
from torch import nn

from galampi.environments.spaces.observation_encoding import Encoding
from galampi.job import NetworkSettings
from galampi.learning.networks.architectures import image_layers, vector_layers
from galampi.learning.networks.initialization import HIDDEN_GAIN, initialize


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
