"""Resume of a stored run: check that the job is compatible, and find the starting state of each rank."""

import logging
import shlex
from functools import partial
from pathlib import Path
from typing import Any

from mpi4py import MPI

from galampi.analysis.statistics import total
from galampi.analysis.text_format import format_duration
from galampi.errors import UserError
from galampi.job import Job, Tag, changed_settings, is_among, load_job, parse_job, tagged_settings, take_stored_settings
from galampi.job.earlier_releases import describe_migration
from galampi.results import Run, open_run
from galampi.results.job_file import JobFile
from galampi.results.run_folder import job_file_in_sweep
from galampi.runtime.errors_of_ranks import on_rank_0
from galampi.training.checkpoints.checkpoint_set import finish_replacement
from galampi.training.checkpoints.saved_ranks import SavedRanks
from galampi.training.checkpoints.start import ORIGIN_ATTRIBUTES, Start

log = logging.getLogger(__name__)


def resume_run(job: Job, out: Path, comm: MPI.Intracomm) -> tuple[Job, Start]:
    """Return the job, completed by the stored settings, and this rank's starting state. Collective over comm."""
    job, changes, num_ranks, attributes = on_rank_0(comm, partial(_read_job, job, out))
    saved = SavedRanks.read(out, num_ranks, comm)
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
    finish_replacement(out / "checkpoint")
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
