"""The command `simulate`."""

import argparse
import math
import sys
from collections.abc import Callable, Mapping
from dataclasses import fields, replace
from functools import partial
from pathlib import Path

from galampi import exit_codes
from galampi.cli.options import Parser, positive, whole
from galampi.errors import UserError
from galampi.job import load_job
from galampi.job.shipped_files import JOBS
from galampi.simulation.settings import Machine, SimulatedGossipSettings

_METHODS = ("push-sum", "gala", "allreduce")
_ROLLOUT_LENGTH = 5
_MAX_RANKS, _MAX_COMPLETE_RANKS = 65_536, 1_024
"""Maximum numbers of ranks, at which the exponential and the complete graph have a million edges."""
_MAX_PAUSES = 10_000_000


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


def add_simulate(parser: Parser) -> None:
    """Simulate the message exchange of thousands of ranks: galampi simulate --ranks 16 256 4096 --stragglers 2."""
    add, gossip = parser.add_argument, SimulatedGossipSettings
    ranks_help = f"numbers of ranks, a row each; up to {_MAX_RANKS}, or {_MAX_COMPLETE_RANKS} if complete [16]"
    add("--ranks", nargs="+", type=positive, default=[16], metavar="N", help=ranks_help)
    add("--method", nargs="+", choices=_METHODS, default=_METHODS, help="exchange methods [all three]")
    graph_help = f"exponential, ring, complete, or module:name of a function in the current folder [{gossip.topology}]"
    add("--topology", default=gossip.topology, metavar="GRAPH", help=graph_help)
    peers_help = "out-peers of a round: one in turn, or all [rotate]"
    add("--peers", choices=("rotate", "all"), default="rotate", help=peers_help)
    rounds_help = "rounds of push-sum in an update [the default of A2C with rollouts of 5 env steps]"
    add("--rounds", type=positive, metavar="N", help=rounds_help)
    floor, size_mb = gossip.weight_floor, gossip.message_bytes / 1e6
    add("--weight-floor", type=_share, default=floor, metavar="W", help=f"minimum push-sum weight of a rank [{floor}]")
    add("--message-mb", type=_positive, default=size_mb, metavar="MB", help=f"mean size of a message [{size_mb}]")
    add("--updates", type=positive, default=400, metavar="N", help="updates per rank, 30%% of them a warm-up [400]")
    for field in fields(Machine):
        option, default = field.metadata, field.metadata["default"]
        if field.type is int:
            kind: Callable[[str], float] = positive if option["positive"] else whole
        else:
            kind = _positive if option["positive"] else _number
        add(option["name"], type=kind, default=default, metavar="N", help=f"{option['text']} [{default:g}]")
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


def _check_size(num_ranks: int, topology: str, pauses_per_rank: float) -> None:
    """Raise UserError for a job whose edges or pauses would fill the memory."""
    if num_ranks > (limit := _MAX_COMPLETE_RANKS if topology == "complete" else _MAX_RANKS):
        raise UserError(f"--ranks is {num_ranks:,}; must be at most {limit:,} with --topology {topology}")
    if (count := num_ranks * pauses_per_rank) > _MAX_PAUSES:
        raise UserError(f"--pauses, --ranks and --updates give {count:,.0f} pauses; must be at most {_MAX_PAUSES:,}")


def _print_table(arguments: argparse.Namespace) -> int:
    from galampi.gossip.gossip import check_weight_floor
    from galampi.gossip.topology import load_topology
    from galampi.simulation.tables import simulate

    base = SimulatedGossipSettings(
        num_ranks=1,
        topology=arguments.topology,
        all_peers=arguments.peers == "all",
        weight_floor=arguments.weight_floor,
        message_bytes=1e6 * arguments.message_mb,
    )
    given = {f"--{name.replace('_', '-')}": value for name, value in vars(arguments).items()}
    machine = Machine(**{each.name: given[each.metadata["name"]] * each.metadata["unit"] for each in fields(Machine)})
    _check_size(max(arguments.ranks), base.topology, machine.pauses * arguments.updates / 1000)
    if ":" in base.topology:
        sys.path[:] = [str(Path.cwd()), *sys.path, str(JOBS)]
    for num_ranks in arguments.ranks:
        topology = load_topology(base.topology, num_ranks)
        if "push-sum" in arguments.method:
            check_weight_floor(topology, base.weight_floor, all_peers=base.all_peers)
    if arguments.deaths >= min(arguments.ranks):
        raise UserError(f"--deaths is {arguments.deaths}; must leave at least one of {min(arguments.ranks)} ranks")
    # The settings of a job check the number of rounds, and choose the default.
    gossip = load_job(None, {"gossip.rounds": arguments.rounds or "auto"}).gossip
    exchanges = [
        replace(
            base,
            num_ranks=n,
            method=method,
            num_rounds=gossip.count_rounds(n, _ROLLOUT_LENGTH) if method == "push-sum" else 1,
        )
        for n in arguments.ranks
        for method in arguments.method
    ]
    for row in simulate(exchanges, machine, num_updates=arguments.updates, seed=arguments.seed, out=arguments.out):
        print(row, flush=True)
    return exit_codes.OK
