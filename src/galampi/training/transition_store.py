"""Ties a learner's buffer to the files of a run, and to the buffers of the other ranks."""

import logging
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
from mpi4py import MPI

from galampi.errors import ResultsError, UserError, explain_os_errors
from galampi.gossip.exchange import topology_of
from galampi.gossip.transition_relay import Relay
from galampi.job import Job, Tag, changed_settings, is_among, parse_job, tagged_settings
from galampi.job.user_modules import require_same_code
from galampi.learning.off_policy.buffer import Columns
from galampi.learning.off_policy.experience import Experience
from galampi.learning.off_policy.settings import OffPolicySettings
from galampi.learning.rollouts.rollout import Rollout
from galampi.results import newest_transitions, open_run, transitions
from galampi.results.checkpoint import load_checkpoint
from galampi.results.schema import flush_period_s
from galampi.runtime.errors_of_ranks import on_rank_0, raise_on_all_ranks
from galampi.runtime.memory import require_memory
from galampi.training.checkpoints.start import Start

log = logging.getLogger(__name__)


def make_relay(experience: Experience[Any], comm: MPI.Intracomm) -> Relay | None:
    """Return a relay for a learner's transitions; None if no messages carry them. Collective over comm."""
    job = experience.job
    if not job.gossip.relays_transitions or not (topology := topology_of(job.gossip, comm)).max_degree:
        return None
    return Relay(topology, comm.rank, experience.transition_type, job.environment.num_envs)


class TransitionStore:
    """The stored transitions, as one rank uses them. It stores its own, and trades them with the other ranks.

    Attributes:
        relay: Transitions on their way to and from other ranks; None if each rank keeps its own.
    """

    def __init__(
        self, experience: Experience[Any], out: Path, start: Start, comm: MPI.Intracomm, num_ranks_on_node: int
    ) -> None:
        """Fill the buffer with the stored transitions that this rank learns from. Collective over comm.

        A new run first copies those of `learner.transitions_from`. The backlog gets the transitions that the
        parameters have not seen: the copied ones, or those after the last checkpoints. A resume is refused if
        transitions are missing.
        """
        self._experience, self._comm = experience, comm
        self._writer: transitions.TransitionWriter | None = None
        job, settings = experience.job, OffPolicySettings.of(experience.job)
        self.relay = make_relay(experience, comm)
        if settings.transitions_from and not start.num_restarts:
            on_rank_0(comm, lambda: _take_transitions(job, start.parts, out))
        paths = on_rank_0(comm, lambda: transitions.find_files(out))
        with raise_on_all_ranks(comm):
            files = [transitions.measure(path) for path in paths[comm.rank :: comm.size]]
        files = list(chain(*comm.allgather(files)))
        with raise_on_all_ranks(comm):
            transitions.check_complete(out, files, start.env_steps, has_taken=bool(settings.transitions_from))
        taken = [file for file in files if transitions.rank_of(file.path) < 0]
        num_taken = sum(file.num_env_steps for file in taken)
        num_unseen = start.unlearnt_env_steps if start.num_restarts else num_taken
        experience.begin(num_taken, comm.allreduce(experience.backlog.item(), MPI.MAX) + num_unseen)

        self._reserve(job.total_env_steps + num_taken, len(paths) > 0, num_ranks_on_node)
        tasks_of_ranks = comm.allgather(set(experience.tasks.tolist()))
        common, own = (files, []) if self.relay else divide_files(files, job, start, tasks_of_ranks, comm.rank)
        self._load(common, comm)
        with raise_on_all_ranks(comm):
            self._load(own, MPI.COMM_SELF)
        self._paths: list[Path] = comm.allgather(transitions.new_path(out, start.num_restarts, comm.rank))
        self._look_due_s = 0.0
        num_loaded = len(experience.buffer) if self.relay else comm.allreduce(len(experience.buffer))
        if comm.rank == 0 and num_loaded:
            log.info("%s stored transitions are loaded", f"{num_loaded:,}")
            if num_due := round(experience.backlog.item()):
                log.info("learning first from %s stored transitions; the env steps begin after that", f"{num_due:,}")

    def append(self, rollout: Rollout) -> None:
        """Store the transitions of a rollout, and trade them for those that have arrived from other ranks. Local."""
        rows, comm = self._experience.transitions_of(rollout), self._comm
        if self._writer is None:
            path = self._paths[comm.rank]
            tasks = {transitions.TASKS: self._experience.tasks} if "task" in rows else {}
            self._writer = transitions.TransitionWriter(path, comm.rank, rows, flush_period_s(comm.size), **tasks)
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

    def _reserve(self, num_transitions: int, loads: bool, num_ranks_on_node: int) -> None:
        """Reserve the buffer. Collective; raises UserError if a node lacks memory."""
        experience, comm = self._experience, self._comm
        buffer_size = OffPolicySettings.of(experience.job).buffer_size
        num_parts = 1 if self.relay else comm.size
        num_rows = min(buffer_size, math.ceil(num_transitions / num_parts))
        needed_bytes = num_rows * experience.buffer.row_bytes
        keys = f"learner.buffer_size is {buffer_size:,}"
        if loads:  # Each rank holds its share of the files' rows while it passes them on.
            needed_bytes += num_rows * num_parts // comm.size * experience.transition_type.itemsize
        if self.relay:
            needed_bytes += self.relay.memory_bytes
            keys += (
                f", and the ranks pass on the transitions of {experience.job.num_simulators(comm.size):,} simulators"
            )
        with raise_on_all_ranks(comm):
            require_memory(num_ranks_on_node * needed_bytes, keys)
        experience.buffer.reserve(num_rows)

    def _load(self, files: Sequence[transitions.StoredFile], comm: MPI.Intracomm) -> None:
        """Add the newest rows of some files to the buffers of all ranks, or divide them. Collective over comm."""
        experience, num_parts = self._experience, 1 if self.relay else comm.size
        capacity = OffPolicySettings.of(experience.job).buffer_size * num_parts
        plan = newest_transitions.Plan(files, capacity, experience.transition_type, num_parts)
        with raise_on_all_ranks(comm):
            share = plan.read_share(comm.rank, comm.size)
        for parts in share:
            rows = plan.merge(comm.allgather(parts[0]) if self.relay else comm.alltoall(parts))
            experience.buffer.add(_columns(rows))
        experience.buffer.end_episodes()

    def _trade(self, relay: Relay, own: Columns) -> None:
        relay.publish(self._records(own))
        self._add(*relay.take_arrived())
        # In a reproducible job all ranks keep in step, and no result may depend on when a file is flushed.
        if self._experience.job.gossip.repeatable or time.monotonic() < self._look_due_s:
            return
        for distance, first in relay.take_overdue():
            path = self._paths[self._comm.rank - distance]
            # That rank may not have ended its first step, or be replacing its file. The next look tries again.
            with suppress(FileNotFoundError, ResultsError):
                for rows in transitions.read_pieces(path, first=first):
                    self._add(self._records(rows), distance)
                    relay.skip_to(distance, int(rows["transition"][-1]))
        self._look_due_s = time.monotonic() + flush_period_s(self._comm.size)

    def _records(self, rows: Columns) -> np.ndarray:
        records = np.zeros(len(rows["reward"]), self._experience.transition_type)
        for name, values in _columns(records).items():
            values[:] = rows[name]
        return records

    def _add(self, records: np.ndarray, distances: np.ndarray | int) -> None:
        """Add the transitions of other ranks. The buffer tells episodes apart by the numbers of their simulators."""
        records["simulator"] += distances * self._experience.job.environment.num_envs
        self._experience.buffer.add(_columns(records))


def divide_files(
    files: Sequence[transitions.StoredFile], job: Job, start: Start, tasks_of_ranks: Sequence[set[int]], rank: int
) -> tuple[list[transitions.StoredFile], list[transitions.StoredFile]]:
    """Return the files whose episodes are dealt out among ranks without a relay, and those that only `rank` loads.

    Transitions stay with the rank that wrote them, unless their task has moved to another. Those of a rank that has
    left, and has no successor in its task, are loaded only if the job shares transitions. Copies from another run
    are dealt out, unless they follow their tasks, or are private and name their rank.
    """
    environment, shares = job.environment, job.gossip.shares_transitions
    ranks_differ = any(tasks != tasks_of_ranks[0] for tasks in tasks_of_ranks)
    follows_tasks = bool(environment.tasks) and (ranks_differ if shares else environment.task_placement == "by-rank")
    is_private = bool(job.gossip.local) or not job.gossip.share_transitions
    dealt, own = [], []
    for file in files:
        writer = transitions.writer_of(file.path)
        is_public_copy, has_left = transitions.rank_of(file.path) < 0 and not is_private, writer >= len(tasks_of_ranks)
        if follows_tasks:
            tasks = tuple(task for task in file.tasks if _successor(writer, task, tasks_of_ranks) == rank)
            own += [file._replace(tasks=tasks)] * bool(tasks)
        elif writer < 0 or is_public_copy or (shares and (has_left or start.num_ranks_changed)):
            dealt.append(file)
        elif writer == rank:
            own.append(file)
    return dealt, own


def _successor(writer: int, task: int, tasks_of_ranks: Sequence[set[int]]) -> int:
    ranks = [rank for rank, tasks in enumerate(tasks_of_ranks) if task in tasks]
    return writer if writer in ranks else ranks[writer % len(ranks)]


def _columns(records: np.ndarray) -> Columns:
    return {name: records[name] for name in records.dtype.names or ()}


def _count_saved_env_steps(out: Path) -> int:
    """Return the env steps that the readable checkpoints of a run count."""
    num_env_steps = 0
    for path in out.glob("checkpoint/rank-????.h5"):
        with suppress(ResultsError, KeyError):
            num_env_steps += int(load_checkpoint(path, without=("learner",))["counters"]["env_steps"])
    return num_env_steps


def _take_transitions(job: Job, parts: str, out: Path) -> None:
    """Copy the transitions of `learner.transitions_from`; raise UserError unless they are of the job's environment."""
    source = Path(OffPolicySettings.of(job).transitions_from)
    try:
        run = open_run(source)
        paths = transitions.find_files(run.path)
        if not any(transitions.count_env_steps([path]) for path in paths):
            raise UserError(f"{source}: {transitions.NONE_STORED}")
        # Transitions hold observations and actions as the policy has them.
        keys = [key for key in tagged_settings(Tag.TASK | Tag.POLICY) if key.startswith("environment.")]
        source_job = parse_job(run.job_toml, f"{source}/job.h5")
        for key, (stored, own) in changed_settings(source_job, job).items():
            if is_among(key, keys):
                raise UserError(f"{source}: its {key} is {stored!r}, and this job's is {own!r}; must be equal")
        if run.attributes.get("environment_parts") != parts:
            raise UserError(f"{source}: its observations or actions differ from this environment's; must be equal")
        require_same_code(job, run.attributes, source, "remove learner.transitions_from")
        if run.status != "running":
            files = [transitions.measure(path) for path in paths]
            has_taken = bool(OffPolicySettings.of(source_job).transitions_from)
            transitions.check_complete(run.path, files, _count_saved_env_steps(run.path), has_taken=has_taken)
    except UserError as error:
        raise UserError(f"learner.transitions_from: {error}") from None
    with explain_os_errors(out / transitions.FOLDER):
        transitions.copy_files(paths, out)
