"""SOAP: Adam in the eigenbasis of each weight matrix (Vyas et al. 2024, arXiv 2409.11321, Algorithm 3)."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from galampi.learning.flat_vector import PARAMETERS, FlatVector, count_values
from galampi.learning.optimizers.optimizer import NamedParameters, WithState, find_log_std, limit_log_std
from galampi.learning.optimizers.settings import SoapSettings

MAX_SIDE = 256
"""Maximum length of a side of a matrix that is rotated. A decomposition takes time in proportion to its cube."""
BASIS_EVERY = 20
"""Number of steps between two decompositions."""
_OF_VALUES = ("trunks.1.", "recurrence.cells.1.", "value.", "critics.", "model.")
"""Parameters that get `soap_value_factor`. The policy must change slowly, but values should keep up with it."""
_MIN_SQUARE = 1e-30
"""Squares below this are set to 0. With a zero gradient they would decay to subnormal numbers, which are slow."""


class _Side(NamedTuple):
    """The rows or the columns of a weight matrix, n of them, with L and Q_L or with R and Q_R, [n, n] each."""

    span: slice
    num_rows: int
    is_right: bool
    covariance: Tensor
    basis: Tensor

    def of(self, vector: Tensor) -> Tensor:
        """Return the matrix in a vector [P], as a view [n, k]."""
        matrix = vector[self.span].view(self.num_rows, -1)
        return matrix.T if self.is_right else matrix


def _rotation(sides: Sequence[_Side], vector: Tensor, *, is_back: bool = False) -> Callable[[], None]:
    """Return a function that replaces each matrix X of a vector [P] by Q_L^T X Q_R, or by Q_L X Q_R^T.

    Creating the views takes as long as the products, so they are kept.
    """
    spare, calls = torch.empty_like(vector), list[Callable[[], Tensor]]()
    for is_right, source, target in ((False, vector, spare), (True, spare, vector)):
        calls.append(partial(target.copy_, source))
        for side in sides:
            if side.is_right == is_right:
                basis = side.basis if is_back else side.basis.T
                calls.append(partial(torch.mm, basis, side.of(source), out=side.of(target)))

    def rotate() -> None:
        for call in calls:
            call()

    return rotate


def _make_sides(parameters: Iterable[Tensor]) -> tuple[list[_Side], Tensor]:
    """Return the sides that are rotated, and the memory [2, S] of their covariances and bases."""
    found, start = [], 0
    for parameter in parameters:
        span = slice(start, start := start + parameter.numel())
        if parameter.ndim > 1 and parameter.numel() and parameter.requires_grad:
            lengths = enumerate(parameter.flatten(1).shape)
            found += [(n, (span, len(parameter), bool(axis))) for axis, n in lengths if 1 < n <= MAX_SIDE]
    memory = torch.zeros(2, sum(sizes := [n * n for n, _ in found]))
    sides = [
        _Side(*place, part[0].view(n, n), part[1].view(n, n).fill_diagonal_(1))
        for (n, place), part in zip(found, memory.split_with_sizes(sizes, 1), strict=True)
    ]
    return sides, memory


class Soap(WithState):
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

    In the state, bases and mean squares belong together, and cannot be averaged over ranks. After a resume on another
    number of ranks, all start from those of one rank.
    """

    def __init__(self, settings: SoapSettings, parameters: NamedParameters) -> None:
        """Describe the optimizer. `attach` must follow."""
        self._settings, self._named = settings, dict(parameters)
        self.num_moments, self.decay = count_values(self._named.values()), settings.adam_beta2

    def attach(self, vector: FlatVector) -> None:
        """Use the parameters, the gradient and the zeroed part `optimizer` of a vector."""
        arrays = vector.values(*PARAMETERS), vector.gradient(*PARAMETERS), vector.values("optimizer")
        self._values, self._given, self._mean = map(torch.from_numpy, arrays)
        self._gradient, self._direction, self._square = torch.zeros(3, self.num_moments)
        self.moments = {"exp_avg": self._mean.numpy()}
        self._sides, (self._covariances, bases) = _make_sides(self._named.values())
        vector.local.keep(self._mean.numpy(), self._square.numpy())
        for side in self._sides:
            vector.local.keep_state(side.span.start, side.covariance, side.basis)
        self._factors = [(side.covariance, side.of(self._gradient), side.of(self._gradient).T) for side in self._sides]
        self._rotate_gradient = _rotation(self._sides, self._gradient)
        self._rotate_direction = _rotation(self._sides, self._direction)
        self._rotate_back = _rotation(self._sides, self._direction, is_back=True)
        self._log_std = find_log_std(self._named, vector)
        gains = [self._settings.soap_value_factor if name.startswith(_OF_VALUES) else 1.0 for name in self._named]
        self._gains = torch.from_numpy(np.repeat(gains, [each.numel() for each in self._named.values()])).float()
        self._state = {
            "num_steps": np.zeros(1, np.float32),
            "average": self._mean.numpy(),
            "soap_covariances": self._covariances.numpy(),
            "soap_bases": bases.numpy(),
            "soap_square_avg": self._square.numpy(),
        }

    def step(self, learning_rate: float, scale: float = 1.0, clip: float = 1.0, ratio: float = 1.0) -> float:
        """Take a step as `Optimizer.step` does."""
        t = round(self._state["num_steps"].item()) + 1
        # float32 stops counting at 2^24, which would end the decompositions.
        self._state["num_steps"][0] = t if t < 2**24 else t - BASIS_EVERY
        rate = learning_rate * scale / ratio
        with _one_thread(), torch.inference_mode():
            torch.mul(self._given, ratio * clip, out=self._gradient)
            self._compute_direction(t)
            self._values.sub_(self._direction.mul_(self._gains), alpha=rate)
            if t % BASIS_EVERY == 0:
                self._update_bases()
        limit_log_std(self._log_std, learning_rate)
        return rate * float(torch.linalg.vector_norm(self._direction))

    def _compute_direction(self, t: int) -> None:
        """Update the moments by `_gradient`, and write the step for a learning rate of 1 to `_direction`."""
        beta1, beta2, epsilon = self._settings.adam_beta1, self.decay, self._settings.adam_epsilon
        root = math.sqrt(1 - beta2**t)
        torch.mul(self._mean.lerp_(self._gradient, 1 - beta1), root / (1 - beta1**t), out=self._direction)
        for covariance, gradient, transposed in self._factors:
            covariance.addmm_(gradient, transposed, beta=beta2, alpha=1 - beta2)
        self._rotate_gradient()
        self._rotate_direction()
        self._square.lerp_(self._gradient.square_(), 1 - beta2).clamp_(min=self._direction.square())
        self._direction.div_(self._square.sqrt().add_(epsilon * root))
        self._rotate_back()

    def _update_bases(self) -> None:
        """Decompose the covariances. Where that fails, as for one of zeros, the old basis stays."""
        self._mean[self._mean.square() < _MIN_SQUARE] = 0
        for squares in (self._square, self._covariances):
            squares[squares.abs() < _MIN_SQUARE] = 0
        for side in self._sides:
            if 0 < (trace := float(side.covariance.trace())) < math.inf:
                with suppress(torch.linalg.LinAlgError):  # type: ignore[attr-defined]
                    basis = torch.linalg.eigh(side.covariance / trace).eigenvectors
                    if basis.sum().isfinite():
                        side.of(self._square).copy_((basis.T @ side.basis).square_() @ side.of(self._square))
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
