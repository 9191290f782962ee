"""All running statistics of a policy, which are the end of its vector `z`."""

import logging
import math
from collections.abc import Callable

import numpy as np

from galampi.environments.spaces.observation_encoding import Encoding
from galampi.errors import UserError
from galampi.job import Job
from galampi.learning.arrays import (
    Number,
    Values,
    beside,
    concatenate,
    copy_of,
    maximum,
    minimum,
    pack,
    run_if,
    split,
    to_host,
    unpack,
)
from galampi.learning.flat_vector import FlatVector, Part
from galampi.learning.networks.architectures import is_large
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
        columns: [length] bool, values of an encoded observation that have a deviation each; None if there are none.
        images: Columns of each centred image.
        sizes: Sizes of the parts of the flat vector that `attach` needs.
        observations: Moments of `columns`; None without such columns.
        returns: Moments of the running return; None if rewards are not normalised.
        statistics: Result of the last `refresh`, in the layout of the network's input; None if no observed value is
            normalised.
        num_prior_updates: Updates of an earlier run for which the moments of observations count; with infinity they
            stay as they are, except for those that `transfer` replaces.
    """

    num_prior_updates = 0.0

    def __init__(self, job: Job, encoding: Encoding) -> None:
        """Choose the values to normalise; raise UserError if a setting that is true finds none."""
        self._job, self._encoding, self._length = job, encoding, math.prod(encoding.shape)
        self.columns, self.images = _choose_columns(job, encoding), _choose_images(job, encoding)
        pixels = [image.stop - image.start for image in self.images]
        self._widths = [0 if self.columns is None else int(self.columns.sum()), *pixels]
        num_moments = 3 * (sum(self._widths) + job.normalizes_returns + job.centers_rewards)
        self.sizes: dict[Part, int] = {"statistics": num_moments + (num_moments > 0), "recent": 2 * sum(pixels)}

    def attach(self, vector: FlatVector, arrange: Callable[[Values], Values]) -> None:
        """Keep the state in a vector. `arrange` brings rows [N, length] into the layout of the network's input."""
        job, encoding, self._arrange = self._job, self._encoding, arrange
        self._part, self._gradient = vector.values("statistics"), vector.gradient("statistics")
        self._count, recent = self._part[:1], vector.values("recent")
        starts = np.cumsum([1, *(3 * width for width in self._widths)]).tolist()
        _, numbers, *images, returns = zip(split(self._part, starts), split(self._gradient, starts), strict=True)
        self._observed: list[tuple[np.ndarray | slice, Moments]] = []
        self.observations, self._is_transferred = None, False
        if self.columns is not None:
            self.observations = Moments(*numbers, job.learner.variance_epsilon)
            self._observed.append((self.columns, self.observations))
            self._names = [f"observation[{k}]" for k in np.flatnonzero(self.columns)]
            self._filter = OutlierFilter(self._names)
        finer_than_bytes = [part.columns for part in encoding.parts if part.dtype != np.uint8]
        for columns, image in zip(self.images, images, strict=True):
            own, recent = split(recent, [2 * (columns.stop - columns.start)])
            moments = ImageMoments(
                *image,
                own,
                self._count,
                vector.zeros,
                white=1 / encoding.scale,
                is_amplified=job.learner.preprocessing.amplify_faint_images and columns in finer_than_bytes,
                rollout_rows=job.rollouts.length * job.environment.num_envs,
            )
            self._observed.append((columns, moments))
        kind = CenteredReturnMoments if job.centers_rewards else ReturnMoments
        self.returns = kind(*returns, job.learner.gamma) if job.normalizes_returns else None
        self._of_rewards = self.returns.means if self.returns else []
        self._all = [moments for _, moments in self._observed] + self._of_rewards
        self._images = [moments for moments in self._all if isinstance(moments, ImageMoments)]
        self._changed = [self._part, self._gradient, *(each for image in self._images for each in image.changed)]
        self._unit = beside(self._part, np.array([[0], [1]], np.float32).repeat(self._length, 1))
        self.statistics: Statistics | None = None
        self.refresh()

    @property
    def is_initialized(self) -> bool:
        """Whether the state has been set by `initialize` or loaded from a checkpoint."""
        return bool(self._count.any())

    @property
    def is_off_center(self) -> Number:
        """Whether the images of the last rollout had a new background; see `ImageMoments`."""
        return sum(image.is_off_center for image in self._images) > 0

    def initialize(self, observations: np.ndarray) -> None:
        """Set the offsets from the first observations [N, ...]."""
        self._count[:] = 1
        if self._job.centers_rewards:
            # The first step of gossip may not go all the way, and a remainder of 0 would count as a reward.
            self.forget_returns()
        for columns, moments in self._observed:
            moments.set_offset(_rows(observations)[:, columns])
        self.refresh()

    def accumulate(self, observations: Values) -> None:
        """Add observations [N, ...] to the batch for the next `write_gradient`."""
        for columns, moments in self._observed:
            rows = _rows(observations)[:, columns]
            if moments is self.observations:
                rows = to_host(rows)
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
        self._count[:] = self._count.clip(max=2)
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
        return self.returns.normalize(rewards, terminated, truncated, valid, float(self._rate(1.0)))

    def observation_statistics(self) -> Statistics | None:
        """Return mean and standard deviation [length] of encoded observations; 0 and 1 where not normalised."""
        if not self._observed:
            return None
        mean, std = copy_of(self._unit)
        for columns, moments in self._observed:
            is_array = isinstance(moments.std, np.ndarray)
            mean[columns], std[columns] = (beside(mean, x) if is_array else x for x in (moments.mean, moments.std))
        return Statistics(mean, std)

    def state_for_columns(self, kept: np.ndarray) -> np.ndarray:
        """Return the state for observations reduced to the columns `kept`."""
        is_kept = np.isin(np.arange(self._length), kept)
        parts = [moments.state[:, is_kept[columns]].ravel() for columns, moments in self._observed]
        moments = np.concatenate([*parts, self._part[len(self._part) - 3 * len(self._of_rewards) :]])
        return np.concatenate([self._count[: moments.size], moments])

    def write_gradient(self) -> None:
        """Write the batch means of the observations and returns since the last call to the gradient vector."""
        for moments in self._all:
            moments.write_gradient()

    def step(self, scale: Number, max_count: int = MAX_UPDATES) -> None:
        """Move the moments towards the batch means in the gradient vector, which allreduce may average; clear them.

        `scale` is a factor on the steps of this update; see `galampi.gossip.averaging.StepScale`.
        """

        def move() -> None:
            for _, observed in self._observed:
                observed.step(self._rate(scale, self.num_prior_updates))
            for means in self._of_rewards:
                means.step(self._rate(scale))
            pack(self._count, minimum(unpack(self._count)[0] + scale, max_count))
            self._gradient[:] = 0

        if self._is_transferred and self._gradient.any():
            self._is_transferred = False
            if self.observations and len(moved := self.observations.replace_moved()):
                names = ", ".join(self._names[k] for k in moved[:5]) + ", ..." * (len(moved) > 5)
                log.warning("%s: far from the values that the policy was trained on; normalised anew", names)
        # The gradient is 0 if no rank has accumulated a row.
        if len(self._gradient):
            run_if(self._gradient.any(), move, self._changed)

    def _rate(self, scale: Number, num_prior_updates: float = 0.0) -> Number:
        return minimum(scale / maximum(unpack(self._count)[0] + num_prior_updates, 1), 1.0)

    def refresh(self) -> None:
        """Recompute mean and standard deviation of the observations from `z`."""
        for _, moments in self._observed:
            moments.refresh()
        if (both := self.observation_statistics()) is not None:
            self.statistics = Statistics(*self._arrange(concatenate(both).reshape(2, -1)))


def _choose_columns(job: Job, encoding: Encoding) -> np.ndarray | None:
    """Return whether each encoded value gets a deviation of its own; None if no value does."""
    settings, columns = job.learner, []
    for part in encoding.parts:
        is_small_image = part.kind == "image" and part.scale == 1 / 255 and not is_large(part.shape)
        is_chosen = part.is_numeric or (is_small_image and settings.preprocessing.normalize_small_images)
        columns += [is_chosen] * math.prod(part.shape)
    if settings.normalize_observations is True and not any(columns):
        kind = "images" if encoding.is_image else "only discrete values, bits and images"
        raise UserError(
            f"learner.normalize_observations does nothing: observations of {job.environment.id} are {kind}, which it "
            "leaves out"
        )
    return np.array(columns) if settings.normalize_observations and any(columns) else None


def _choose_images(job: Job, encoding: Encoding) -> list[slice]:
    """Return the columns of each image that is centred."""
    images = [part.columns for part in encoding.parts if part.kind == "image" and is_large(part.shape)]
    if job.learner.preprocessing.center_images is True and not images:
        raise UserError(
            f"learner.center_images does nothing: observations of {job.environment.id} have no image of 36 x 36 pixels "
            "or more"
        )
    return images if job.centers_images else []


def _rows(observations: Values) -> Values:
    return observations.reshape(len(observations), -1)
