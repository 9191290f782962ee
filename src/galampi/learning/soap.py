"""SOAP: Adam in the eigenbasis of each weight matrix (Vyas et al. 2024, arXiv 2409.11321, Algorithm 3)."""

import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from galampi.job.settings import LearnerSettings
from galampi.learning.flat_vector import PARAMETERS, FlatVector, count_values
from galampi.learning.optimizer import NamedParameters, find_log_std, limit_log_std

MAX_SIDE = 512
"""Maximum length of a side of a matrix that is rotated. A decomposition takes time in proportion to its cube."""
BASIS_EVERY = 20
"""Number of steps between two decompositions."""
_MIN_SQUARE = 1e-30
"""Squares below this are set to 0. With a zero gradient they would decay to subnormal numbers, which are slow."""


class _Side(NamedTuple):
    """One side of a weight matrix, of length n: L and Q_L, or R and Q_R, [n, n], and views [n, k] with it as rows."""

    covariance: Tensor
    basis: Tensor
    gradient: Tensor
    direction: Tensor
    square: Tensor


class Soap:
    """SOAP over the flat vector, with the interface and the settings of Adam in `Optimizer`.

    For a weight matrix W with the gradient G, and X' = Q_L^T X Q_R:

        L <- beta2 L + (1 - beta2) G G^T;    R <- beta2 R + (1 - beta2) G^T G
        M <- beta1 M + (1 - beta1) G;        V <- beta2 V + (1 - beta2) G'^2
        W <- W - r Q_L (M' / (sqrt(V) + epsilon)) Q_R^T,    with Adam's bias corrections of M and V

    Q_L and Q_R are the eigenvectors of L and R. They are the identity at first, and stay so for vectors and for sides
    above `MAX_SIDE`, which gives Adam's step. Two rules are not in the paper:

    - V is at least M'^2. Messages carry only M, because each rank has its own bases. Without this floor, inputs that
      only other ranks have seen would give huge steps.
    - V is converted to each new basis, as the variances of independent components are. Eigenvectors with similar
      eigenvalues turn freely from one decomposition to the next.
    """

    def __init__(self, settings: LearnerSettings, parameters: NamedParameters) -> None:
        """Describe the optimizer. `attach` must follow."""
        self._settings, self._named = settings, dict(parameters)
        self.num_moments, self.decay = count_values(self._named.values()), settings.adam_beta2

    def attach(self, vector: FlatVector) -> None:
        """Use the parameters, the gradient and the zeroed part `optimizer` of a vector."""
        arrays = vector.values(*PARAMETERS), vector.gradient(*PARAMETERS), vector.values("optimizer")
        self._values, self._given, self._mean = map(torch.from_numpy, arrays)
        self._gradient, self._direction, self._square = work = torch.zeros(3, self.num_moments)
        views = []
        parameters = self._named.values()
        for parameter, part in zip(parameters, work.split([each.numel() for each in parameters], 1), strict=True):
            if parameter.ndim > 1 and parameter.requires_grad and parameter.numel():
                matrices = part.view(3, len(parameter), -1)
                views += [side for side in (matrices, matrices.mT) if 1 < side.shape[1] <= MAX_SIDE]
        sizes = [each.shape[1] ** 2 for each in views]
        self._covariances, bases = squares = torch.zeros(2, sum(sizes))
        self._sides = [
            _Side(*part.view(2, each.shape[1], -1), *each)
            for each, part in zip(views, squares.split(sizes, 1), strict=True)
        ]
        for side in self._sides:
            side.basis.fill_diagonal_(1)
        self._log_std = find_log_std(self._named, vector)
        self._state = {
            "num_steps": np.zeros(1, np.float32),
            "average": self._mean.numpy(),
            "soap_covariances": self._covariances.numpy(),
            "soap_bases": bases.numpy(),
            "soap_square_avg": self._square.numpy(),
        }

    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of the state. Bases and mean squares belong together, and cannot be averaged over ranks."""
        return {name: values.copy() for name, values in self._state.items() if values.size}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of `state`; missing parts stay as they are."""
        for name, values in self._state.items():
            values[:] = state.get(name, values)

    def step(self, learning_rate: float, scale: float = 1.0, clip: float = 1.0, ratio: float = 1.0) -> float:
        """Take a step as `Optimizer.step` does."""
        t = round(self._state["num_steps"].item()) + 1
        # float32 stops counting at 2^24, which would end the decompositions.
        self._state["num_steps"][0] = t if t < 2**24 else t - BASIS_EVERY
        rate = learning_rate * scale / ratio
        with _one_thread():
            torch.mul(self._given, ratio * clip, out=self._gradient)
            self._compute_direction(t)
            self._values.sub_(self._direction, alpha=rate)
            if t % BASIS_EVERY == 0:
                self._update_bases()
        limit_log_std(self._log_std, learning_rate)
        return rate * float(torch.linalg.vector_norm(self._direction))

    def _compute_direction(self, t: int) -> None:
        """Update the moments by `_gradient`, and write the step for a learning rate of 1 to `_direction`."""
        beta1, beta2, epsilon = self._settings.adam_beta1, self.decay, self._settings.adam_epsilon
        root = math.sqrt(1 - beta2**t)
        torch.mul(self._mean.lerp_(self._gradient, 1 - beta1), root / (1 - beta1**t), out=self._direction)
        for side in self._sides:
            side.covariance.addmm_(side.gradient, side.gradient.T, beta=beta2, alpha=1 - beta2)
        for side in self._sides:
            side.gradient.copy_(side.basis.T @ side.gradient)
            side.direction.copy_(side.basis.T @ side.direction)
        self._square.lerp_(self._gradient.square_(), 1 - beta2).clamp_(min=self._direction.square())
        self._direction.div_(self._square.sqrt().add_(epsilon * root))
        for side in self._sides:
            side.direction.copy_(side.basis @ side.direction)

    def _update_bases(self) -> None:
        """Decompose the covariances. Where that fails, as for one of zeros, the old basis stays."""
        self._mean[self._mean.square() < _MIN_SQUARE] = 0
        for squares in (self._square, self._covariances):
            squares[squares.abs() < _MIN_SQUARE] = 0
        for side in self._sides:
            if 0 < (trace := float(side.covariance.trace())) < math.inf:
                with suppress(torch.linalg.LinAlgError):
                    basis = torch.linalg.eigh(side.covariance / trace).eigenvectors
                    if basis.sum().isfinite():
                        side.square.copy_((basis.T @ side.basis).square_() @ side.square)
                        side.basis.copy_(basis)


@contextmanager
def _one_thread() -> Iterator[None]:
    """Compute in one thread. Rounding depends on the number of threads, and ranks of allreduce must stay bit-equal."""
    if (num_threads := torch.get_num_threads()) > 1:
        torch.set_num_threads(1)
    try:
        yield
    finally:
        if num_threads > 1:
            torch.set_num_threads(num_threads)
