import sys
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.mailboxes import EXAMPLES, between_nodes, random_graph, random_matching, star, torus

from galampi.errors import UserError
from galampi.gossip.topology import Topology, complete, edgeless, exponential, from_function, load_topology, ring


@pytest.mark.parametrize(
    ("topology", "out_peers_of_0"),
    [
        (exponential(1), ()),
        (exponential(2), (1,)),
        (exponential(5), (1, 2, 4)),
        (exponential(8), (1, 2, 4)),
        (exponential(9), (1, 2, 4, 8)),
        (ring(1), ()),
        (ring(3), (1,)),
        (complete(1), ()),
        (complete(4), (1, 2, 3)),
        (edgeless(4), ()),
        (star(4), (1, 2, 3)),
        (torus(12), (1, 3, 2, 9)),
        (torus(5), (1, 4)),
        (between_nodes(8), (1, 2, 3, 4)),
    ],
)
def test_out_peers_by_hand(topology: Topology, out_peers_of_0: tuple[int, ...]) -> None:
    assert topology.out_peers(0) == out_peers_of_0


@pytest.mark.parametrize("graph", [exponential, ring, complete])
@given(num_ranks=st.integers(1, 40))
def test_both_ends_of_an_edge_agree_on_its_index(graph, num_ranks: int) -> None:
    topology = graph(num_ranks)
    for rank in range(num_ranks):
        peers = topology.out_peers(rank)
        assert rank not in peers
        assert len(set(peers)) == len(peers)
        for edge, peer in enumerate(peers):
            assert topology.in_peers(peer)[edge] == rank


@pytest.mark.parametrize("graph", [star, torus, random_graph, between_nodes])
def test_examples_suit_any_number_of_ranks(graph) -> None:
    for num_ranks in range(1, 30):
        topology = graph(num_ranks)
        for rank in range(num_ranks):
            assert all(topology.in_peers(peer)[topology.in_edge(rank, peer)] == rank for peer in topology[rank])


@pytest.mark.parametrize(
    "graph", [nx.path_graph(3), {2: {1}, 1: range(3), 0: np.array([1])}, [[1, 1], [0, 1, 2, 0], iter([1])]]
)
def test_any_container_serves_and_loops_and_repetitions_are_left_out(graph) -> None:
    assert list(Topology(3, graph=graph)) == [(1,), (0, 2), (1,)]


def test_hops_that_split_the_ranks_are_refused() -> None:
    with pytest.raises(UserError, match="not strongly connected: no path leads from rank 0 to rank 1"):
        Topology(4, (2,))


def test_routes_and_message_weights_by_hand() -> None:
    # The last hop to the distances 13, 3 and 1 is 8, 2 and 1, although two hops of 8 also lead to the distance 2.
    assert exponential(14).routes_to(13)[[0, 10, 11, 12, 13]].tolist() == [3, 1, 1, 0, -1]
    assert Topology(4, graph=nx.path_graph(4)).routes_to(1).tolist() == [0, -1, 1, 1]
    assert [star(5).message_weight(rank, all_peers=False) for rank in (0, 1)] == [1, 1 / 4]
    assert star(5).message_weight(0, all_peers=True) == exponential(7).message_weight(3, all_peers=False) == 1
    assert (ring(5).max_steps_from(2), star(5).max_steps_from(1)) == (5, 6)


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda n: [[1], [2], [1]], "no path leads from rank 1 to rank 0"),
        (edgeless, "no path leads from rank 0 to rank 1"),
        (lambda n: [[1], [2], [3]], r"graph\[2\] has the out-peer 3; peers must be whole numbers from 0 to 2"),
        (lambda n: [[-1], [0], [1]], "has the out-peer -1"),
        (lambda n: [[1.0], [2], [0]], "has the out-peer 1.0"),
        (lambda n: ~np.eye(n, dtype=bool), "has the out-peer .*False"),
        (lambda n: [1, 2, 0], r"graph\[0\] gives no out-peers .*not iterable"),
        (lambda n: {0: [1], 1: [0]}, r"graph\[2\] gives no out-peers \(KeyError"),
        (lambda n: nx.grid_2d_graph(1, n), r"graph\[0\] gives no out-peers"),
        (nx.star_graph, "the graph has 4 ranks; must have 3"),
        (lambda n: None, "it returns None"),
        (lambda n: 1 / 0, "it raises ZeroDivisionError: division by zero"),
        (lambda n, round: [[1], [0], []], "no path leads from rank 0 to rank 2"),
        (lambda n, round: [[1], [2], [round]], r"round 3: graph\[2\] has the out-peer 3"),
    ],
)
def test_bad_graph_is_refused_in_one_line(monkeypatch, function, message) -> None:
    monkeypatch.setitem(sys.modules, "mine", SimpleNamespace(graph=function))
    with pytest.raises(UserError, match=f"^gossip.topology is 'mine:graph'; for 3 ranks, .*{message}.*$"):
        load_topology("mine:graph", 3)
    assert load_topology("mine:graph", 1) == edgeless(1)


def test_function_is_called_once_for_a_number_of_ranks(monkeypatch) -> None:
    graphs = iter([EXAMPLES["star"](3), ring(4)])
    monkeypatch.setitem(sys.modules, "mine", SimpleNamespace(graph=lambda num_ranks: next(graphs)))
    assert [load_topology("mine:graph", num_ranks) for num_ranks in (3, 3, 4)] == [star(3), star(3), ring(4)]


def test_graph_changes_only_if_its_function_takes_the_round() -> None:
    assert from_function(lambda n, hop=1: ring(n), 4).at(1) == ring(4)
    # The edge to rank 2 comes up only after many rounds.
    late = from_function(lambda n, round=0: [[1 + (round == 500)], [0], [0]], 3)
    assert [late.at(turn)[0] for turn in (0, 500, 10**6)] == [(1,), (2,), (1,)]


@pytest.mark.parametrize("num_ranks", [2, 5, 8])
def test_both_ends_of_a_random_matching_use_the_same_edge(num_ranks) -> None:
    topology = random_matching(num_ranks)
    for turn in range(20):
        pairs = [
            (rank, topology[rank][edge])
            for rank in range(num_ranks)
            for edge in topology.out_edges(rank, turn, all_peers=False)
        ]
        assert len(pairs) == num_ranks // 2 * 2 and set(pairs) == {pair[::-1] for pair in pairs}
        for rank, peer in pairs:
            assert topology.in_edges(peer, turn, all_peers=False) == [topology.in_edge(rank, peer)]


def test_mixing_weights_by_hand() -> None:
    assert star(3).mixing_weights == [{1: 1 / 3, 2: 1 / 3}, {0: 1 / 3}, {0: 1 / 3}]
    assert ring(3).mixing_weights == [{2: 1 / 2}, {0: 1 / 2}, {1: 1 / 2}]
    assert Topology(2, graph=[{1: 0.25}, {0: 0.5}]).mixing_weights == [{1: 0.5}, {0: 0.25}]
    assert Topology(2, graph=nx.Graph([(0, 1, {"weight": 0.125})])).mixing_weights == [{1: 0.125}, {0: 0.125}]
    assert Topology(2, graph=nx.path_graph(2)).mixing_weights == [{1: 0.5}, {0: 0.5}]


@pytest.mark.parametrize("graph", [[{1: 2}, {0: 0.5}], [{1: 0.5}, [0]], [{1: np.nan}, {0: 0.5}], [[1], [2, 0], [0]]])
def test_graph_without_usable_weights_is_refused_only_for_mixing(graph) -> None:
    topology = Topology(len(graph), graph=graph)
    with pytest.raises(UserError, match="weights"):
        _ = topology.mixing_weights
