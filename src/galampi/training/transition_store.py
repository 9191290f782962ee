"""Ties a learner's buffer to the files of a run, and to the buffers of the other ranks."""

import logging
import math
from pathlib import Path
from typing import Any

import numpy as np
from mpi4py import MPI

from galampi.errors import UserError, explain_os_errors
from galampi.gossip.relay import Relay
from galampi.gossip.topology import topology_of
from galampi.job import Job, are_equal, flatten_settings, parse_job
from galampi.learning.off_policy.experience import Experience
from galampi.learning.off_policy.settings import OffPolicySettings
from galampi.learning.off_policy.transitions import Columns
from galampi.learning.rollouts.rollout import Rollout
from galampi.results import flush_period_s, open_run, transitions
from galampi.runtime.errors_of_ranks import on_rank_0, raise_on_all_ranks
from galampi.runtime.memory import require_memory
from galampi.training.checkpoints.start import Start

log = logging.getLogger(__name__)

_OF_THE_TASK = tuple(f"environment.{name}" for name in ("id", "kwargs", "wrappers", "controller", "template_folder"))
"""Settings, or the beginnings of their keys, on which a transition depends."""


def make_relay(experience: Experience[Any], num_ranks: int) -> Relay | None:
    """Return a relay for a learner's transitions; None if the ranks send no messages."""
    job = experience.job
    topology = topology_of(job.gossip.method, job.gossip.topology, num_ranks)
    return Relay(topology, experience.transition_type, job.environment.num_envs) if topology.hops else None


class TransitionStore:
    """The stored transitions, as one rank uses them. It stores its own, and trades them with the other ranks.

    Attributes:
        relay: Transitions on their way to and from other ranks; None if the ranks send no messages.
    """

    def __init__(
        self, experience: Experience[Any], out: Path, start: Start, comm: MPI.Intracomm, num_ranks_on_node: int
    ) -> None:
        """Fill the buffer with the stored transitions that this rank learns from. Collective over comm.

        A new run first copies those of `learner.transitions_from`. The backlog gets the transitions that the
        parameters have not seen: the copied ones, or those after the last checkpoints.
        """
        self._experience, self._out, self._start, self._comm = experience, out, start, comm
        self._writer: transitions.TransitionWriter | None = None
        job, settings = experience.job, OffPolicySettings.of(experience.job)
        self.relay = make_relay(experience, comm.size)
        if settings.transitions_from and not start.num_restarts:
            on_rank_0(comm, lambda: _take_transitions(job, start.parts, out))
        taken = sorted((out / transitions.FOLDER).glob(transitions.TAKEN))
        num_taken = on_rank_0(comm, lambda: transitions.count_env_steps(taken))
        num_unseen = start.unlearnt_env_steps if start.num_restarts else num_taken
        experience.begin(num_taken, comm.allreduce(experience.backlog.item(), MPI.MAX) + num_unseen)

        num_parts = 1 if self.relay else comm.size
        num_rows = min(settings.buffer_size, math.ceil((job.total_env_steps + num_taken) / num_parts))
        needed_bytes = num_rows * experience.buffer.row_bytes
        with raise_on_all_ranks(comm):
            require_memory(num_ranks_on_node * needed_bytes, f"learner.buffer_size is {settings.buffer_size:,}")
        # Learners that exchange nothing keep their own transitions.
        is_alone = job.gossip.method == "none"
        shared = taken if is_alone else on_rank_0(comm, lambda: transitions.find_files(out))
        owners = on_rank_0(comm, lambda: transitions.deal_episodes(shared, num_parts))
        with raise_on_all_ranks(comm):
            for path, ranks in zip(shared, owners, strict=True):
                if (is_own := ranks == comm.rank % num_parts).any():
                    self._load(path, is_own)
            for path in transitions.find_files(out, comm.rank) if is_alone else []:
                self._load(path)
        num_loaded = len(experience.buffer) if self.relay else comm.allreduce(len(experience.buffer))
        if comm.rank == 0:
            loaded = f"; {num_loaded:,} stored transitions are loaded" * (num_loaded > 0)
            log.info("the replay buffer will take about %d MiB on each rank%s", math.ceil(needed_bytes / 2**20), loaded)
            if num_due := round(experience.backlog.item()):
                log.info("learning first from %s stored transitions; the env steps begin after that", f"{num_due:,}")

    def append(self, rollout: Rollout) -> None:
        """Store the transitions of a rollout, and trade them for those that have arrived from other ranks. Local."""
        rows, comm = self._experience.transitions_of(rollout), self._comm
        if self._writer is None:
            path = transitions.new_path(self._out, self._start.num_restarts, comm.rank)
            self._writer = transitions.TransitionWriter(path, comm.rank, rows, flush_period_s(comm.size))
        self._writer.append(rows)
        if self.relay:
            self._trade(self.relay, rows)

    def save(self) -> None:
        """Bring all transitions to the disk. Local."""
        if self._writer is not None:
            self._writer.save()

    def close(self) -> None:
        """Close the file. Local."""
        if self._writer is not None:
            self._writer.close()

    def _trade(self, relay: Relay, own: Columns) -> None:
        records = np.zeros(len(own["reward"]), self._experience.transition_type)
        for name, values in own.items():
            records[name] = values
        relay.publish(records)
        records, distances = relay.take_arrived()
        # The buffer tells episodes apart by the numbers of their simulators.
        records["simulator"] += distances * self._experience.job.environment.num_envs
        self._experience.buffer.add({name: records[name] for name in own})

    def _load(self, path: Path, is_own: np.ndarray | None = None) -> None:
        """Add the episodes of a file to the buffer: all, or those for whose number `is_own` holds."""
        for rows in transitions.read_pieces(path):
            chosen = slice(None) if is_own is None else is_own[rows["episode"]]
            self._experience.buffer.add({name: values[chosen] for name, values in rows.items()})
        self._experience.buffer.end_episodes()


def _take_transitions(job: Job, parts: str, out: Path) -> None:
    """Copy the transitions of `learner.transitions_from`; raise UserError unless they are of the job's environment."""
    source = Path(OffPolicySettings.of(job).transitions_from)
    try:
        run = open_run(source)
        if not transitions.count_env_steps(transitions.find_files(run.path)):
            raise UserError(f"{source}: {transitions.NONE_STORED}")
        own, stored = flatten_settings(job), flatten_settings(parse_job(run.job_toml, f"{source}/job.h5"))
        for key in own | stored:
            if key.startswith(_OF_THE_TASK) and not are_equal(own.get(key), stored.get(key)):
                raise UserError(
                    f"{source}: its {key} is {stored.get(key)!r}, and this job's is {own.get(key)!r}; must be equal"
                )
        if run.attributes.get("environment_parts") != parts:
            raise UserError(f"{source}: its observations or actions differ from this environment's; must be equal")
    except UserError as error:
        raise UserError(f"learner.transitions_from: {error}") from None
    with explain_os_errors(out / transitions.FOLDER):
        transitions.copy_files(run.path, out)
