"""Normalisation of observations, rewards and advantages. The statistics are part of the vector that ranks average."""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from galampi.environments.observation_encoding import Encoding
from galampi.errors import UserError
from galampi.job.settings import Job
from galampi.learning.compiler import Float64Matrix, Matrix, ReadOnlyBytes, ReadOnlyMatrix, Vector, compilable, compiled
from galampi.learning.networks.architectures import is_large
from galampi.learning.outliers import OutlierFilter, median

MAX_UPDATES = 10_000
"""Number of updates after which the running means become exponential moving averages, with rate 1 / MAX_UPDATES."""
CLIP = 10.0
"""Maximum magnitude of a normalised value, as in VecNormalize."""
_RESOLUTION = float(np.finfo(np.float32).eps)
_MAX_OFFSET = 1000
"""Maximum ratio of an offset to the values of its column at which float32 still resolves their variance."""
_MAX_VALUE = 1e18
"""Limit on magnitudes, so that their squares stay finite in float32."""
_IMAGE_RMS = 0.25
"""Root mean square of a centred image. Plain pixels in [0, 1] have about this standard deviation if they are noise."""


class Moments:
    """Running mean and variance of k columns of the observations.

    As in VecNormalize of Stable-Baselines3 and of OpenAI's baselines, observations become

        x' = clip((x - mean) / sqrt(variance + epsilon), -10, 10)

    By default epsilon is 0, so that the unit of x does not matter.

    The state is a first and a second moment about an offset c that is the same on all ranks. With the batch means b_1
    of x - c and b_2 of (x - c)^2 over the rows of a rollout:

        m_i <- m_i + (b_i - m_i) rate,    mean = c + m_1,    variance = m_2 - m_1^2

    A first and a second moment are linear, unlike a variance: averaging the moments of two ranks gives the moments of
    their pooled rows. This is the shifted-data form of Chan, Golub & LeVeque (1983): c lies near the mean, which avoids
    cancellation in the variance. b_i is stored in the gradient vector, so that allreduce averages it.

    Attributes:
        state: [3, k] float32: c, m_1 and m_2.
        mean: [k] float32, computed by `refresh`.
        std: [k] float32; 1 for columns that have not varied.
    """

    def __init__(self, part: np.ndarray, gradient: np.ndarray, epsilon: float = 0.0) -> None:
        """Keep references to slices of the parameter vector and the gradient vector, [3 k] float32 each."""
        self._epsilon = epsilon
        self.state = part.reshape(3, -1)
        self._offset, self._moments = self.state[0], self.state[1:]
        self._has_rows, self._means = gradient.reshape(3, -1)[0], gradient.reshape(3, -1)[1:]
        self._sums = np.zeros(self._moments.shape)
        self._num_rows = 0
        self.refresh()

    def set_offset(self, rows: np.ndarray) -> None:
        """Set the offset to the median of the first rows [N, k]."""
        self._offset[:] = np.clip(median(rows), -_MAX_VALUE, _MAX_VALUE)
        self.refresh()

    def reset_outlier_offsets(self, rows: np.ndarray) -> None:
        """Set an offset to 0 if it exceeds `_MAX_OFFSET` times its column's median magnitude in `rows` [N, k].

        The rows are those of the first rollout. Ranks agree on 0 without communication.
        """
        size = median(np.abs(rows))
        self._offset[(size > 0) & (np.abs(self._offset) > _MAX_OFFSET * size)] = 0

    @property
    def deviation(self) -> np.ndarray:
        """`std` [k], but 0 for columns that have not varied."""
        return np.where(self._has_varied, self.std, 0)

    def accumulate(self, rows: np.ndarray) -> None:
        """Add rows [N, k] to the batch for the next `write_gradient`."""
        if rows.dtype == np.uint8:
            _accumulate_bytes(np.ascontiguousarray(rows), self._offset, self._sums)
        else:
            shifted = (rows.astype(np.float64) - self._offset).clip(-_MAX_VALUE, _MAX_VALUE)
            self._sums += shifted.sum(axis=0), np.square(shifted).sum(axis=0)
        self._num_rows += len(rows)

    def write_gradient(self) -> None:
        """Write the batch means b_i to the gradient vector, and start a new batch. An empty batch writes 0."""
        self._has_rows[:], self._means[:] = self._num_rows > 0, self._sums / max(self._num_rows, 1)
        self._sums[:], self._num_rows = 0, 0

    def step(self, rate: float) -> None:
        """Move the moments towards the batch means b_i, by the fraction `rate` of the way."""
        self._moments += np.float32(rate) * (self._means - self._has_rows * self._moments)

    def refresh(self) -> None:
        """Compute mean and standard deviation from the vector."""
        first, second = self._moments.astype(np.float64)
        self.mean = (self._offset + first).astype(np.float32)
        # Smaller variances are rounding errors, of the difference or of the values themselves.
        floor = 0 if self._epsilon else _RESOLUTION * second + np.square(_RESOLUTION * self.mean, dtype=np.float64)
        variance = np.maximum(second - first**2, floor) + self._epsilon
        self._has_varied = second > 0
        self.std = np.sqrt(np.where(self._has_varied, variance, 1)).astype(np.float32)


class ImageMoments(Moments):
    """Running mean image, and one divisor for all pixels, because most pixels of a game never change.

    With d^2 the mean of the pixels' variances, and `white` the range of a pixel:

        std = max(d / 0.25, white / 10)

    The minimum keeps every pixel within the clip. An image that never changes would become 0, and ReLUs have no
    gradient there. So the subtracted mean is too dark by the amount that d lacks of one gray level, white / 255.
    """

    def __init__(self, part: np.ndarray, gradient: np.ndarray, white: float) -> None:
        """Keep references as `Moments` does; pixels lie in [0, `white`]."""
        self._white = white
        super().__init__(part, gradient)

    def refresh(self) -> None:
        """Compute mean image and divisor from the vector."""
        first, second = self._moments
        deviation = math.sqrt(max(float(np.mean(second - first * first)), 0.0))
        self.mean = self._offset + first - max(self._white / 255 - deviation, 0.0)
        self.std = np.full_like(first, max(deviation / _IMAGE_RMS, self._white / CLIP))


class Statistics(NamedTuple):
    """Mean and standard deviation of each input of the network at one time, [length] float32 each."""

    mean: np.ndarray
    std: np.ndarray

    def normalize(self, rows: np.ndarray, out: np.ndarray) -> None:
        """Write clip((rows - mean) / std, -10, 10) to `out`, [N, length] float32."""
        if rows.dtype == np.uint8:
            _normalize_bytes(np.ascontiguousarray(rows), *self, out)
        else:
            _normalize_floats(np.ascontiguousarray(rows, np.float32), *self, out)


class ReturnMoments:
    """Running moments of the return R <- gamma R + r. Rewards are divided by its standard deviation, and clipped.

    The update is the same as in `Moments`, without an offset. The state is u, m_1 and m_2, where u is a bias correction
    like Adam's. `forget` sets u to 1 and m_i to 0. Then u decays at the rate of the moments, so m_i / (1 - u) are the
    moments of the rows since that call.
    """

    def __init__(self, part: np.ndarray, gradient: np.ndarray) -> None:
        """Keep references to slices of the parameter vector and the gradient vector, [3] float32 each."""
        self._part, self._gradient = part, gradient
        self._sums = np.zeros(3)
        self._filter = OutlierFilter(["a reward"], are_rewards=True)

    def forget(self) -> None:
        """Reset the moments, so that only later rows count."""
        self._part[:] = 1, 0, 0

    def without_outliers(self, rewards: np.ndarray) -> np.ndarray:
        """Return a float64 copy of rewards [T, B] with the outliers replaced, for the running return."""
        forgotten, _, second = self._part.tolist()
        size = math.sqrt(second / (1 - forgotten)) if second > 0 and forgotten < 1 else 0.0
        rows = rewards.astype(np.float64).reshape(-1, 1)
        return self._filter(rows, np.zeros(1), np.array([size])).reshape(rewards.shape)

    def accumulate(self, returns: np.ndarray) -> None:
        """Add running returns to the batch for the next `write_gradient`."""
        values = returns.ravel().clip(-_MAX_VALUE, _MAX_VALUE)
        self._sums += values.size, values.sum(), values.dot(values)

    def write_gradient(self) -> None:
        """Write 1, b_1 and b_2 to the gradient vector, and start a new batch. An empty batch writes 0."""
        self._gradient[:] = self._sums / max(self._sums[0], 1)
        self._sums[:] = 0

    def step(self, rate: float) -> None:
        """Move the moments towards the batch means b_i, by the fraction `rate` of the way."""
        self._part[:] = self._moved(rate, *self._gradient.tolist())

    def _moved(self, rate: float, has_rows: float, mean: float, square: float) -> tuple[float, float, float]:
        forgotten, first, second = self._part.tolist()
        kept = 1 - rate * has_rows
        return kept * forgotten, kept * first + rate * mean, kept * second + rate * square

    def scaled(self, rewards: np.ndarray, rate: float) -> np.ndarray:
        """Return rewards divided by the standard deviation of the running return, and clipped.

        The deviation already includes the current batch, at `rate`, so that even the first rewards of a run are scaled.
        """
        forgotten, first, second = self._moved(rate, *(self._sums / max(self._sums[0], 1)).tolist())
        if second <= 0 or forgotten >= 1:
            return _clipped(rewards)
        first, second = first / (1 - forgotten), second / (1 - forgotten)
        return _clipped(rewards / np.sqrt(max(second - first**2, 1e-8 * second)))


@compilable
def _normalize(rows: np.ndarray, mean: np.ndarray, std: np.ndarray, out: np.ndarray) -> None:
    limit = np.float32(CLIP)
    for i in range(len(rows)):
        for j in range(len(mean)):
            out[i, j] = min(max((np.float32(rows[i, j]) - mean[j]) / std[j], -limit), limit)


@compiled
def _normalize_floats(rows: ReadOnlyMatrix, mean: Vector, std: Vector, out: Matrix) -> None:
    _normalize(rows, mean, std, out)


@compiled
def _normalize_bytes(rows: ReadOnlyBytes, mean: Vector, std: Vector, out: Matrix) -> None:
    _normalize(rows, mean, std, out)


@compiled
def _accumulate_bytes(rows: ReadOnlyBytes, offset: Vector, sums: Float64Matrix) -> None:
    for i in range(len(rows)):
        for j in range(len(offset)):
            shifted = np.float32(rows[i, j]) - offset[j]
            sums[0, j] += shifted
            sums[1, j] += shifted * shifted


def _rows(observations: np.ndarray) -> np.ndarray:
    return observations.reshape(len(observations), -1)


def _clipped(values: np.ndarray) -> np.ndarray:
    clipped: np.ndarray = np.minimum(np.maximum(values, -CLIP), CLIP).astype(np.float32, copy=False)
    return clipped


class Normalized(NamedTuple):
    """Choice of the values that are normalised.

    Attributes:
        length: Number of values in an encoded observation.
        columns: [length] bool, values that have a deviation each; None if there are none.
        images: Columns of each centred image.
        white: Value of a white pixel in an encoded observation.
        returns: Whether rewards are divided by the deviation of the returns.
        epsilon: Constant added to the variances of `columns`.
    """

    length: int = 0
    columns: np.ndarray | None = None
    images: Sequence[slice] = ()
    white: float = 1.0
    returns: bool = False
    epsilon: float = 0.0

    @property
    def widths(self) -> list[int]:
        """Number of `columns`, then the number of values in each image."""
        num_columns = 0 if self.columns is None else int(self.columns.sum())
        return [num_columns, *(image.stop - image.start for image in self.images)]

    @property
    def size(self) -> int:
        """Length of the state in `z`."""
        num_moments = 3 * (sum(self.widths) + self.returns)
        return num_moments + (num_moments > 0)


def choose_normalized(job: Job, encoding: Encoding) -> Normalized:
    """Return the values that a job normalises; raise UserError if a setting that is true finds none."""
    settings, subject = job.learner, f"observations of {job.environment.id}"
    columns, images = [], []
    for part in encoding.parts:
        is_image = part.kind == "image"
        is_small_image = is_image and part.scale == 1 / 255 and not is_large(part.shape)
        columns += [part.is_numeric or (is_small_image and settings.normalize_small_images)] * math.prod(part.shape)
        if is_image and is_large(part.shape) and job.centers_images:
            images.append(part.columns)
    if settings.normalize_observations is True and not any(columns):
        kind = "images" if encoding.is_image else "only discrete values, bits and images"
        raise UserError(f"learner.normalize_observations does nothing: {subject} are {kind}, which it leaves out")
    if settings.center_images is True and not images:
        raise UserError(f"learner.center_images does nothing: {subject} have no image of 36 x 36 pixels or more")
    mask = np.array(columns) if settings.normalize_observations and any(columns) else None
    return Normalized(len(columns), mask, images, 1 / encoding.scale, job.normalizes_returns, settings.variance_epsilon)


class Normalization:
    """Normalisation of observations and rewards. Its state is the end of `z`: an update count, then the moments.

    Update t moves the moments at the rate 1 / t, so that they are the means of all rows; t stops at `MAX_UPDATES`.
    The count is averaged between ranks like the moments.

    Attributes:
        normalized: Choice of the values that are normalised.
        observations: Moments of `normalized.columns`; None without such columns.
        returns: Moments of the running return; None if rewards are not normalised.
        statistics: Result of the last `refresh`, in the layout of the network's input; None if no observed value is
            normalised.
    """

    def __init__(
        self,
        normalized: Normalized,
        part: np.ndarray,
        gradient: np.ndarray,
        arrange: Callable[[np.ndarray], np.ndarray] = np.asarray,
    ) -> None:
        """Keep references to slices of the parameter vector and the gradient vector, [normalized.size] each.

        `arrange` brings rows [N, length] into the layout of the network's input.
        """
        self.normalized, self._arrange = normalized, arrange
        self._part, self._count, self._gradient = part, part[:1], gradient
        starts = np.cumsum([1, *(3 * width for width in normalized.widths)])
        _, numbers, *images, returns = zip(np.split(part, starts), np.split(gradient, starts), strict=True)
        self._observed: list[tuple[np.ndarray | slice, Moments]] = []
        self.observations = None
        if normalized.columns is not None:
            self.observations = Moments(*numbers, normalized.epsilon)
            self._observed.append((normalized.columns, self.observations))
            self._filter = OutlierFilter([f"observation[{k}]" for k in np.flatnonzero(normalized.columns)])
        for columns, image in zip(normalized.images, images, strict=True):
            self._observed.append((columns, ImageMoments(*image, normalized.white)))
        self.returns = ReturnMoments(*returns) if normalized.returns else None
        self._all = [each for each in (*(moments for _, moments in self._observed), self.returns) if each is not None]
        self.statistics: Statistics | None = None
        self.refresh()

    @property
    def is_initialized(self) -> bool:
        """Whether the state has been set by `initialize` or loaded from a checkpoint."""
        return bool(self._count.any())

    def initialize(self, observations: np.ndarray) -> None:
        """Set the offsets from the first observations [N, ...]."""
        self._count[:] = 1
        for columns, moments in self._observed:
            moments.set_offset(_rows(observations)[:, columns])
        self.refresh()

    def accumulate(self, observations: np.ndarray) -> None:
        """Add observations [N, ...] to the batch for the next `write_gradient`."""
        for columns, moments in self._observed:
            rows = _rows(observations)[:, columns]
            if moments is self.observations:
                if self._count[0] == 1:
                    moments.reset_outlier_offsets(rows)
                # Bytes and images are bounded, so they need no outlier filter.
                rows = rows if rows.dtype == np.uint8 else self._filter(rows, moments.mean, moments.deviation)
            moments.accumulate(rows)

    def forget_returns(self) -> None:
        """Reset the reward statistics, as for a new task. Keep the observation statistics: the policy needs them."""
        if self.returns is not None:
            self.returns.forget()

    def scaled_rewards(self, rewards: np.ndarray) -> np.ndarray:
        """Return rewards divided by the standard deviation of the running return."""
        return rewards if self.returns is None else self.returns.scaled(rewards, 1 / float(self._count[0]))

    def observation_statistics(self) -> np.ndarray | None:
        """Return mean and standard deviation [2, length] of encoded observations; 0 and 1 where not normalised."""
        if not self._observed:
            return None
        mean, std = both = np.zeros((2, self.normalized.length), np.float32)
        std[:] = 1
        for columns, moments in self._observed:
            mean[columns], std[columns] = moments.mean, moments.std
        return both

    def state_for_columns(self, kept: np.ndarray) -> np.ndarray:
        """Return the state for observations reduced to the columns `kept`."""
        is_kept = np.isin(np.arange(self.normalized.length), kept)
        parts = [moments.state[:, is_kept[columns]].ravel() for columns, moments in self._observed]
        moments = np.concatenate([*parts, self._part[len(self._part) - 3 * self.normalized.returns :]])
        return np.concatenate([self._count[: moments.size], moments])

    def write_gradient(self) -> None:
        """Write the batch means of the observations and returns since the last call to the gradient vector."""
        for moments in self._all:
            moments.write_gradient()

    def step(self, scale: float) -> None:
        """Move the moments towards the batch means in the gradient vector, which allreduce may average; clear them.

        `scale` is a factor on the steps of this update; see `galampi.gossip.averaging.StepScale`.
        """
        # The gradient is 0 if no rank has accumulated a row.
        if self._gradient.any():
            for moments in self._all:
                moments.step(min(1.0, scale / float(self._count[0])))
            self._count[:] = np.minimum(self._count + 1, MAX_UPDATES)
            self._gradient[:] = 0

    def refresh(self) -> None:
        """Recompute mean and standard deviation of the observations from `z`."""
        for _, moments in self._observed:
            moments.refresh()
        if (both := self.observation_statistics()) is not None:
            self.statistics = Statistics(*self._arrange(both))


@compiled
def _normalized_advantages(
    advantages: Vector, weights: Vector, moments: Vector, means: Vector, min_std: float
) -> Vector:
    mean, square = np.float64(moments[0]), np.float64(moments[1])
    std = max(math.sqrt(max(square - mean * mean, 0.0)), min_std)
    out, new_mean, new_square = np.empty_like(advantages), 0.0, 0.0
    for i in range(len(advantages)):
        advantage = np.float64(advantages[i])
        out[i] = (advantage - mean) / std
        new_mean += weights[i] * advantage
        new_square += weights[i] * advantage * advantage
    means[0], means[1] = min(max(new_mean, -_MAX_VALUE), _MAX_VALUE), min(new_square, _MAX_VALUE**2)
    return out


class AdvantageMoments:
    """Running mean and mean square of the advantages, over the last ten or so minibatches of all ranks.

    A rank with one simulator has a handful of rows in a minibatch, too few for a mean and a deviation of their own.

    Attributes:
        moments: [2] float32, a part of the vector that ranks average.
    """

    SIZE = 2
    _RATE = 0.1

    def __init__(self, moments: np.ndarray, gradient: np.ndarray) -> None:
        """Keep references to slices of the parameter vector and the gradient vector, [SIZE] float32 each."""
        self.moments, self._means = moments, gradient
        self.moments[:] = 0, 1

    def normalized(self, advantages: np.ndarray, weights: np.ndarray, min_std: float) -> np.ndarray:
        """Return normalised advantages [N], and store their batch means for `step`; `weights` [N] sum to 1."""
        return _normalized_advantages(advantages, weights, self.moments, self._means, min_std)

    def step(self) -> None:
        """Move the moments towards the means of the last minibatch, which allreduce may have averaged."""
        (mean, square), (new_mean, new_square) = self.moments.tolist(), self._means.tolist()
        if new_square:
            self.moments[:] = mean + self._RATE * (new_mean - mean), square + self._RATE * (new_square - square)
