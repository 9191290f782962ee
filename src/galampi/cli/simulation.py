"""The command `simulate`."""

import argparse
import math
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from galampi import exit_codes
from galampi.cli.settings import Parser, positive, whole
from galampi.errors import UserError
from galampi.job.packaged import JOBS

_METHODS = ("push-sum", "gala", "allreduce")


def _number(text: str, allowed: str = "at least 0", above: float = -math.inf, below: float = math.inf) -> float:
    """Return a number of at least 0, above `above` and below `below`."""
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not (value >= 0 and above < value < below):
        raise argparse.ArgumentTypeError(f"is {text!r}; must be a number {allowed}")
    return value


_positive = partial(_number, allowed="above 0", above=0)
_share = partial(_number, allowed="at least 0 and below 1", below=1)

_MACHINE: dict[str, tuple[str, float, Callable[[str], float], float, str, str]] = {
    "--update-ms": ("update_s", 1e-3, _positive, 150, "MS", "mean duration of an update"),
    "--update-spread": ("update_spread", 1, _number, 0.15, "S", "relative deviation of an update's duration"),
    "--rank-spread": ("rank_spread", 1, _number, 0.03, "S", "relative deviation of speed between ranks"),
    "--stragglers": ("num_stragglers", 1, whole, 0, "N", "number of stragglers (slow ranks)"),
    "--slowdown": ("slowdown", 1, _positive, 3.0, "F", "factor by which stragglers are slower"),
    "--pauses": ("pauses", 1, _number, 0.0, "N", "pauses per rank in 1,000 updates"),
    "--pause-s": ("pause_s", 1, _positive, 1.0, "S", "mean duration of a pause"),
    "--deaths": ("num_deaths", 1, whole, 0, "N", "number of ranks that die"),
    "--late": ("num_late", 1, whole, 0, "N", "number of ranks that start up to a tenth late"),
    "--ranks-per-node": ("ranks_per_node", 1, positive, 32, "N", "ranks per node"),
    "--latency-us": ("latency_s", 1e-6, _number, 5.0, "US", "mean latency between nodes"),
    "--latency-spread": ("latency_spread", 1, _number, 0.5, "S", "relative deviation of the latency"),
    "--gbit": ("node_bytes_per_s", 1e9 / 8, _positive, 50.0, "G", "bandwidth of a node in Gbit/s"),
    "--memory-gb": ("memory_bytes_per_s", 1e9, _positive, 7.5, "GB", "memory bandwidth of a rank, GB/s"),
}
"""Options of the machine: field of `Machine`, factor to its unit, type, default, metavar and help."""


def add_simulate(parser: Parser) -> None:
    """Simulate the message exchange of thousands of ranks: galampi simulate --ranks 16 256 4096 --stragglers 2."""
    add = parser.add_argument
    add("--ranks", nargs="+", type=positive, default=[16], metavar="N", help="numbers of ranks, a row each [16]")
    add("--method", nargs="+", choices=_METHODS, default=_METHODS, help="exchange methods [all three]")
    graph_help = "exponential, ring, complete, or module:name of a function in the current folder [exponential]"
    add("--topology", default="exponential", metavar="GRAPH", help=graph_help)
    peers_help = "out-peers of an update: one in turn, or all [rotate]"
    add("--peers", choices=("rotate", "all"), default="rotate", help=peers_help)
    add("--weight-floor", type=_share, default=1 / 16, metavar="W", help="minimum push-sum weight of a rank [1/16]")
    add("--message-mb", type=_positive, default=4.9, metavar="MB", help="size of a message [4.9]")
    add("--updates", type=positive, default=400, metavar="N", help="updates per rank, 30%% of them a warm-up [400]")
    for option, (_, _, kind, default, metavar, text) in _MACHINE.items():
        add(option, type=kind, default=default, metavar=metavar, help=f"{text} [{default:g}]")
    add("--seed", type=whole, default=0, metavar="N", help="random seed [0]")
    add("--like", type=Path, metavar="RUN", help="simulate the ranks of a run and compare")
    add("--out", type=Path, metavar="FILE", help="also write the table as JSON")
    defaults = {action.dest: action.default for action in parser.actions if action.dest != "help"}
    parser.set_defaults(run=partial(_simulate, defaults=defaults))


def _simulate(arguments: argparse.Namespace, defaults: Mapping[str, object]) -> int:
    given = [name for name, default in defaults.items() if getattr(arguments, name) != default]
    if "like" in given and (unused := [name for name in given if name not in ("like", "seed")]):
        raise UserError(f"--{unused[0].replace('_', '-')} has no effect with --like")
    from galampi.runtime.mpi_start import start_mpi

    # The simulation runs the code of real ranks, which imports MPI.
    start_mpi()
    if arguments.like is not None:
        from galampi.simulation.tables import compare

        print("\n".join(compare(arguments.like, seed=arguments.seed)))
        return exit_codes.OK
    return _print_table(arguments)


def _print_table(arguments: argparse.Namespace) -> int:
    from galampi.gossip.exchange import check_weight_floor
    from galampi.gossip.topology import load_topology
    from galampi.simulation.settings import Machine, SimulatedGossipSettings
    from galampi.simulation.tables import simulate

    base = SimulatedGossipSettings(
        num_ranks=1,
        topology=arguments.topology,
        all_peers=arguments.peers == "all",
        weight_floor=arguments.weight_floor,
        message_bytes=1e6 * arguments.message_mb,
    )
    given = vars(arguments)
    machine = Machine(
        **{field: factor * given[option[2:].replace("-", "_")] for option, (field, factor, *_) in _MACHINE.items()}
    )
    if ":" in base.topology:
        sys.path[:] = [str(Path.cwd()), *sys.path, str(JOBS)]
    for num_ranks in arguments.ranks:
        topology = load_topology(base.topology, num_ranks)
        if "push-sum" in arguments.method:
            check_weight_floor(topology, base.weight_floor, all_peers=base.all_peers)
    if arguments.deaths >= min(arguments.ranks):
        raise UserError(f"--deaths is {arguments.deaths}; must leave at least one of {min(arguments.ranks)} ranks")
    exchanges = [replace(base, num_ranks=n, method=method) for n in arguments.ranks for method in arguments.method]
    for row in simulate(exchanges, machine, num_updates=arguments.updates, seed=arguments.seed, out=arguments.out):
        print(row, flush=True)
    return exit_codes.OK
