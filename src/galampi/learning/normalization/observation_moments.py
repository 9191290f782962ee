"""Running moments of observed numbers and of images, and the normalisation by them."""

import logging
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from galampi.learning import vectors
from galampi.learning.arrays import (
    Number,
    Values,
    assign,
    copy_if,
    maximum,
    minimum,
    pack,
    sqrt,
    to_host,
    unpack,
    where,
)
from galampi.learning.normalization.outliers import median

log = logging.getLogger(__name__)

CLIP = 10.0
"""Maximum magnitude of a normalised value, as in VecNormalize."""
_RESOLUTION = float(np.finfo(np.float32).eps)
_MAX_OFFSET = 1000
"""Maximum ratio of an offset to the values of its column at which float32 still resolves their variance."""
MAX_VALUE = 1e18
"""Limit on magnitudes, so that their squares stay finite in float32."""
_MOVED_DEVIATIONS, _SHRUNK_DEVIATIONS = 3.0, 0.01
"""Distance from the mean, and magnitude, in standard deviations, beyond which a column has another zero or unit."""
_RECENT_ROWS = 512
"""Number of a rank's last images that show the present background: a default rollout of PPO."""
_NUM_WINDOWS = 4
"""Multiple of `_RECENT_ROWS` after which the recent moments hold less than 2 % of an old background."""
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

    The state may be on a device. The batch, the mean and the deviation are on the host, where outliers are filtered.

    Attributes:
        state: [3, k] float32: c, m_1 and m_2.
        mean: [k] float32, computed by `refresh`.
        std: [k] float32; 1 for columns that have not varied.
    """

    def __init__(self, part: Values, gradient: Values, epsilon: float = 0.0) -> None:
        """Keep references to slices of the parameter vector and the gradient vector, [3 k] float32 each."""
        self._epsilon = epsilon
        self.state = part.reshape(3, -1)
        self._offset, self._moments = self.state[0], self.state[1:]
        self._has_rows, self._means = gradient.reshape(3, -1)[0], gradient.reshape(3, -1)[1:]
        self._sums: Values = np.zeros(self._moments.shape)
        self._num_rows = 0
        self.refresh()

    def set_offset(self, rows: np.ndarray) -> None:
        """Set the offset to the median of the first rows [N, k]."""
        assign(self._offset, np.clip(median(rows), -MAX_VALUE, MAX_VALUE))
        self.refresh()

    def reset_outlier_offsets(self, rows: np.ndarray) -> None:
        """Set an offset to 0 if it exceeds `_MAX_OFFSET` times its column's median magnitude in `rows` [N, k].

        The rows are those of the first rollout. Ranks agree on 0 without communication.
        """
        size, offset = median(np.abs(rows)), to_host(self._offset)
        assign(self._offset, np.where((size > 0) & (np.abs(offset) > _MAX_OFFSET * size), 0, offset))

    @property
    def deviation(self) -> np.ndarray:
        """`std` [k], but 0 for columns that have not varied."""
        return np.where(self._has_varied, self.std, 0)

    def accumulate(self, rows: Values) -> None:
        """Add rows [N, k] to the batch for the next `write_gradient`."""
        if isinstance(rows, Tensor):
            vectors.sum_bytes(rows, self._offset, self._sums)
        elif rows.dtype == np.uint8:
            vectors.sum_bytes(np.ascontiguousarray(rows), to_host(self._offset), self._sums)
        else:
            shifted = (rows.astype(np.float64) - to_host(self._offset)).clip(-MAX_VALUE, MAX_VALUE)
            self._sums += shifted.sum(axis=0), np.square(shifted).sum(axis=0)
        self._num_rows += len(rows)

    def write_gradient(self) -> None:
        """Write the batch means b_i to the gradient vector, and start a new batch. An empty batch writes 0."""
        self._has_rows[:] = self._num_rows > 0
        assign(self._means, self._sums / max(self._num_rows, 1))
        self._sums[:], self._num_rows = 0, 0

    def replace_moved(self) -> np.ndarray:
        """Take the batch means b_i as the moments of columns that have another zero or unit; return these columns."""
        state, has_rows = to_host(self.state), to_host(self._has_rows)
        first, second = batch = to_host(self._means).astype(np.float64) / np.maximum(has_rows, _RESOLUTION)
        mean, variance = state[0] + first, np.maximum(second - first**2, 0)
        distance, size = (np.sqrt(each**2 + variance) / self.std for each in (mean - self.mean, mean))
        has_moved = (distance > _MOVED_DEVIATIONS) | ((variance > 0) & (size < _SHRUNK_DEVIATIONS))
        columns = np.flatnonzero(has_moved & (has_rows > 0))
        state[1:, columns] = batch[:, columns]
        assign(self.state, state)
        return columns

    def step(self, rate: Number) -> None:
        """Move the moments towards the batch means b_i, by the fraction `rate` of the way."""
        self._moments += rate * (self._means - self._has_rows * self._moments)

    def refresh(self) -> None:
        """Compute mean and standard deviation from the vector."""
        offset, first, second = to_host(self.state).astype(np.float64)
        self.mean: Values = (offset + first).astype(np.float32)
        # Smaller variances are rounding errors, of the difference or of the values themselves.
        floor = 0 if self._epsilon else _RESOLUTION * second + np.square(_RESOLUTION * self.mean, dtype=np.float64)
        variance = np.maximum(second - first**2, floor) + self._epsilon
        self._has_varied = second > 0
        self.std: Values = np.sqrt(np.where(self._has_varied, variance, 1)).astype(np.float32)


class ImageMoments(Moments):
    """Running mean image, and one divisor for all pixels, because most pixels of a game never change.

    With d^2 the mean of the pixels' variances, and `white` the range of a pixel:

        std = max(d / 0.25, white / 10)

    The minimum keeps every pixel within the clip. An image that never changes would become 0, and ReLUs have no
    gradient there. So the subtracted mean is too dark by the amount that d lacks of one gray level, white / 255.

    Until a rollout has been measured, the network gets next to nothing. The first observations may be far from the mean
    image, as in a stack of frames that is padded with zeros, and steps on that difference would kill most ReLUs.

    After a change of the background, the old one would stay in the mean for long, and hide all else. So the moments are
    replaced by those of the recent images once the two mean images differ by twice the recent d. Ranks average the
    recent moments too: a background that only one rank sees is no change.

    The batch, the mean and the divisor are on the device of the state.
    """

    def __init__(
        self,
        part: Values,
        gradient: Values,
        recent: Values,
        count: Values,
        zeros: Callable[..., Values],
        *,
        white: float,
        is_amplified: bool,
        rollout_rows: int,
    ) -> None:
        """Keep references as `Moments` does, and to the `recent` moments [2 k]; `count` [1] is 1 in the first rollout.

        Pixels lie in [0, `white`]. With `is_amplified`, white is at most 255 d, as a depth camera's wide bounds need.
        `zeros` allocates beside the state.
        """
        self._white, self._is_amplified, self._count = white, is_amplified, count
        self._recent, self._recent_rate = recent.reshape(2, -1), min(1.0, rollout_rows / _RECENT_ROWS)
        # Whether the rollout is off centre, windows of recent images that were, and those that are yet to replace all.
        self._pause, self._gray = zeros(3, dtype=torch.float64), zeros(1, dtype=torch.float64)
        self.changed = [self._recent, self._pause]
        super().__init__(part, gradient)
        self._sums = zeros(*self._moments.shape, dtype=torch.float64)

    @property
    def is_off_center(self) -> Number:
        """Whether the last rollout seems to show a new background. Steps on it would undo what the policy has learnt.

        Unless a change follows, this holds for at most `_NUM_WINDOWS` of recent images in all.
        """
        return unpack(self._pause)[0] > 0

    def step(self, rate: Number) -> None:
        """Move both kinds of moments towards the batch means."""
        (was_off_center, paused, replacing), (count,) = unpack(self._pause), unpack(self._count)
        copy_if(~self._recent.any(), self._recent, self._moments)  # Checkpoints do not hold them.
        # A pause begins with a rollout that is also unlike all earlier images.
        of_earlier = (1 - was_off_center) * vectors.mean_variance(*self._moments)
        is_off_center = self._is_far(self._means, of_earlier) & (count > 1) & (paused < _NUM_WINDOWS)
        # Before this rank's own batch is added, so that gossip has had an update to average the recent moments.
        if (has_changed := self._is_far(self._recent)) is True:  # A device is not asked.
            log.info("the background of the images has changed, so the mean image starts anew")
        paused = where(has_changed, 0.0, where(is_off_center, paused + self._recent_rate, paused))
        replacing = where(has_changed, _NUM_WINDOWS, replacing)
        copy_if(replacing > 0, self._moments, self._recent)
        pack(self._pause, is_off_center, paused, maximum(replacing - self._recent_rate, 0.0))
        self._recent += maximum(rate, self._recent_rate) * (self._means - self._has_rows * self._recent)
        super().step(rate)

    def _is_far(self, moments: Values, min_variance: Number = 0.0) -> Number:
        """Return whether some moments have a mean image that is over twice their d from the running one."""
        variance = maximum(unpack(self._gray)[0] ** 2, vectors.mean_variance(*moments), min_variance)
        return vectors.norm(moments[0] - self._moments[0]) ** 2 > 4 * variance * len(self._offset)

    def refresh(self) -> None:
        """Compute mean image and divisor from the vector."""
        first, second = self._moments
        deviation, white = sqrt(vectors.mean_variance(first, second)), self._white
        if self._is_amplified:
            white = where(deviation > 0, minimum(255 * deviation, white), white)
        pack(self._gray, gray := white / 255)
        self.mean = self._offset + first - maximum(gray - deviation, 0.0)
        self.std = maximum(deviation / _IMAGE_RMS, white * where(unpack(self._count)[0] == 1, 255, 1 / CLIP))


class Statistics(NamedTuple):
    """Mean and standard deviation of each input of the network at one time, [length] float32 each."""

    mean: Values
    std: Values

    def normalize(self, rows: Values, out: Values) -> None:
        """Write clip((rows - mean) / std, -10, 10) to `out`, [N, length] float32."""
        if isinstance(rows, Tensor):
            torch.clamp((rows - self.mean) / self.std, -CLIP, CLIP, out=out)
        elif rows.dtype == np.uint8:
            vectors.standardize_bytes(np.ascontiguousarray(rows), *self, CLIP, out)
        else:
            vectors.standardize_floats(np.ascontiguousarray(rows, np.float32), *self, CLIP, out)
