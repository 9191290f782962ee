"""Optimizer steps as if the observed values were uncorrelated."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor

from galampi.learning.flat_vector import FlatVector

_MAX_GAIN = 20.0
"""Limit on the factor by which a step is lengthened, for values that always move together."""


class WhitenedSteps:
    """Changes the steps of the weights W that take some columns of the normalised observation.

    A measured value follows its set point, so their difference is tiny beside either. Control depends on just that
    difference, but plain steps never reach the large weights that it needs. With the covariance L L^T of the columns,
    the optimizer works on W L, whose inputs are uncorrelated. The networks themselves stay as they are.
    """

    def __init__(self, vector: FlatVector, weights: Iterable[Tensor], columns: np.ndarray) -> None:
        """The first columns of each weight matrix take the `columns` of the observation."""
        own = np.s_[:, : len(columns)]
        self._layers = [(vector.views[each][own], vector.gradients[each][own]) for each in weights]
        self._block, self._floor = np.ix_(columns, columns), np.eye(len(columns)) / _MAX_GAIN**2

    @contextmanager
    def around_step(self, covariance: np.ndarray) -> Iterator[None]:
        """Convert the gradient before the body takes an optimizer step, and convert that step back."""
        whitening = torch.from_numpy(np.linalg.inv(np.linalg.cholesky(covariance[self._block] + self._floor))).float()
        before = [values.clone() for values, _ in self._layers]
        for _, gradient in self._layers:
            gradient.copy_(gradient @ whitening.T)
        yield
        for (values, _), old in zip(self._layers, before, strict=True):
            values.copy_(torch.addmm(old, values - old, whitening))
