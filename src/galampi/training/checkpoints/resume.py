"""Resume of a stored run: check that the job is compatible, and find the starting state of each rank.

Ranks save their checkpoints at different times, and a run may resume with another number of ranks. A rank that has left
the job keeps a checkpoint without parameters: its env steps count, and its results file continues if it rejoins.
"""

import logging
import shlex
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from mpi4py import MPI

from galampi.analysis.steps_and_times import total
from galampi.analysis.text_format import format_duration
from galampi.errors import UserError
from galampi.gossip.exchange import METHOD_STATE
from galampi.job import Job, Tag, changed_settings, is_among, load_job, parse_job, tagged_settings, take_stored_settings
from galampi.job.earlier_releases import describe_migration
from galampi.policies.stored_policy import checkpoint_path
from galampi.results import Run, open_run, transitions
from galampi.results.checkpoint import load_checkpoint
from galampi.results.file_names import Entry
from galampi.results.job_file import JobFile
from galampi.results.run_folder import job_file_in_sweep
from galampi.results.weighted_mean import WeightedMean
from galampi.results.writer import Position, Restart
from galampi.runtime.errors_of_ranks import on_rank_0, raise_on_all_ranks
from galampi.training.checkpoints.checkpoint_set import finish_replacement, ranks_with_checkpoints, read_newest
from galampi.training.checkpoints.start import ORIGIN_ATTRIBUTES, Start

log = logging.getLogger(__name__)

_COPIED = ("soap_bases", "soap_square_avg")
"""Parts of a learner's state that have no mean, beside bytes: SOAP's bases with the numbers that refer to them."""
_SEEDED_ANEW = ("generator",)
"""Parts that must differ between ranks."""


def resume_run(job: Job, out: Path, comm: MPI.Intracomm) -> tuple[Job, Start]:
    """Return the job, completed by the stored settings, and this rank's starting state. Collective over comm."""
    job, changes, num_ranks, attributes = on_rank_0(comm, partial(_read_job, job, out))
    saved = SavedRanks(out, num_ranks, comm)
    if not job.gossip.traits.one_policy and saved.num_ranks != comm.size:
        raise UserError(
            f"{out}: its {saved.num_ranks} ranks never exchanged parameters (gossip.method is {job.gossip.method!r}), "
            f"so there is no mean for {comm.size} ranks to start from; resume it on {saved.num_ranks}"
        )
    start = saved.start_of(comm.rank, comm.size, changes)
    saved.load_learner(start, job, comm)
    start.parts, start.num_restarts = attributes.get("environment_parts", ""), int(attributes["num_restarts"]) + 1
    start.origin = {key: attributes[key] for key in ORIGIN_ATTRIBUTES if key in attributes}
    if comm.rank == 0 and (done := start.env_steps) < job.total_env_steps:
        run = open_run(out)
        lost = max(total(run, "env_steps") - done, 0)
        log.info("continuing from env step %s; %s env steps after the checkpoints were lost", f"{done:,}", f"{lost:,}")
        _warn_of_dropped_episodes(run)
    return job, start


def _read_job(job: Job, out: Path) -> tuple[Job, str, int, dict[str, Any]]:
    """Return the job completed by the stored settings, its changes, and the run's ranks and attributes. Local."""
    finish_replacement(out / Entry.CHECKPOINT)
    run = open_run(out)
    stored = parse_job(run.job_toml, f"{out}/job.h5")
    job = complete_job(job, stored)
    if migration := describe_migration(run.job_toml):
        log.warning("%s: %s", out, migration)
    return job, describe_changes(stored, job, out), run.num_ranks, dict(run.attributes)


def complete_job(job: Job, stored: Job) -> Job:
    """Return the job with the stored settings that it does not give."""
    for name in job.learner.model_fields_set:
        stored = stored.with_learner(**stored.learner.follow_ups.get(name, {}))
    return take_stored_settings(job, stored)


def _warn_of_dropped_episodes(run: Run) -> None:
    """Warn if the run has trained since its last start or resume, but no episode has ended in that time."""
    started_s = run.ranks[0].restarts["time_s"].max(initial=0.0)
    last_update_s, last_episode_s = (
        max(rank.table(name).read("time_s", start=-1)["time_s"].max(initial=0.0) for rank in run.ranks)
        for name in ("updates", "episodes")
    )
    if last_episode_s <= started_s < last_update_s:
        log.warning(
            "no episode ended in the %s between the last start and its stop, and a resume drops running episodes; "
            "if stops come this often, episodes never end: allow each start more time (Slurm's --time), or shorten "
            "the episodes (environment.max_episode_steps)",
            format_duration(last_update_s - started_s),
        )


def resume_command(out: Path, num_ranks: int) -> str:
    """Return the command that continues a run."""
    return (
        f"{f'mpirun -n {num_ranks} ' * (num_ranks > 1)}python -m galampi train --out {shlex.quote(str(out))} --resume"
    )


def end_without_training(job: Job, out: Path, start: Start) -> None:
    """End the resume of a run that has used up the budget of `job`. Local, on rank 0.

    The run is finished only if it has used up its own budget too: the stored one, or that of its sweep.
    """
    run, job_file = open_run(out), job_file_in_sweep(out)
    if start.is_finished(load_job(job_file) if job_file else parse_job(run.job_toml, f"{out}/job.h5")):
        # A kill after the last checkpoint leaves the status `running`.
        JobFile.set_status(out, "finished")
        return
    used = f"{start.time_s:.1f} s are used, and max_time_s is {job.max_time_s:g}"
    if start.env_steps >= job.total_env_steps:
        used = f"{start.env_steps:,} env steps are done, and total_env_steps is {job.total_env_steps:,}"
    log.warning("%s: nothing to train: %s; the status stays %s", out, used, run.status)


def describe_changes(stored: Job, job: Job, out: Path) -> str:
    """Return the changed settings with their old and new values; raise UserError if one may not change."""
    changed = changed_settings(stored, job)
    allowed = tagged_settings(Tag.RESUMABLE | Tag.NEUTRAL, type(job.learner))
    # Another preset changes many settings, so it is named first.
    for key in sorted(changed, key=lambda key: key != "learner.preset"):
        if not is_among(key, allowed):
            raise UserError(
                f"{out}: {key} was {changed[key][0]!r} and would be {changed[key][1]!r}; it cannot change within a "
                "run: start a new run with another --out"
            )
    return "; ".join(f"{key} {old!r} -> {new!r}" for key, (old, new) in changed.items())


class SavedRanks:
    """Each rank's newest undamaged checkpoint, without its learner; the same on all ranks."""

    def __init__(self, out: Path, num_expected: int, comm: MPI.Intracomm) -> None:
        """Read all checkpoints, some on each rank; raise UserError if one is missing. Collective over comm."""
        ranks, stored = on_rank_0(comm, lambda: (ranks_with_checkpoints(out), transitions.find_files(out)))
        with raise_on_all_ranks(comm):
            own_part = {rank: read_newest(out, rank, stored) for rank in ranks[comm.rank :: comm.size]}
        found = sorted(item for part in comm.allgather(own_part) for item in part.items())
        self.out, self.paths = out, {rank: path for rank, (path, _) in found}
        self.states = {rank: state for rank, (_, state) in found}
        # Ranks that saved last; higher ones had left the job.
        self.num_ranks: int = max((state["num_ranks"] for state in self.states.values()), default=num_expected)
        if missing := sorted({*range(self.num_ranks)} - {*self.states}):
            raise UserError(
                f"{checkpoint_path(out, missing[0])}: missing, and {len(missing)} of {self.num_ranks} ranks have no "
                "checkpoint; restore it, or start from the beginning with --resume=anew, which keeps the old files"
            )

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


def _has_no_mean(name: str, part: np.ndarray) -> bool:
    return name in _COPIED or part.dtype == np.uint8 or (name.startswith(METHOD_STATE) and part.dtype.kind != "f")
