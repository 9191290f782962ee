"""Running moments of observed numbers and of images, and the normalisation by them."""

import logging
import math
from typing import NamedTuple

import numpy as np

from galampi.learning import vectors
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
        self._offset[:] = np.clip(median(rows), -MAX_VALUE, MAX_VALUE)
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
            vectors.sum_bytes(np.ascontiguousarray(rows), self._offset, self._sums)
        else:
            shifted = (rows.astype(np.float64) - self._offset).clip(-MAX_VALUE, MAX_VALUE)
            self._sums += shifted.sum(axis=0), np.square(shifted).sum(axis=0)
        self._num_rows += len(rows)

    def write_gradient(self) -> None:
        """Write the batch means b_i to the gradient vector, and start a new batch. An empty batch writes 0."""
        self._has_rows[:], self._means[:] = self._num_rows > 0, self._sums / max(self._num_rows, 1)
        self._sums[:], self._num_rows = 0, 0

    def replace_moved(self) -> np.ndarray:
        """Take the batch means b_i as the moments of columns that have another zero or unit; return these columns."""
        first, second = batch = self._means.astype(np.float64) / np.maximum(self._has_rows, _RESOLUTION)
        mean, variance = self._offset + first, np.maximum(second - first**2, 0)
        distance, size = (np.sqrt(each**2 + variance) / self.std for each in (mean - self.mean, mean))
        has_moved = (distance > _MOVED_DEVIATIONS) | ((variance > 0) & (size < _SHRUNK_DEVIATIONS))
        columns = np.flatnonzero(has_moved & (self._has_rows > 0))
        self._moments[:, columns] = batch[:, columns]
        return columns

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

    Until a rollout has been measured, the network gets next to nothing. The first observations may be far from the mean
    image, as in a stack of frames that is padded with zeros, and steps on that difference would kill most ReLUs.

    After a change of the background, the old one would stay in the mean for long, and hide all else. So the moments are
    replaced by those of the recent images once the two mean images differ by twice the recent d. Ranks average the
    recent moments too: a background that only one rank sees is no change.

    Attributes:
        is_off_center: Whether the last rollout seems to show a new background. Steps on it would undo what the policy
            has learnt. Unless a change follows, this holds for at most `_NUM_WINDOWS` of recent images in all.
    """

    is_off_center = False

    def __init__(
        self,
        part: np.ndarray,
        gradient: np.ndarray,
        recent: np.ndarray,
        count: np.ndarray,
        *,
        white: float,
        is_amplified: bool,
        rollout_rows: int,
    ) -> None:
        """Keep references as `Moments` does, and to the `recent` moments [2 k]; `count` [1] is 1 in the first rollout.

        Pixels lie in [0, `white`]. With `is_amplified`, white is at most 255 d, as a depth camera's wide bounds need.
        """
        self._white, self._is_amplified, self._count = white, is_amplified, count
        self._recent, self._recent_rate = recent.reshape(2, -1), min(1.0, rollout_rows / _RECENT_ROWS)
        self._windows_paused, self._windows_since_change = 0.0, math.inf
        super().__init__(part, gradient)

    def step(self, rate: float) -> None:
        """Move both kinds of moments towards the batch means."""
        if not self._recent.any():  # Checkpoints do not hold them.
            self._recent[:] = self._moments
        # A pause begins with a rollout that is also unlike all earlier images.
        is_far = self._is_far(self._means, *([] if self.is_off_center else [self._moments]))
        self.is_off_center = is_far and bool(self._count[0] > 1) and self._windows_paused < _NUM_WINDOWS
        self._windows_paused += self.is_off_center * self._recent_rate
        # Before this rank's own batch is added, so that gossip has had an update to average the recent moments.
        if self._is_far(self._recent):
            log.info("the background of the images has changed, so the mean image starts anew")
            self._windows_paused = self._windows_since_change = 0.0
        if self._windows_since_change < _NUM_WINDOWS:
            self._moments[:] = self._recent
            self._windows_since_change += self._recent_rate
        self._recent += np.float32(max(rate, self._recent_rate)) * (self._means - self._has_rows * self._recent)
        super().step(rate)

    def _is_far(self, *moments: np.ndarray) -> bool:
        """Return whether the first of some moments has a mean image over twice the d of each from the running one."""
        variance = max(self._gray**2, *(vectors.mean_variance(*each) for each in moments))
        return vectors.norm(moments[0][0] - self._moments[0]) ** 2 > 4 * variance * len(self._offset)

    def refresh(self) -> None:
        """Compute mean image and divisor from the vector."""
        first, second = self._moments
        deviation = math.sqrt(max(vectors.mean_variance(first, second), 0.0))
        white = min(self._white, 255 * deviation) if self._is_amplified and deviation else self._white
        self._gray = white / 255
        self.mean = self._offset + first - max(self._gray - deviation, 0.0)
        minimum = white * (255 if self._count[0] == 1 else 1 / CLIP)
        self.std = np.full_like(first, max(deviation / _IMAGE_RMS, minimum))


class Statistics(NamedTuple):
    """Mean and standard deviation of each input of the network at one time, [length] float32 each."""

    mean: np.ndarray
    std: np.ndarray

    def normalize(self, rows: np.ndarray, out: np.ndarray) -> None:
        """Write clip((rows - mean) / std, -10, 10) to `out`, [N, length] float32."""
        if rows.dtype == np.uint8:
            vectors.standardize_bytes(np.ascontiguousarray(rows), *self, CLIP, out)
        else:
            vectors.standardize_floats(np.ascontiguousarray(rows, np.float32), *self, CLIP, out)
