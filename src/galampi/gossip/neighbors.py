"""Synchronous exchange of any array with the neighbours in a graph, for `Method.mix` and `Method.gather`.

A rank waits only until the in-peers of the turn have sent their messages, and the out-peers have read its own. An array
that is larger than a mailbox travels in pieces. If a rank has left, its neighbours give up and announce that, so that
the news spreads along the graph. The mailboxes are created at the first call, so other methods need no memory for them.
"""

import math
from collections.abc import Callable, Mapping
from numbers import Real
from typing import Any, get_args

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from galampi.errors import UserError, shorten
from galampi.gossip.averaging import Int64s
from galampi.gossip.compression import Bytes, Form, decode_values, encode_values
from galampi.gossip.mailbox_protocol import Stage
from galampi.gossip.mpi_mailboxes import Mailboxes
from galampi.gossip.topology import Topology
from galampi.gossip.waiting import Waiting

_MIN_WORDS = 1 << 14
"""Minimum size of a mailbox, in words of four bytes."""


class Neighbors:
    """One rank's exchange with its neighbours. Each optimizer step in which it exchanges is one turn of the graph.

    Attributes:
        step: Number of the optimizer step whose hook is running; None outside the hooks.
        sent_bytes: Size of all messages that this rank has sent.
    """

    step: int | None = None

    def __init__(
        self,
        comm: MPI.Intracomm,
        topology: Topology,
        num_bytes: int,
        rank_weight: float,
        waiting: Waiting,
        meet: Callable[[], bool],
        stages: Callable[[], Int64s],
    ) -> None:
        """Prepare the exchange. Collective over comm.

        Args:
            comm: Ranks of the graph.
            topology: The graph.
            num_bytes: Usual size of an array.
            rank_weight: Weight of this rank in the mean that mixing conserves.
            waiting: Waits for a neighbour, and gives up on a silent one.
            meet: Waits for all ranks, and returns False instead if one has left.
            stages: Returns the `Stage` of each rank in the job.
        """
        self._comm, self._topology, self._waiting, self._meet, self._stages = comm, topology, waiting, meet, stages
        self._num_words, self._random = max(_MIN_WORDS, num_bytes // 4), np.random.default_rng(comm.rank)
        self._damping = comm.allreduce(rank_weight, MPI.MIN) / rank_weight
        self._mailboxes: Mailboxes | None = None
        self._has_given_up, self._turn, self._last_step, self.sent_bytes = False, -1, 0, 0

    def weights(self) -> dict[int, float]:
        """Implement `Method.mixing_weights`."""
        graph = self._topology.at(self._turn + (self.step != self._last_step))
        others = {peer: self._damping * weight for peer, weight in graph.mixing_weights[self._comm.rank].items()}
        return {self._comm.rank: 1 - sum(others.values())} | others

    def mix(self, array: Any, weights: Any, compress: Form) -> bool:
        """Implement `Method.mix`."""
        rank = self._comm.rank
        _check_array("mix", array, compress, needs_floats=True)
        weights = self.weights() if weights is None else weights
        if (arrays := self.gather(array, compress)) is None:
            return False
        is_table = isinstance(weights, Mapping) and weights.keys() <= arrays.keys()
        if not (is_table and all(isinstance(each, Real) and math.isfinite(each) for each in weights.values())):
            found = shorten(" ".join(repr(weights).split()))
            raise UserError(f"mix got the weights {found}; must be a dict of numbers for some of the ranks {[*arrays]}")
        # Adding differences conserves the mean of all ranks, also if they are compressed.
        weights = {**weights, rank: weights.get(rank, 1 - sum(weights.values())) - 1}
        array += sum(float(weight) * arrays[peer] for peer, weight in weights.items())
        return True

    def gather(self, array: Any, compress: Form) -> dict[int, NDArray[Any]] | None:
        """Implement `Method.gather`."""
        _check_array("gather", array, compress, needs_floats=compress != "full")
        if self.step is None:
            raise UserError("mix and gather are only for before_step and after_step, and need the trait one_policy")
        self._turn, self._last_step = self._turn + (self.step != self._last_step), self.step
        if self._mailboxes is None and self._meet():
            self._mailboxes = Mailboxes(self._comm, self._topology, self._num_words, num_exact=self._num_words)
        if self._mailboxes is None or self._has_given_up or self._stages()[self._comm.rank]:
            return None
        own = encode_values(array, compress, self._random)
        words = np.pad(own, (0, -own.size % 4)).view(np.float32)
        pieces = []
        for start in range(0, words.size or 1, self._num_words):
            if (piece := self._swap(self._mailboxes, words[start : start + self._num_words], own.size)) is None:
                self._has_given_up = True
                self._mailboxes.announce(Stage.SAVING)
                return None
            pieces.append(piece)
        coded = {self._comm.rank: words.view(np.uint8)}
        coded |= {peer: np.concatenate([piece[peer] for piece in pieces]) for peer in sorted(pieces[0])}
        return {peer: decode_values(each[: own.size], compress, array) for peer, each in coded.items()}

    def close(self) -> None:
        """Free the mailboxes. Collective over comm."""
        if self._mailboxes is not None:
            self._mailboxes.free()

    def _swap(self, mailboxes: Mailboxes, words: NDArray[np.float32], num_bytes: int) -> dict[int, Bytes] | None:
        """Send a piece of an array of `num_bytes`. Return the piece of each in-peer, or None if a peer has left."""
        topology, rank, step = self._topology, self._comm.rank, self._last_step
        sent = {edge: topology[rank][edge] for edge in topology.out_edges(rank, self._turn, all_peers=True)}
        unread = {edge: topology.in_peers(rank)[edge] for edge in topology.in_edges(rank, self._turn, all_peers=True)}
        for edge in sent:
            # The mailbox is free, unless its rank has left. The field of the push-sum weight holds the size.
            if mailboxes.push(edge, words, num_bytes, step, 0.0) is not None:
                self.sent_bytes += words.nbytes
        pieces = {}

        def is_over() -> bool:
            # Look at the stages first: the last message of a rank comes before the news that it has left.
            stages = self._stages() + mailboxes.stages
            for edge, message in mailboxes.poll(unread).items():
                if (message.weight, message.update) != (num_bytes, step):
                    raise UserError(
                        f"rank {rank} exchanges {num_bytes} bytes in step {step}, and rank {unread[edge]} "
                        f"{message.weight:.0f} bytes in step {message.update}; all ranks must do the same"
                    )
                pieces[unread.pop(edge)] = message.payload.view(np.uint8).copy()
                mailboxes.acknowledge(edge)
            if stages[list(unread.values())].any():
                return True
            # Between nodes, the news that this rank has left could overtake a message that is not read yet.
            awaited = [edge for edge, peer in sent.items() if not stages[peer]]
            return not unread and mailboxes.are_free(awaited) and mailboxes.flush()

        self._waiting.begin_step()
        self._waiting.until(is_over)
        return None if unread else pieces


def _check_array(call: str, array: Any, compress: Form, *, needs_floats: bool) -> None:
    if compress not in get_args(Form):
        raise UserError(f"{call} got compress={compress!r}; must be one of {get_args(Form)}")
    if not isinstance(array, np.ndarray) or array.dtype.hasobject or (needs_floats and array.dtype.kind != "f"):
        found = f"values of {array.dtype}" if isinstance(array, np.ndarray) else type(array).__name__
        raise UserError(f"{call} got {found}; must be a numpy array of {'floats' if needs_floats else 'numbers'}")
