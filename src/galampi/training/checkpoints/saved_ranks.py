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
from galampi.gossip.averaging import Int64s
from galampi.gossip.rank_exchange import METHOD_STATE
from galampi.policies.stored_policy import checkpoint_path
from galampi.results import transitions
from galampi.results.checkpoint import load_checkpoint
from galampi.results.weighted_mean import WeightedMean
from galampi.results.writer import Position, Restart
from galampi.runtime.errors_of_ranks import on_rank_0, raise_on_all_ranks
from galampi.training.checkpoints.checkpoint_set import ranks_with_checkpoints, read_newest
from galampi.training.checkpoints.start import RankState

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
        own_part: dict[int, tuple[Path, dict[str, Any]]] = {}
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
    def time_s(self) -> float:
        """Job time of the last save."""
        return max(float(state["time_s"]) for state in self.states.values())

    @property
    def is_drained(self) -> bool:
        """Whether all ranks saved at the same stop, after the last messages had arrived."""
        active = [self.states[rank] for rank in range(self.num_ranks)]
        return all(state["exact"] for state in active) and len({state["num_restarts"] for state in active}) == 1

    def env_steps(self, num_ranks: int) -> tuple[Int64s, int]:
        """Return the env steps of each of `num_ranks` ranks, and the sum of those of higher ranks."""
        counts = {rank: state["counters"]["env_steps"] for rank, state in self.states.items()}
        return np.array([counts.pop(rank, 0) for rank in range(num_ranks)], np.int64), sum(counts.values())

    def rank_state(self, rank: int, num_ranks: int, changes: str) -> RankState:
        """Return the state of one of `num_ranks` ranks. Push-sum weights are 1 again, unless their sum is exact."""
        state = self.states.get(rank)
        counters = dict(state["counters"] if state else RankState().counters)
        if rank >= self.num_ranks:
            # Start at the highest update, so that checkpoints kept for one update are from about the same time.
            counters["update"] = max(each["counters"]["update"] for each in self.states.values())
        if state is None:
            return RankState(counters=counters)
        keeps_weights = num_ranks == self.num_ranks and self.is_drained
        return RankState(
            counters=counters,
            weight=state["weight"] if keeps_weights else 1.0,
            step_scale=state.get("step_scale", {}) if num_ranks == self.num_ranks else {},
            monitor=state.get("monitor", {}),
            position=Position(**state["position"]),
            restart=Restart(
                update=counters["update"],
                time_s=self.time_s,
                reason=self._describe(num_ranks),
                weights_restarted=not keeps_weights,
                changes=changes,
            ),
        )

    def load_learner(self, comm: MPI.Intracomm) -> dict[str, Any]:
        """Return this rank's own learner state, or the mean of all if the number of ranks has changed. Collective."""
        if comm.size != self.num_ranks:
            return self._load_mean(comm)
        learner: dict[str, Any] = {}
        with raise_on_all_ranks(comm):
            learner = load_checkpoint(self.paths[comm.rank])["learner"]
        return learner

    def load_learner_of_task(self, num_tasks: int, comm: MPI.Intracomm) -> dict[str, Any] | None:
        """Return the state of a rank that had this rank's task, if the number of ranks has changed. Collective."""
        if comm.size == self.num_ranks:
            return None
        with raise_on_all_ranks(comm):
            path = self.paths[comm.rank if comm.rank < self.num_ranks else comm.rank % num_tasks]
            learner = load_checkpoint(path)["learner"]
        return {name: part for name, part in learner.items() if name not in _SEEDED_ANEW}

    def _load_mean(self, comm: MPI.Intracomm) -> dict[str, Any]:
        """Average the parts that have a mean by push-sum weight, except `_SEEDED_ANEW`; bit-equal on all ranks."""
        mean, copied = WeightedMean(), dict[str, Any]()
        with raise_on_all_ranks(comm):
            for rank in range(comm.rank, self.num_ranks, comm.size):
                learner = load_checkpoint(self.paths[rank])["learner"]
                parts = {name: part for name, part in learner.items() if name not in _SEEDED_ANEW}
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
