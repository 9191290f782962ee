"""Decides when simulators fail too often, `environment.max_failures`, and how long a restart waits."""

from collections import Counter

from galampi.environments.watchdog import Failure
from galampi.job import EnvironmentSettings

MAX_IN_A_ROW = 10
_RECOVERY_STEPS = 10
"""Env steps after which a restarted simulator counts as working again, even if its episode has not ended."""
_FIRST_PAUSE_S, _MAX_PAUSE_S = 0.125, 60.0
"""The pauses between `MAX_IN_A_ROW` restarts add up to 64 s. Linux blocks a closed port for 60 s."""
_MAX_EARLY_PAUSE_S = 1.0
"""Limit while no env step has succeeded: the environment is then more likely wrong than short of a licence."""


def pause_before_restart(num_in_a_row: int) -> float:
    """Return the seconds to wait after so many failures. The first restart is immediate."""
    return min(_FIRST_PAUSE_S * 2.0 ** min(num_in_a_row - 2, 16), _MAX_PAUSE_S) if num_in_a_row > 1 else 0.0


class FailureLimit:
    """Counts the failures of a rank's simulators since the last start or resume.

    Attributes:
        num_failures: Number of all failures.
        pause_s: Time to wait before the next step; the caller sets it back to 0.
        exceeded: Why the job must end; empty while it may go on.
    """

    def __init__(self, environment: EnvironmentSettings) -> None:
        self._max_failures, self.num_failures, self._in_a_row = environment.max_failures, 0, Counter[int]()
        self.pause_s, self.exceeded = 0.0, ""

    def count_episode(self, simulator: int) -> None:
        """Note that a simulator has finished an episode."""
        self._in_a_row[simulator] = 0

    def count_failure(self, failure: Failure, length: int, *, has_any_stepped: bool) -> None:
        """Count a failure after `length` env steps of its episode."""
        self.num_failures += 1
        in_a_row = 1 if length >= _RECOVERY_STEPS else self._in_a_row[failure.simulator] + 1
        self._in_a_row[failure.simulator] = in_a_row
        if not length:
            pause_s = max(self.pause_s, pause_before_restart(in_a_row))
            self.pause_s = pause_s if has_any_stepped else min(pause_s, _MAX_EARLY_PAUSE_S)
        if self._max_failures != "auto":
            count, limit, words = self.num_failures, self._max_failures, "times"
        else:
            count, limit, words = in_a_row if has_any_stepped else self.num_failures, MAX_IN_A_ROW, "times in a row"
        if count > limit:
            self.exceeded = (
                f"have failed {count} {words}, and environment.max_failures is {self._max_failures}; "
                f"last error: {failure.error}"
            )
