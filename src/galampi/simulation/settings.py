"""Settings of a simulated job: its exchange and its machine."""

from dataclasses import dataclass
from typing import Literal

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
    every: int = 1  # `gossip.every`.
    delay_updates: int = 0  # `gossip.delay_updates`.
    drop_probability: float = 0.0  # `gossip.drop_probability`.
    message_bytes: float = 4.9e6


@dataclass(frozen=True, kw_only=True)
class Machine:
    """The nodes, the network, and the faults."""

    update_s: float = 0.15  # Mean time of an update without exchange, s.
    update_spread: float = 0.15  # Standard deviation of one rank's update times over their mean.
    rank_spread: float = 0.03  # Standard deviation of the ranks' means over their mean.
    num_stragglers: int = 0  # Ranks that are slower by `slowdown`, spread evenly over the job.
    slowdown: float = 3.0  # Factor on the update times of stragglers.
    pauses: float = 0.0  # Mean number of pauses of a rank in 1,000 mean updates.
    pause_s: float = 1.0  # Mean length of a pause, s.
    num_deaths: int = 0  # Ranks that die at random times.
    num_late: int = 0  # Ranks that begin late, by up to a tenth of the simulated time.
    ranks_per_node: int = 32  # Ranks on each node, placed in blocks.
    latency_s: float = 5e-6  # Mean latency between nodes, s.
    latency_spread: float = 0.5  # Standard deviation of the latency over its mean.
    node_bytes_per_s: float = 50e9 / 8  # Rate at which a node sends.
    memory_bytes_per_s: float = 7.5e9  # Rate at which a rank copies a message, and averages one.
