"""What the newest checkpoints of all ranks say about a run.

Ranks save their checkpoints at different times, and a run may resume with another number of ranks. A rank that has left
the job keeps a checkpoint without parameters: its env steps count, and its results file continues if it rejoins.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import numpy as np
from mpi4py import MPI

from galampi.errors import UserError
from galampi.gossip.rank_exchange import METHOD_STATE
from galampi.job import Job
from galampi.policies.stored_policy import checkpoint_path
from galampi.results import transitions
from galampi.results.checkpoint import load_checkpoint
from galampi.results.weighted_mean import WeightedMean
from galampi.results.writer import Position, Restart
from galampi.runtime.errors_of_ranks import on_rank_0, raise_on_all_ranks
from galampi.training.checkpoints.checkpoint_set import ranks_with_checkpoints, read_newest
from galampi.training.checkpoints.start import Start

_COPIED = ("soap_bases", "soap_square_avg")
"""Parts of a learner's state that have no mean, beside bytes: SOAP's bases with the numbers that refer to them."""
_SEEDED_ANEW = ("generator",)
"""Parts that must differ between ranks."""


def _has_no_mean(name: str, part: np.ndarray) -> bool:
    return name in _COPIED or part.dtype == np.uint8 or (name.startswith(METHOD_STATE) and part.dtype.kind != "f")


@dataclass(frozen=True)
class SavedRanks:
    """Each rank's newest undamaged checkpoint, without its learner; the same on all ranks."""

    out: Path
    paths: dict[int, Path]
    states: dict[int, dict[str, Any]]
    num_ranks: int  # Ranks that saved last; higher ones had left the job.

    @classmethod
    def read(cls, out: Path, num_expected: int, comm: MPI.Intracomm) -> Self:
        """Read all checkpoints, some on each rank; raise UserError if one is missing. Collective over comm."""
        ranks, stored = on_rank_0(comm, lambda: (ranks_with_checkpoints(out), transitions.find_files(out)))
        with raise_on_all_ranks(comm):
            own_part = {rank: read_newest(out, rank, stored) for rank in ranks[comm.rank :: comm.size]}
        found = sorted(item for part in comm.allgather(own_part) for item in part.items())
        states = {rank: state for rank, (_, state) in found}
        num_ranks = max((state["num_ranks"] for state in states.values()), default=num_expected)
        if missing := sorted({*range(num_ranks)} - {*states}):
            raise UserError(
                f"{checkpoint_path(out, missing[0])}: missing, and {len(missing)} of {num_ranks} ranks have no "
                "checkpoint; restore it, or start from the beginning with --resume=anew, which keeps the old files"
            )
        return cls(out, {rank: path for rank, (path, _) in found}, states, num_ranks)

    @property
    def is_drained(self) -> bool:
        """Whether all ranks saved at the same stop, after the last messages had arrived."""
        active = [self.states[rank] for rank in range(self.num_ranks)]
        return all(state["exact"] for state in active) and len({state["num_restarts"] for state in active}) == 1

    def start_of(self, rank: int, num_ranks: int, changes: str) -> Start:
        """Return the counts of one of `num_ranks` ranks. Push-sum weights are 1 again, unless their sum is exact."""
        env_steps = {each: state["counters"]["env_steps"] for each, state in self.states.items()}
        start = Start(
            num_ranks_changed=num_ranks != self.num_ranks,
            time_s=max(float(state["time_s"]) for state in self.states.values()),
            progress=np.array([env_steps.get(each, 0) for each in range(num_ranks)], np.int64),
            retired_env_steps=sum(count for each, count in env_steps.items() if each >= num_ranks),
            unlearnt_env_steps=sum(state["unlearnt_env_steps"] for state in self.states.values()),
        )
        if state := self.states.get(rank):
            start.counters = dict(state["counters"])
        if rank >= self.num_ranks:
            # Start at the highest update, so that checkpoints kept for one update are from about the same time.
            start.counters["update"] = max(each["counters"]["update"] for each in self.states.values())
        if state:
            keeps_weights = self.is_drained and not start.num_ranks_changed
            start.weight = state["weight"] if keeps_weights else 1.0
            start.step_scale = {} if start.num_ranks_changed else state.get("step_scale", {})
            start.monitor, start.position = state.get("monitor", {}), Position(**state["position"])
            start.restart = Restart(
                update=start.counters["update"],
                time_s=start.time_s,
                reason=self._describe(num_ranks),
                weights_restarted=not keeps_weights,
                changes=changes,
            )
        return start

    def load_learner(self, start: Start, job: Job, comm: MPI.Intracomm) -> None:
        """Give `start` this rank's learner, or the mean of all if the number of ranks has changed. Collective."""
        if start.num_ranks_changed:
            start.learner = self._load_mean(comm)
        with raise_on_all_ranks(comm):
            if not start.num_ranks_changed:
                start.learner = load_checkpoint(self.paths[comm.rank])["learner"]
            elif job.gossip.local:
                # The local parameters come from a rank that had the task of this one.
                rank = comm.rank if comm.rank < self.num_ranks else comm.rank % len(job.environment.each_task)
                start.learner_of_task = self._load_for_other_ranks(rank)

    def _load_for_other_ranks(self, rank: int) -> dict[str, Any]:
        learner = load_checkpoint(self.paths[rank])["learner"]
        return {name: part for name, part in learner.items() if name not in _SEEDED_ANEW}

    def _load_mean(self, comm: MPI.Intracomm) -> dict[str, Any]:
        """Average the parts that have a mean by push-sum weight, except `_SEEDED_ANEW`; bit-equal on all ranks."""
        mean, copied = WeightedMean(), dict[str, Any]()
        with raise_on_all_ranks(comm):
            for rank in range(comm.rank, self.num_ranks, comm.size):
                parts = self._load_for_other_ranks(rank)
                copied = {name: part for name, part in parts.items() if _has_no_mean(name, part)}
                averaged = {name: part for name, part in parts.items() if name not in copied}
                mean += WeightedMean.of(averaged, self.states[rank]["weight"])
        # Rank 0 has read at least one checkpoint.
        return dict(comm.allreduce(mean).result() | comm.bcast(copied))

    def _describe(self, num_ranks: int) -> str:
        text = "resumed from checkpoints saved " + ("after a drain" if self.is_drained else "with messages in flight")
        if num_ranks != self.num_ranks:
            text = f"resumed on {num_ranks} ranks instead of {self.num_ranks}, each from the weighted mean"
        if damaged := [str(rank) for rank, path in self.paths.items() if path != checkpoint_path(self.out, rank)]:
            text += f"; previous checkpoint used for rank {', '.join(damaged)}: the newest is missing or damaged"
        return text
