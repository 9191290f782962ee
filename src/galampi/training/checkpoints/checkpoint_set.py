"""The checkpoints of all ranks, `OUT/checkpoint/`: read them, and replace them when the number of ranks changes."""

import logging
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from mpi4py import MPI

from galampi.errors import ResultsError, UnreadableError
from galampi.policies.stored_policy import checkpoint_path
from galampi.results import RankFile, transitions
from galampi.results.atomic_files import make_folder, sync, verify_checksum
from galampi.results.checkpoint import RankState, load_checkpoint, save_checkpoint
from galampi.results.file_names import Entry
from galampi.results.old_checkpoints import previous_checkpoint
from galampi.results.schema import LEFT_JOB, RANK_FILE, rank_file_name
from galampi.results.writer import Position, RankWriter, Restart
from galampi.runtime.errors_of_ranks import on_rank_0, raise_on_all_ranks
from galampi.runtime.paths import exists

log = logging.getLogger(__name__)

_REPLACED = ".replaced-checkpoint-"


def ranks_with_checkpoints(out: Path) -> list[int]:
    """Return the ranks that have a checkpoint, newest or previous."""
    return sorted({*_ranks_in(out / Entry.CHECKPOINT), *_ranks_in(out / Entry.CHECKPOINT / "previous")})


def read_newest(out: Path, rank: int, stored: Sequence[Path] = ()) -> tuple[Path, dict[str, Any]]:
    """Return path and state (without the learner) of a rank's checkpoint; use the previous one if it is damaged.

    The counters include later env steps whose transitions are in the rank's files among `stored`. Their number is in
    `unlearnt_env_steps`.
    """
    path = checkpoint_path(out, rank)
    try:
        state = _read_counters(path)
    except ResultsError as error:
        previous = previous_checkpoint(path)
        # A file that the system refuses to read may be undamaged.
        if isinstance(error, UnreadableError) or not exists(previous):
            raise
        log.warning("%s; using the previous checkpoint", error)
        path, state = previous, _read_counters(previous)
    env_steps = transitions.count_env_steps([each for each in stored if transitions.rank_of(each) == rank])
    state["unlearnt_env_steps"] = max(env_steps - state["counters"]["env_steps"], 0)
    if state["unlearnt_env_steps"]:
        _keep_later_rows(RankFile(out / rank_file_name(rank), rank), state, env_steps)
        state["counters"]["env_steps"] = env_steps
    return path, state


def _read_counters(path: Path) -> dict[str, Any]:
    """Return the state of a checkpoint without the learner; raise ResultsError if any part of it is damaged."""
    verify_checksum(path)
    return load_checkpoint(path, without=("learner",))


def _keep_later_rows(file: RankFile, state: dict[str, Any], env_steps: int) -> None:
    """Move the counters and the position of a checkpoint to the last row of its rank within `env_steps`."""
    num_updates = int((file.updates["env_steps"] <= env_steps).sum())
    if num_updates > state["position"]["num_updates"]:
        row = file.updates.read("time_s", *state["counters"], start=num_updates - 1, stop=num_updates)
        last = {name: values.item() for name, values in row.items()}
        time_s = last.pop("time_s")
        num_others = (int((table["time_s"] <= time_s).sum()) for table in (file.episodes, file.sketches))
        state.update(time_s=time_s, counters=last, position=Position(num_updates, *num_others)._asdict())


def replace_checkpoints(out: Path, own: RankState, comm: MPI.Intracomm) -> None:
    """Replace all checkpoints after the number of ranks has changed; `own` is this rank's state. Collective over comm.

    A kill at any point leaves one complete set, old or new, for `finish_replacement`. A rank that has left the job
    keeps a checkpoint with its counters. Its results file is cut back to that checkpoint.
    """
    old, new = out / Entry.CHECKPOINT, out / Entry.NEW_CHECKPOINT

    def save_retired_ranks() -> None:
        shutil.rmtree(new, ignore_errors=True)
        make_folder(new)
        stored = transitions.find_files(out)
        for rank in _ranks_in(old):
            if rank >= comm.size:
                state = read_newest(out, rank, stored)[1]
                if state["num_ranks"]:
                    _remove_later_rows(out, rank, state, comm.size)
                save_checkpoint(new / checkpoint_path(out, rank).name, {**state, "learner": {}, "num_ranks": 0})

    def replace() -> None:
        _move_other_files(old, new)
        (new / "complete").touch()
        sync(new)
        finish_replacement(old)

    on_rank_0(comm, save_retired_ranks)
    with raise_on_all_ranks(comm):
        save_checkpoint(new / checkpoint_path(out, comm.rank).name, own)
    on_rank_0(comm, replace)


def finish_replacement(folder: Path) -> None:
    """Finish or undo a replacement of checkpoints that was interrupted."""
    new = folder.with_name(Entry.NEW_CHECKPOINT)
    if exists(new) and exists(folder) and not exists(new / "complete"):
        _move_other_files(new, folder)
        shutil.rmtree(new)
    elif exists(new):
        if exists(folder):
            # Renamed first, because a network file system may refuse to delete files that another process reads.
            folder.rename(tempfile.mkdtemp(prefix=_REPLACED, dir=folder.parent))
        new.rename(folder)
        sync(folder.parent)  # A power loss must not keep the deletion below and undo this.
    (folder / "complete").unlink(missing_ok=True)
    for replaced in folder.parent.glob(f"{_REPLACED}*"):
        shutil.rmtree(replaced, ignore_errors=True)


def _remove_later_rows(out: Path, rank: int, state: dict[str, Any], num_ranks: int) -> None:
    """Remove the rows that a rank wrote after its last checkpoint, and record that it has left the job."""
    RankWriter(
        out / rank_file_name(rank),
        rank=rank,
        resume_at=Position(**state["position"]),
        restart=Restart(
            update=state["counters"]["update"],
            time_s=state["time_s"],
            reason=f"{LEFT_JOB}, which continued with {num_ranks} ranks",
            weights_restarted=True,
        ),
    ).close()


def _ranks_in(folder: Path) -> list[int]:
    """Return the ranks of the checkpoints in a folder. Ignore files with other names, such as a user's copies."""
    paths = (path for path in folder.glob("rank-*.h5") if RANK_FILE.fullmatch(path.name))
    return sorted(int(path.stem.removeprefix("rank-")) for path in paths)


def _move_other_files(source: Path, target: Path) -> None:
    """Move the files that a user keeps among the checkpoints, such as copies."""
    for path in source.iterdir():
        if path.name != "previous" and not RANK_FILE.fullmatch(path.name):
            path.rename(target / path.name)
