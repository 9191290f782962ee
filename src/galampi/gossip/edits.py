"""Keeps older messages from undoing an edit of the parameters, such as a rollback or an outer step. Uses no MPI.

An edit is a change that comes from neither the optimizer nor a message. All ranks are expected to make it, so a message
from before its sender's edit is outdated: it gives the receiver its weight, but not its values. A message is outdated
if its sender's last edit came in an earlier step than the receiver's, and

- it may have been under way at the receiver's edit, or
- its sender has made no edit since, and has not passed the step of the receiver's edit.

The first case covers ranks that edit at the same time, and the second those that edit in the same step. Both end, so a
rank that edits alone does not stay deaf.
"""

import math
from collections.abc import Sequence

from galampi.gossip.averaging import Message


class Edits:
    """The last edit of one rank's parameters.

    Attributes:
        step: Number of its optimizer step; 0 before the first edit.
    """

    def __init__(self, num_in_edges: int) -> None:
        self.step = self._round = self._measured_step = 0
        self._usual_length = self._length = 0.0
        # By in-edge: `edited_at` of the last message, the same at this rank's edit, and messages under way at that.
        self._heard, self._heard_before, self._num_under_way = ([0] * num_in_edges for _ in range(3))

    def note(self, length: float, step: int, round: int, num_delayed: Sequence[int]) -> None:
        """Note a change of this Euclidean length, while each in-edge has `num_delayed` messages that wait in a copy.

        A change that comes in every step, such as a clamp or a decay, belongs to the step. So a change counts as an
        edit only if it is more than twice as long as the one of the step before.
        """
        if step != self._measured_step:
            self._usual_length = self._length if step == self._measured_step + 1 else 0.0
            self._measured_step, self._length = step, 0.0
        if math.isfinite(length):
            self._length = max(self._length, length)
        if not length <= 2 * self._usual_length:
            self.step, self._round = step, round
            self._heard_before, self._num_under_way = self._heard.copy(), [1 + num for num in num_delayed]

    def is_outdated(self, edge: int, message: Message) -> bool:
        """Return whether the next message of an in-edge would undo the edit."""
        is_behind = message.edited_at == self._heard_before[edge] and message.update <= self._round
        return message.edited_at < self.step and (self._num_under_way[edge] > 0 or is_behind)

    def count(self, edge: int, message: Message) -> None:
        """Note that a message has been taken."""
        self._heard[edge] = message.edited_at
        self._num_under_way[edge] -= 1
