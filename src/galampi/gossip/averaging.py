"""Averaging of messages: push-sum, the uniform average of GALA, and the scale of optimizer steps. Uses no MPI."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32] | NDArray[np.float64]
"""A vector that ranks average: float32 or float64."""
Int64s = NDArray[np.int64]
Lerp = Callable[[Floats, Floats, float], None]

# 256 KiB of float32: two operands and their difference stay within a core's second-level cache.
_CHUNK = 1 << 16
_WINDOW = 100
"""Window W of `StepScale`, in optimizer steps: for the running mean weight, and for making up the deficit."""


class Message(NamedTuple):
    """A message from one rank to another."""

    payload: NDArray[Any]  # Sender's de-biased parameters z, or their first part; compressed while in a mailbox.
    weight: float  # Share omega of the sender's push-sum weight.
    update: int  # Number of the sender's update; in training, of its round.
    time_s: float  # Job time at which it was sent.
    progress: Int64s  # Progress counter of every rank, such as its env steps, as far as the sender knows, [n].
    moved: float = 0.0  # Sender's `PushSum.moved`.
    edited_at: int = 0  # Optimizer step in which the sender's parameters were last edited from outside; 0 if never.


@dataclass
class StepScale:
    """Factor on a rank's optimizer steps, chosen so that the mean of all ranks moves at the nominal learning rate.

    A step d of a rank with weight w moves the mean of all ranks by w d / n. In the long run the weight at the steps has
    the mean 4/3, not 1: a rank that has received and not yet sent also holds the weight that otherwise is in flight. So
    the k-th step is multiplied by

        s_k = (1 + o_k / W) / m_k,    m_k = m_{k-1} + (w_k - m_{k-1}) / min(k, W),    o_k = k - 1 - sum_{j<k} w_j s_j

    Here m is the running mean of the rank's weight over W = 100 steps, and o is the deficit of its weighted steps so
    far. Then sum_k w_k s_k stays within a bounded distance of the number of steps, whatever the speeds of the ranks.
    The factor 1 / w would leave no deficit, but would multiply single steps by up to 8.
    """

    num_steps: int = 0
    mean_weight: float = 1.0  # m
    owed: float = 0.0  # o

    def next(self, weight: float) -> float:
        """Count an optimizer step at the push-sum weight `weight`, and return its factor."""
        self.num_steps += 1
        self.mean_weight += (weight - self.mean_weight) / min(self.num_steps, _WINDOW)
        factor = (1 + self.owed / _WINDOW) / self.mean_weight
        self.owed += 1 - weight * factor
        return factor


def lerp(z: Floats, other: Floats, share: float) -> None:
    """Move `z` in place to z + share (other - z).

    Args:
        z: [P], changed in place.
        other: [P] of the same type.
        share: Fraction of the way to `other`; a negative one moves `z` away from it.
    """
    for start in range(0, z.size, _CHUNK):
        part = z[start : start + _CHUNK]
        part += z.dtype.type(share) * (other[start : start + _CHUNK] - part)


class PushSum:
    """Push-sum over de-biased parameters.

    The literature stores biased parameters x and a weight w, and reads z = x / w (Assran & Rabbat, arXiv 1803.08950,
    Algorithm 1). This class stores z:

        send share omega:     w <- w - omega;  message (z, omega);  z stays
        receive (z', omega):  z <- z + omega / (w + omega) (z' - z);  w <- w + omega

    The sums over ranks and messages of w and of w z are conserved, and every receive is a convex combination. An
    optimizer step comes between receiving and sending, scaled by `scale_step`.

    Attributes:
        receives_first: Whether an update averages before its optimizer step.
        weight: Push-sum weight w of this rank, starts at 1.
        weight_floor: Minimum weight; a message that would leave less is not sent.
        step_weight: Weight at the last optimizer step.
        step_scale: Scale of the optimizer steps.
        moved: Probe for the effective step size. It starts at 0, grows by the factor of each optimizer step, and is
            averaged like `z`. Divided by the mean number of steps per rank, it should be 1.
    """

    receives_first = True

    def __init__(self, weight_floor: float = 1 / 16, lerp: Lerp = lerp) -> None:
        """Start with weight 1.

        Args:
            weight_floor: Minimum weight.
            lerp: Faster replacement for `lerp`: numpy needs three passes over memory, compiled code one.
        """
        self.weight = self.step_weight = 1.0
        self.weight_floor = weight_floor
        self.step_scale = StepScale()
        self.moved = 0.0
        self._lerp = lerp

    def share(self, num_peers: int, num_parts: float = 0) -> float | None:
        """Return the weight of each of `num_peers` messages, or None if this rank would keep less than the floor.

        A message gets one part of the weight. There are `num_peers` + 1 parts, or `num_parts` if that is more.
        """
        num_parts = max(num_parts, num_peers + 1)
        share = self.weight / num_parts
        return share if share * (num_parts - num_peers) >= self.weight_floor else None

    def give(self, share: float, z: Floats, read: Floats) -> None:
        """Subtract the weight of a sent message from this rank's weight, and correct `z` by the compression error.

        If the peer reads q instead of z, z <- z + omega / (w - omega) (z - q) conserves the sum of w z.

        Args:
            share: Weight omega of the message.
            z: [P], changed unless `read` is `z`.
            read: Vector q that the peer decodes from the message, [P].
        """
        self.weight -= share
        if read is not z:
            self._lerp(z, read, -share / self.weight)

    def scale_step(self) -> float:
        """Count an optimizer step, and return the factor on it."""
        self.step_weight = self.weight
        factor = self.step_scale.next(self.weight)
        self.moved += factor
        return factor

    def choose(self, waiting: Mapping[int, Message], round_edges: Sequence[int]) -> list[int]:
        """Return the in-edges whose messages `receive` would use: all that have one."""
        return list(waiting)

    def receive(self, z: Floats, waiting: Mapping[int, Message], round_edges: Sequence[int]) -> list[int]:
        """Average every waiting message into `z`.

        Args:
            z: [P], changed in place.
            waiting: Messages that have arrived, by in-edge.
            round_edges: In-edges scheduled for this update; only `UniformAverage` uses them.

        Returns:
            In-edges whose messages were used.
        """
        for message in waiting.values():
            total = self.weight + message.weight
            share = message.weight / total
            self._lerp(z[: message.payload.size], message.payload, share)
            self.moved += share * (message.moved - self.moved)
            self.weight = total
        return list(waiting)


class UniformAverage:
    """The averaging step of GALA (Assran et al., arXiv 1906.04585, Algorithm 1).

    Take the optimizer step and send the parameters. Once a message m_j of every in-peer of the update has arrived:

        z <- (z + sum_j m_j) / (1 + number of in-peers)

    Has the attributes of `PushSum`; all weights are 1, and messages carry none.
    """

    receives_first = False
    weight = step_weight = 1.0

    def __init__(self, lerp: Lerp = lerp) -> None:
        self.moved, self._lerp = 0.0, lerp

    def share(self, num_peers: int, num_parts: float = 0) -> float | None:
        """Return 0: messages carry no weight."""
        return 0.0

    def give(self, share: float, z: Floats, read: Floats) -> None:
        """Do nothing: sending changes neither weight nor parameters."""

    def scale_step(self) -> float:
        """Count an optimizer step, and return 1: the algorithm does not scale steps."""
        self.moved += 1
        return 1.0

    def choose(self, waiting: Mapping[int, Message], round_edges: Sequence[int]) -> list[int]:
        """Return the in-edges whose messages `receive` would use: `round_edges` if each has one, or else none."""
        return list(round_edges) if all(edge in waiting for edge in round_edges) else []

    def receive(self, z: Floats, waiting: Mapping[int, Message], round_edges: Sequence[int]) -> list[int]:
        """Average the messages of `round_edges` into `z` if all have arrived; see `PushSum.receive`."""
        if not self.choose(waiting, round_edges):
            return []
        messages = [waiting[edge] for edge in round_edges]
        for count, message in enumerate(messages, 2):
            self._lerp(z, message.payload, 1 / count)
        self.moved = (self.moved + sum(message.moved for message in messages)) / (1 + len(messages))
        return list(round_edges)
