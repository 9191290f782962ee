"""Warns once, while a run trains, if its return clearly falls."""

import logging
import math
import time
from array import array
from collections.abc import Sequence

import numpy as np

from galampi.analysis.falling_return import describe_fall
from galampi.learning.rollouts.rollout import Episode
from galampi.training.monitor.other_ranks import OtherRanks

log = logging.getLogger(__name__)

_PERIOD_S, _MAX_SHARE = 2.0, 0.005
"""Minimum time between two checks, and their maximum share of rank 0's time."""


class FallWarning:
    """Watches the episodes of rank 0 since the last start or resume, and those in the files of the other ranks."""

    def __init__(self, others: OtherRanks) -> None:
        self._others, self._simulators, self._returns = others, array("H"), array("d")
        self._due_s = time.monotonic() + _PERIOD_S

    def check(self, episodes: Sequence[Episode]) -> None:
        """Add the episodes of an update, and log a fall."""
        self._simulators.extend(episode.simulator for episode in episodes)
        self._returns.extend(episode.episodic_return for episode in episodes)
        if episodes and (started_s := time.monotonic()) >= self._due_s:
            own = {"simulator": np.array(self._simulators), "return": np.array(self._returns)}
            if fall := describe_fall([own, *self._others.read_all(*own)]):
                log.warning("%s; see docs/learning.md", fall)
            self._due_s = math.inf if fall else started_s + max(_PERIOD_S, (time.monotonic() - started_s) / _MAX_SHARE)
