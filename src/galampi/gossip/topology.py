"""Communication graphs: the out-peers and in-peers of each rank, and the routes between ranks."""

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence, Sized
from contextlib import suppress
from functools import cache, cached_property, lru_cache
from itertools import chain
from numbers import Integral, Real
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from galampi.errors import USER_CODE_ERRORS, UserError, shorten
from galampi.gossip.averaging import Int64s

_MAX_ITERATIONS = 1000
_NUM_COMPARED_ROUNDS, _MAX_CONNECTING_ROUNDS = 16, 4096
"""Rounds of a changing graph that ranks compare at their start, and rounds that must connect all ranks."""
_TOLERANCE = 1e-6
"""Error that a sum of weights may have."""


class Graph(Protocol):
    """A list, a dict or a networkx graph."""

    def __getitem__(self, rank: int, /) -> Iterable[int]:
        """Return the ranks that `rank` sends to."""


class Topology:
    """A directed graph in which every rank has a path to every other. Ranks may have different numbers of peers.

    A rank numbers its out-edges in the order of its out-peers, and its in-edges in the order of its in-peers.

    Attributes:
        num_ranks: Number of ranks n.
        max_degree: Maximum number of out-peers or in-peers of a rank.
        changes: Whether `at` gives another graph for each turn.
    """

    changes = False

    def __init__(self, num_ranks: int, hops: Iterable[int] = (), *, graph: Graph | None = None) -> None:
        """Create a graph from either `hops` or `graph`. Edges from a rank to itself and repeated edges are left out.

        Args:
            num_ranks: Number of ranks n.
            hops: For each hop h, every rank r sends to r + h, modulo n.
            graph: `graph[rank]` gives the out-peers of a rank, in the order in which it sends to them.

        Raises:
            UserError: `graph` has other ranks than 0 to n - 1, or some rank has no path to another.
        """
        self.num_ranks, ranks = num_ranks, range(num_ranks)
        self._hops = list(hops) if graph is None else []
        if graph is None:
            graph = [[(rank + hop) % num_ranks for hop in self._hops] for rank in ranks]
        elif isinstance(graph, Sized) and len(graph) > num_ranks:
            raise UserError(f"the graph has {len(graph)} ranks; must have {num_ranks}, one for each process")
        self._graph, self._out_peers = graph, [_read_peers(graph, rank, num_ranks) for rank in ranks]
        # In-peers are sorted by the number of their out-edge. So with hops, an edge has one number at both ends.
        self._in_edges: list[dict[int, int]] = [{} for _ in ranks]
        for _, sender, peer in sorted((edge, rank, peer) for rank in ranks for edge, peer in enumerate(self[rank])):
            self._in_edges[peer][sender] = len(self._in_edges[peer])
        self.max_degree = max(map(len, (*self._out_peers, *self._in_edges)))
        self._check_paths()

    def __getitem__(self, rank: int) -> tuple[int, ...]:
        return self._out_peers[rank]

    def __len__(self) -> int:
        return self.num_ranks

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Topology) and self._out_peers == other._out_peers

    def __hash__(self) -> int:
        return hash(tuple(self._out_peers))

    def out_peers(self, rank: int) -> tuple[int, ...]:
        """Return the ranks that `rank` sends to."""
        return self._out_peers[rank]

    def in_peers(self, rank: int) -> tuple[int, ...]:
        """Return the ranks that `rank` receives from."""
        return tuple(self._in_edges[rank])

    def in_edge(self, sender: int, receiver: int) -> int:
        """Return the number that an edge has at its receiver."""
        return self._in_edges[receiver][sender]

    def at(self, turn: int) -> Topology:
        """Return the graph of a sending turn."""
        return self

    def out_edges(self, rank: int, turn: int, *, all_peers: bool) -> Sequence[int]:
        """Return the out-edges along which a rank sends in a turn: all, or the next one."""
        return _in_turn(len(self[rank]), turn, all_peers)

    def in_edges(self, rank: int, turn: int, *, all_peers: bool) -> Sequence[int]:
        """Return the in-edges that a rank reads in a turn: all, or the next one."""
        return _in_turn(len(self._in_edges[rank]), turn, all_peers)

    @cached_property
    def mixing_weights(self) -> list[dict[int, float]]:
        """For each rank, the weight of each in-peer in its average. The rank itself gets the rest of 1.

        These are the graph's edge weights, or else 1 / (1 + the larger in-degree of the two ranks): the Metropolis
        weights (Xiao & Boyd 2004, "Fast linear iterations for distributed averaging").

        Raises:
            UserError: The edge weights are incomplete or too large, or Metropolis weights would change the mean.
        """
        peers, ranks = self._in_edges, range(self.num_ranks)
        given = [{peer: _read_weight(self._graph[peer], rank) for peer in peers[rank]} for rank in ranks]
        if any(weight is not None for row in given for weight in row.values()):
            for rank, row in enumerate(given):
                if not (all(isinstance(each, Real) for each in row.values()) and sum(row.values()) <= 1 + _TOLERANCE):
                    raise UserError(
                        f"the edges to rank {rank} have the weights {shorten(repr(row))}; must be numbers whose sum is "
                        "at most 1"
                    )
            return given
        rows = [{peer: 1 / (1 + max(len(peers[rank]), len(peers[peer]))) for peer in peers[rank]} for rank in ranks]
        if any(
            abs(sum(rows[rank].values()) - sum(rows[peer][rank] for peer in self[rank])) > _TOLERANCE for rank in ranks
        ):
            raise UserError(
                "Metropolis weights on this directed graph would change the mean of the ranks; make it undirected, or "
                "give it edge weights"
            )
        return rows

    def message_weight(self, rank: int, *, all_peers: bool) -> float:
        """Return the weight of a rank's messages, relative to the heaviest, at which each rank gets what it sends.

        Ranks send to `all_peers` in each step, or to one in turn. The weight is 1 if all ranks have equal degrees.
        """
        return float(self._message_weights[all_peers][rank])

    def routes_to(self, rank: int) -> Int64s:
        """Return for each origin the in-edge with which its route to `rank` ends, [n]; -1 for `rank` itself.

        The routes of one origin form a tree. They are shortest paths, or take the largest hop that fits last.
        """
        if self._hops[:1] == [1] and self._hops == sorted(set(self._hops)):
            return np.searchsorted(self._hops, (rank - np.arange(self.num_ranks)) % self.num_ranks, side="right") - 1
        edges = np.full(self.num_ranks, -1)
        for origin, following in _search(rank, self._in_edges).items():
            edges[origin] = self._in_edges[rank].get(origin, edges[following])
        return edges

    def max_steps_from(self, rank: int) -> int:
        """Return a bound on the steps in which news from a rank reaches all, if each sends to its out-peers in turn."""
        steps = {rank: 1}
        for peer, sender in _search(rank, self._out_peers).items():
            steps.setdefault(peer, steps[sender] + len(self[sender]))
        return max(steps.values())

    @cached_property
    def _message_weights(self) -> list[NDArray[np.float64]]:
        """Both forms of `message_weight`, from the stationary distribution of a lazy random walk on the graph."""
        degrees = np.array([max(1, len(peers)) for peers in self._out_peers])
        senders = np.repeat(np.arange(self.num_ranks), list(map(len, self._out_peers)))
        receivers = np.fromiter(chain(*self._out_peers), np.int64)
        # This start is the answer for undirected graphs. Elsewhere a rough answer does no harm.
        flows = degrees.astype(np.float64)
        for _ in range(_MAX_ITERATIONS):
            arriving = np.bincount(receivers, (flows / degrees)[senders], self.num_ranks)
            if np.allclose(arriving, flows, atol=0):
                break
            flows = (flows + arriving) / 2
        return [each / each.max() for each in (flows, flows / degrees)]

    def _check_paths(self) -> None:
        for peers, path in ((self._out_peers, "rank 0 to rank {}"), (self._in_edges, "rank {} to rank 0")):
            if missed := set(range(self.num_ranks)) - _search(0, peers).keys():
                raise UserError(
                    f"the graph is not strongly connected: no path leads from {path.format(min(missed))}; "
                    "every rank must reach every other, or they never agree"
                )


class _Disconnected(Topology):
    def _check_paths(self) -> None:
        """Accept ranks that have no paths to each other."""


class _Changing(Topology):
    """A graph that a function gives for each turn. Any edge may come up, so the mailboxes are a complete graph's."""

    changes = True

    def __init__(self, num_ranks: int, function: Callable[[int, int], Graph]) -> None:
        self._function, self._cached = function, lru_cache(4 * _NUM_COMPARED_ROUNDS)(self._call)
        super().__init__(num_ranks, range(1, num_ranks))
        self._hash = hash(tuple(map(self.at, range(_NUM_COMPARED_ROUNDS))))

    def __hash__(self) -> int:
        return self._hash

    def at(self, turn: int) -> Topology:
        return self._cached(turn)

    def out_edges(self, rank: int, turn: int, *, all_peers: bool) -> Sequence[int]:
        return [(peer - rank) % self.num_ranks - 1 for peer in self.at(turn)[rank]]

    def in_edges(self, rank: int, turn: int, *, all_peers: bool) -> Sequence[int]:
        return [self.in_edge(peer, rank) for peer in self.at(turn).in_peers(rank)]

    def _call(self, turn: int) -> Topology:
        try:
            return _Disconnected(self.num_ranks, graph=_require_graph(self._function(self.num_ranks, turn)))
        except USER_CODE_ERRORS as error:
            raise UserError(f"the graph of round {turn}: {_explain(error)}") from error

    def _check_paths(self) -> None:
        def join(num_rounds: int) -> None:
            graphs = [self.at(turn) for turn in range(num_rounds)]
            Topology(self.num_ranks, graph=[set(chain(*peers)) for peers in zip(*graphs, strict=True)])

        with suppress(UserError):
            return join(_NUM_COMPARED_ROUNDS)
        return join(_MAX_CONNECTING_ROUNDS)


def _in_turn(num_edges: int, turn: int, all_peers: bool) -> Sequence[int]:
    return range(num_edges) if all_peers or not num_edges else (turn % num_edges,)


def _read_weight(peers: Iterable[int], peer: int) -> Any:
    """Return the weight of an edge, from a dict of weights or from networkx; None if it has none."""
    value = peers[peer] if isinstance(peers, Mapping) else None
    return value.get("weight") if isinstance(value, Mapping) else value


def _read_peers(graph: Graph, rank: int, num_ranks: int) -> tuple[int, ...]:
    """Return the out-peers of a rank, each once, and without the rank itself."""
    allowed = f"whole numbers from 0 to {num_ranks - 1}"
    try:
        peers: list[Any] = list(graph[rank])
    except USER_CODE_ERRORS as error:
        raise UserError(
            f"graph[{rank}] gives no out-peers ({shorten(repr(error))}); the graph must be a list, dict or networkx "
            f"graph that has a list of peers for each of the {allowed}"
        ) from error
    for peer in peers:
        if not isinstance(peer, Integral) or isinstance(peer, bool) or not 0 <= int(peer) < num_ranks:
            raise UserError(f"graph[{rank}] has the out-peer {shorten(repr(peer))}; peers must be {allowed}")
    return tuple(dict.fromkeys(int(peer) for peer in peers if peer != rank))


def _search(start: int, peers: Sequence[Iterable[int]]) -> dict[int, int]:
    """Return the ranks that a breadth-first search finds, in its order, each with the rank that it was found from."""
    found, queue = {start: start}, [start]
    for rank in queue:
        if len(found) < len(peers):
            queue += (new := [peer for peer in peers[rank] if peer not in found])
            found |= dict.fromkeys(new, rank)
    return found


def exponential(num_ranks: int) -> Topology:
    """Return the graph with hops 1, 2, 4, ... below `num_ranks` (Assran et al., arXiv 1811.10792, section 3)."""
    return Topology(num_ranks, exponential_hops(num_ranks))


def exponential_hops(num_ranks: int) -> list[int]:
    """Return the powers of 2 below `num_ranks`."""
    return [1 << k for k in range((num_ranks - 1).bit_length())]


def ring(num_ranks: int) -> Topology:
    """Return the directed ring: every rank sends to the next."""
    return Topology(num_ranks, [1])


def complete(num_ranks: int) -> Topology:
    """Return the graph in which every rank sends to every other."""
    return Topology(num_ranks, range(1, num_ranks))


def edgeless(num_ranks: int) -> Topology:
    """Return the graph in which no rank sends to any other, for mailboxes that only stop and end a job."""
    return _Disconnected(num_ranks)


def load_topology(name: str, num_ranks: int) -> Topology:
    """Return the graph that a value of `gossip.topology` names; raise UserError if the user's function gives none."""
    if built_in := {"exponential": exponential, "ring": ring, "complete": complete}.get(name):
        return built_in(num_ranks)
    # Reading jobs needs pydantic, which the rest of this package does without.
    from galampi.job.user_modules import import_object

    subject = f"gossip.topology is {name!r}"
    if ":" not in name:
        raise UserError(f"{subject}; must be 'exponential', 'ring', 'complete' or 'module:name'")
    function = import_object(name, subject)
    try:
        return _call_once(function, num_ranks)
    except USER_CODE_ERRORS as error:
        raise UserError(f"{subject}; for {num_ranks} ranks, {_explain(error)}") from error


def from_function(function: Callable[..., Graph], num_ranks: int) -> Topology:
    """Return the graph of a function of the number of ranks. It changes if the function also takes the round."""
    if num_ranks == 1:
        return edgeless(1)
    for second in list(inspect.signature(function).parameters.values())[1:2]:
        # Another optional argument, such as a seed, keeps its default.
        if second.kind <= second.POSITIONAL_OR_KEYWORD and (second.default is second.empty or second.name == "round"):
            return _Changing(num_ranks, function)
    return Topology(num_ranks, graph=_require_graph(function(num_ranks)))


_call_once = cache(from_function)
"""Calls the user's function once, so that all parts of a rank get the same graph from a random generator."""


def _require_graph(graph: Graph | None) -> Graph:
    if graph is None:
        raise UserError("it returns None; must return a list, a dict or a networkx graph")
    return graph


def _explain(error: BaseException) -> str:
    from galampi.job.user_modules import describe_error

    return str(error) if isinstance(error, UserError) else f"it raises {describe_error(error)}"
