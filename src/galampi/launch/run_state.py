"""The state of a run, from its files alone. Batch files ask for it, so it imports neither torch nor MPI."""

import time
from pathlib import Path

from galampi import exit_codes
from galampi.errors import ResultsError, UnreadableError, explain_os_errors
from galampi.results import open_run
from galampi.results.file_lock import is_lock_held
from galampi.results.job_file import JobFile
from galampi.runtime.paths import exists

_LOCK_TIMEOUT_S = 5.0


def run_state(out: Path) -> str:
    """Return the status in the run's job.h5, or `missing`; a run whose job was killed still says `running`.

    Raises:
        UnreadableError: No permission to read the files.
    """
    try:
        with explain_os_errors(out, "cannot be read", UnreadableError):
            if not exists(out / "job.h5"):
                return "missing"
            status = str(open_run(out).status)
    except UnreadableError:
        raise
    except ResultsError:
        return "failed"
    return status if status in exit_codes.BY_RUN_STATE else "failed"


def mark_failed(out: Path) -> None:
    """Record that the job of a run has failed, unless the run never began or another job trains it."""
    if run_state(out) not in ("running", "stopped"):
        return
    # Ranks that are ending hold the lock for a moment.
    deadline_s = time.monotonic() + _LOCK_TIMEOUT_S
    while is_lock_held(out / "lock"):
        if time.monotonic() >= deadline_s:
            return
        time.sleep(0.1)
    with explain_os_errors(out):
        JobFile.set_status(out, "failed")
