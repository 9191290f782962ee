"""All running statistics of a policy, which are the end of its vector `z`."""

import logging
from collections.abc import Callable

import numpy as np

from galampi.learning.normalization.choice import Normalized
from galampi.learning.normalization.observation_moments import ImageMoments, Moments, Statistics
from galampi.learning.normalization.outliers import OutlierFilter
from galampi.learning.normalization.return_moments import CenteredReturnMoments, ReturnMoments

log = logging.getLogger(__name__)

MAX_UPDATES = 10_000
"""Number of updates after which the running means become exponential moving averages, with rate 1 / MAX_UPDATES."""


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
        num_prior_updates: Updates of an earlier run for which the moments of observations count; with infinity they
            stay as they are, except for those that `transfer` replaces.
    """

    num_prior_updates = 0.0

    def __init__(
        self,
        normalized: Normalized,
        part: np.ndarray,
        gradient: np.ndarray,
        arrange: Callable[[np.ndarray], np.ndarray] = np.asarray,
        recent: np.ndarray | None = None,
    ) -> None:
        """Keep references to slices of the parameter vector and the gradient vector, [normalized.size] each.

        `arrange` brings rows [N, length] into the layout of the network's input. `recent` is the part of the vector
        with two values for each pixel of a centred image.
        """
        self.normalized, self._arrange = normalized, arrange
        self._part, self._count, self._gradient = part, part[:1], gradient
        starts = np.cumsum([1, *(3 * width for width in normalized.widths)])
        _, numbers, *images, returns = zip(np.split(part, starts), np.split(gradient, starts), strict=True)
        self._observed: list[tuple[np.ndarray | slice, Moments]] = []
        self.observations, self._is_transferred = None, False
        if normalized.columns is not None:
            self.observations = Moments(*numbers, normalized.epsilon)
            self._observed.append((normalized.columns, self.observations))
            self._names = [f"observation[{k}]" for k in np.flatnonzero(normalized.columns)]
            self._filter = OutlierFilter(self._names)
        for columns, image in zip(normalized.images, images, strict=True):
            assert recent is not None
            own, recent = np.split(recent, [2 * (columns.stop - columns.start)])
            moments = ImageMoments(
                *image,
                own,
                self._count,
                white=normalized.white,
                is_amplified=columns in normalized.amplified,
                rollout_rows=normalized.rollout_rows,
            )
            self._observed.append((columns, moments))
        kind = CenteredReturnMoments if normalized.centers_rewards else ReturnMoments
        self.returns = kind(*returns, normalized.gamma) if normalized.returns else None
        self._of_rewards = self.returns.means if self.returns else []
        self._all = [moments for _, moments in self._observed] + self._of_rewards
        self.statistics: Statistics | None = None
        self.refresh()

    @property
    def is_initialized(self) -> bool:
        """Whether the state has been set by `initialize` or loaded from a checkpoint."""
        return bool(self._count.any())

    @property
    def is_off_center(self) -> bool:
        """Whether the images of the last rollout had a new background; see `ImageMoments`."""
        return any(isinstance(moments, ImageMoments) and moments.is_off_center for _, moments in self._observed)

    def initialize(self, observations: np.ndarray) -> None:
        """Set the offsets from the first observations [N, ...]."""
        self._count[:] = 1
        if self.normalized.centers_rewards:
            # The first step of gossip may not go all the way, and a remainder of 0 would count as a reward.
            self.forget_returns()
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
                if rows.dtype != np.uint8:
                    rows = self._filter(rows, moments.mean, moments.deviation * (not self._is_transferred))
            moments.accumulate(rows)

    def transfer(self, *, is_same_task: bool = False) -> None:
        """Prepare the statistics of another run's policy for a new run, which measures the rewards anew.

        The policy needs its observation statistics. In another task, those of numbers that the first rollout shows
        with another zero or unit are replaced.
        """
        self.forget_returns()
        self._count[:] = np.minimum(self._count, 2)
        self._is_transferred = not is_same_task

    def forget_returns(self) -> None:
        """Reset the reward statistics."""
        for means in self._of_rewards:
            means.forget()

    def normalize_rewards(
        self, rewards: np.ndarray, terminated: np.ndarray, truncated: np.ndarray, valid: np.ndarray
    ) -> np.ndarray:
        """Add a rollout's rewards to the batch, and return them normalised; all arrays are [T, B]."""
        if self.returns is None:
            return rewards
        return self.returns.normalize(rewards, terminated, truncated, valid, self._rate(1.0))

    def observation_statistics(self) -> Statistics | None:
        """Return mean and standard deviation [length] of encoded observations; 0 and 1 where not normalised."""
        if not self._observed:
            return None
        mean, std = np.zeros((2, self.normalized.length), np.float32)
        std[:] = 1
        for columns, moments in self._observed:
            mean[columns], std[columns] = moments.mean, moments.std
        return Statistics(mean, std)

    def state_for_columns(self, kept: np.ndarray) -> np.ndarray:
        """Return the state for observations reduced to the columns `kept`."""
        is_kept = np.isin(np.arange(self.normalized.length), kept)
        parts = [moments.state[:, is_kept[columns]].ravel() for columns, moments in self._observed]
        moments = np.concatenate([*parts, self._part[len(self._part) - 3 * len(self._of_rewards) :]])
        return np.concatenate([self._count[: moments.size], moments])

    def write_gradient(self) -> None:
        """Write the batch means of the observations and returns since the last call to the gradient vector."""
        for moments in self._all:
            moments.write_gradient()

    def step(self, scale: float, max_count: int = MAX_UPDATES) -> None:
        """Move the moments towards the batch means in the gradient vector, which allreduce may average; clear them.

        `scale` is a factor on the steps of this update; see `galampi.gossip.averaging.StepScale`.
        """
        # The gradient is 0 if no rank has accumulated a row.
        if self._gradient.any():
            if self._is_transferred and self.observations and len(moved := self.observations.replace_moved()):
                names = ", ".join(self._names[k] for k in moved[:5]) + ", ..." * (len(moved) > 5)
                log.warning("%s: far from the values that the policy was trained on; normalised anew", names)
            self._is_transferred = False
            for _, observed in self._observed:
                observed.step(self._rate(scale, self.num_prior_updates))
            for means in self._of_rewards:
                means.step(self._rate(scale))
            self._count[:] = np.minimum(self._count + scale, max_count)
            self._gradient[:] = 0

    def _rate(self, scale: float, num_prior_updates: float = 0.0) -> float:
        return min(1.0, scale / max(float(self._count[0]) + num_prior_updates, 1))

    def refresh(self) -> None:
        """Recompute mean and standard deviation of the observations from `z`."""
        for _, moments in self._observed:
            moments.refresh()
        if (both := self.observation_statistics()) is not None:
            self.statistics = Statistics(*self._arrange(np.array(both)))


def _rows(observations: np.ndarray) -> np.ndarray:
    return observations.reshape(len(observations), -1)
