"""Chooses the values that a job normalises."""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from galampi.environments.spaces.observation_encoding import Encoding
from galampi.errors import UserError
from galampi.job.settings import Job
from galampi.learning.networks.architectures import is_large


class Normalized(NamedTuple):
    """Choice of the values that are normalised.

    Attributes:
        length: Number of values in an encoded observation.
        columns: [length] bool, values that have a deviation each; None if there are none.
        images: Columns of each centred image.
        white: Value of a white pixel in an encoded observation.
        returns: Whether rewards are divided by the deviation of the returns.
        epsilon: Constant added to the variances of `columns`.
        amplified: The `images` whose contrast may be finer than that of bytes.
        rollout_rows: Number of observations in a rollout.
        centers_rewards: Whether the mean reward is subtracted; only with `returns`.
        gamma: Discount factor of the returns.
    """

    length: int = 0
    columns: np.ndarray | None = None
    images: Sequence[slice] = ()
    white: float = 1.0
    returns: bool = False
    epsilon: float = 0.0
    amplified: Sequence[slice] = ()
    rollout_rows: int = 1
    centers_rewards: bool = False
    gamma: float = 0.99

    @property
    def widths(self) -> list[int]:
        """Number of `columns`, then the number of values in each image."""
        num_columns = 0 if self.columns is None else int(self.columns.sum())
        return [num_columns, *(image.stop - image.start for image in self.images)]

    @property
    def size(self) -> int:
        """Length of the state in `z`."""
        num_moments = 3 * (sum(self.widths) + self.returns + self.centers_rewards)
        return num_moments + (num_moments > 0)


def choose_normalized(job: Job, encoding: Encoding) -> Normalized:
    """Return the values that a job normalises; raise UserError if a setting that is true finds none."""
    settings, for_images, subject = job.learner, job.learner.preprocessing, f"observations of {job.environment.id}"
    columns, images = [], []
    for part in encoding.parts:
        is_image = part.kind == "image"
        is_small_image = is_image and part.scale == 1 / 255 and not is_large(part.shape)
        columns += [part.is_numeric or (is_small_image and for_images.normalize_small_images)] * math.prod(part.shape)
        if is_image and is_large(part.shape) and job.centers_images:
            images.append(part.columns)
    if settings.normalize_observations is True and not any(columns):
        kind = "images" if encoding.is_image else "only discrete values, bits and images"
        raise UserError(f"learner.normalize_observations does nothing: {subject} are {kind}, which it leaves out")
    if for_images.center_images is True and not images:
        raise UserError(f"learner.center_images does nothing: {subject} have no image of 36 x 36 pixels or more")
    mask = np.array(columns) if settings.normalize_observations and any(columns) else None
    amplified = [part.columns for part in encoding.parts if for_images.amplify_faint_images and part.dtype != np.uint8]
    return Normalized(
        length=len(columns),
        columns=mask,
        images=images,
        white=1 / encoding.scale,
        returns=job.normalizes_returns,
        epsilon=settings.variance_epsilon,
        amplified=amplified,
        rollout_rows=job.rollouts.length * job.environment.num_envs,
        centers_rewards=job.centers_rewards,
        gamma=settings.gamma,
    )
