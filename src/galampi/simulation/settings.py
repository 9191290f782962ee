"""Settings of a simulated job: its exchange and its machine."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

if TYPE_CHECKING:  # Every command imports this module, and not all need numpy.
    from galampi.gossip.compression import Form

Method = Literal["push-sum", "gala", "allreduce", "none"]


@dataclass(frozen=True, kw_only=True)
class SimulatedGossipSettings:
    """Gossip settings, as in a job file."""

    num_ranks: int
    method: Method = "push-sum"  # `gossip.method`.
    topology: str = "exponential"  # `gossip.topology`.
    all_peers: bool = False  # Send to every out-peer each update, instead of to one in rotation.
    weight_floor: float = 1 / 16  # Minimum push-sum weight of a rank.
    form: Form = "full"  # `gossip.message`.
    num_rounds: int = 1  # `gossip.rounds`.
    every: int = 1  # `gossip.every`.
    delay_updates: int = 0  # `gossip.delay_updates`.
    drop_probability: float = 0.0  # `gossip.drop_probability`.
    message_bytes: float = 2e6  # Mean size of a message.


def _option(name: str, default: float, text: str, *, unit: float = 1, positive: bool = False) -> Any:
    """Declare a field with its option of `simulate`. The field is the option's value times `unit`."""
    option = {"name": name, "default": default, "text": text, "unit": unit, "positive": positive}
    return field(default=default * unit, metadata=option)


@dataclass(frozen=True, kw_only=True)
class Machine:
    """The nodes, the network, and the faults. A spread is a standard deviation divided by its mean."""

    update_s: float = _option("--update-ms", 150, "mean time of an update without exchange", unit=1e-3, positive=True)
    update_spread: float = _option("--update-spread", 0.15, "relative deviation of one rank's update times")
    rank_spread: float = _option("--rank-spread", 0.03, "relative deviation of speed between ranks")
    num_stragglers: int = _option("--stragglers", 0, "number of slow ranks, spread evenly over the job")
    slowdown: float = _option("--slowdown", 3.0, "factor by which stragglers are slower", positive=True)
    pauses: float = _option("--pauses", 0.0, "mean number of pauses of a rank in 1,000 updates")
    pause_s: float = _option("--pause-s", 1.0, "mean duration of a pause", positive=True)
    num_deaths: int = _option("--deaths", 0, "number of ranks that die at random times")
    num_late: int = _option("--late", 0, "number of ranks that start late, by up to a tenth of the time")
    ranks_per_node: int = _option("--ranks-per-node", 32, "ranks on each node, placed in blocks", positive=True)
    latency_s: float = _option("--latency-us", 5.0, "mean latency between nodes", unit=1e-6)
    latency_spread: float = _option("--latency-spread", 0.5, "relative deviation of the latency")
    node_bytes_per_s: float = _option("--gbit", 50.0, "bandwidth of a node in Gbit/s", unit=1e9 / 8, positive=True)
    memory_bytes_per_s: float = _option("--memory-gb", 7.5, "memory bandwidth of a rank, GB/s", unit=1e9, positive=True)
