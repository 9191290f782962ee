"""Create a folder for a new run. Refuse folders with results that it would overwrite, or move these aside."""

import itertools
import time
from contextlib import suppress
from pathlib import Path

from galampi.errors import ResultsError, UserError, explain_os_errors
from galampi.results.checkpoint import load_checkpoint
from galampi.results.file_names import PATTERNS, Entry
from galampi.results.reader import RankFile
from galampi.results.schema import JOB_FILE_NAME, RANK_FILE
from galampi.results.transitions import TAKEN, find_files
from galampi.runtime.paths import exists


def new_folder(name: str, *, dry_run: bool = False) -> Path:
    """Create the folder `runs/NAME-DATE-TIME` for a new run, except in a dry run, and return its absolute path."""
    out = first = (Path("runs") / f"{name}-{time.strftime('%Y%m%d-%H%M%S')}").absolute()
    with explain_os_errors(out, "cannot be created"):
        for number in itertools.count(2):
            with suppress(FileExistsError):
                if not dry_run:
                    out.mkdir(parents=True)
                break
            out = first.with_name(f"{first.name}-{number}")
    return out


def has_begun(out: Path) -> bool:
    """Return whether a folder holds a run; True if it is unreadable, so that the next reader reports that."""
    try:
        return exists(out / JOB_FILE_NAME)
    except OSError:
        return True


def rank_files(out: Path) -> list[Path]:
    """Return the results files of ranks in a folder, unfinished ones too."""
    return [path for path in out.iterdir() if RANK_FILE.fullmatch(path.name)]


def newest_checkpoint(out: Path, rank: int) -> Path:
    """Return the path of a rank's newest checkpoint."""
    return out / Entry.CHECKPOINT / f"rank-{rank:04d}.h5"


def has_updates(path: Path) -> bool:
    """Return whether a rank's results file has rows; with thinning the first ones are episodes."""
    rank = RankFile(path, 0)
    return bool(rank.updates.num_rows or rank.episodes.num_rows)


def check_no_orphaned_results(out: Path) -> None:
    """Raise UserError if a folder without job.h5 holds rows, or checkpoints with updates.

    Files left by an interrupted start may be overwritten.
    """
    for path in rank_files(out):
        if path.suffix == ".h5" and path.stat().st_size and has_updates(path):
            raise UserError(f"{out}: holds results of a run whose job.h5 is missing; choose another --out")
    if any(not path.match(TAKEN) for path in find_files(out)):
        raise UserError(f"{out}: holds transitions of a run whose job.h5 is missing; choose another --out")
    if any((out / Entry.LOCAL).glob("task-*.h5")):
        raise UserError(f"{out}: holds local parameters of a run whose job.h5 is missing; choose another --out")
    for name in (Entry.CHECKPOINT, Entry.NEW_CHECKPOINT, Entry.KEPT):
        for path in (out / name).glob("*"):
            if name != Entry.CHECKPOINT or not _is_first_checkpoint(path):
                raise UserError(
                    f"{out}: holds {name}/{path.name}, where a run keeps its checkpoints, and no job.h5; choose "
                    "another --out"
                )


def move_old_run(out: Path) -> Path:
    """Move the files of a run to a new folder `before-1`, `before-2`, ... beside them, and return it. Local."""
    number = 1
    while exists(old := out / f"before-{number}"):
        number += 1
    with explain_os_errors(out):
        old.mkdir()
        for path in [*rank_files(out), *(path for pattern in PATTERNS for path in out.glob(pattern))]:
            path.rename(old / path.name)
    return old


def _is_first_checkpoint(path: Path) -> bool:
    """Return whether a file is a checkpoint before the first update, or an unfinished one."""
    if not RANK_FILE.fullmatch(path.name):
        return False
    try:
        return int(load_checkpoint(path, without=("learner",))["counters"]["update"]) == 0
    except ResultsError, KeyError, TypeError, ValueError:
        return path.suffix == ".part"


def job_file_in_sweep(out: Path) -> Path | None:
    """Return the job file that defines a run of a sweep, SWEEP/jobs/INDEX-NAME.toml; None for any other run."""
    files = (out.parent / "jobs").glob("[0-9]*-*.toml")
    return next((path for path in files if path.stem.partition("-")[2] == out.name), None)
