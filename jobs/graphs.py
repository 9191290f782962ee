"""Communication graphs for `gossip.topology`, such as `galampi train cartpole --gossip.topology graphs:star`.

Each function gets the number of ranks, and returns the out-peers of each rank. It may also return a dict or a networkx
graph. galampi leaves out repeated peers, and edges from a rank to itself. A function that also takes the round gives a
graph that changes.
"""

import math
import random

RANKS_PER_NODE = 4
"""Size of the groups of `between_nodes`. Set it to the number of ranks on each of your nodes."""


def star(num_ranks: int) -> list[list[int]]:
    """Connect rank 0 with every other rank, in both directions."""
    return [list(range(1, num_ranks))] + [[0]] * (num_ranks - 1)


def torus(num_ranks: int) -> list[list[int]]:
    """Connect each rank with its four neighbours on a grid whose borders wrap around, as square as possible."""
    width = max(each for each in range(1, math.isqrt(num_ranks) + 1) if num_ranks % each == 0)
    moves = (0, 1), (1, 0), (0, -1), (-1, 0)
    return [
        [(rank // width + down) * width % num_ranks + (rank + right) % width for down, right in moves]
        for rank in range(num_ranks)
    ]


def random_graph(num_ranks: int) -> list[list[int]]:
    """Let each rank send to the next, which connects all ranks, and to two that are drawn at random."""
    generator = random.Random(0)  # Every rank calls this function, and all must get the same graph.
    return [[(rank + 1) % num_ranks, *generator.choices(range(num_ranks), k=2)] for rank in range(num_ranks)]


def between_nodes(num_ranks: int) -> list[list[int]]:
    """Connect all ranks of a node. Only the first rank of a node sends to another node, the next one."""
    graph = []
    for first in range(0, num_ranks, RANKS_PER_NODE):
        node = range(first, min(first + RANKS_PER_NODE, num_ranks))
        graph += [[*node[index:], *node[:index]] for index in range(len(node))]
        graph[first].append(node.stop % num_ranks)
    return graph


def random_matching(num_ranks: int, round: int) -> list[list[int]]:
    """Pair the ranks at random, anew in each round. With an odd number of ranks, one stays alone."""
    order = random.Random(round).sample(range(num_ranks), num_ranks)
    partners = dict(zip(order[::2], order[1::2], strict=False)) | dict(zip(order[1::2], order[::2], strict=False))
    return [[partners.get(rank, rank)] for rank in range(num_ranks)]


def one_peer_exponential(num_ranks: int, round: int) -> list[list[int]]:
    """Let each rank send 1, 2, 4, ... ranks ahead in turn. Push-sum does so by default; this graph is for `mix`."""
    hop = 2 ** (round % max(1, (num_ranks - 1).bit_length()))
    return [[(rank + hop) % num_ranks] for rank in range(num_ranks)]
