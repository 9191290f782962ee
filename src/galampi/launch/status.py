"""The command `status`: the state of runs and sweeps."""

import time
from collections.abc import Sequence
from pathlib import Path

from galampi import exit_codes
from galampi.errors import UnreadableError
from galampi.job.parsing import SUBMITTED_JOBS
from galampi.launch import sweep_folder
from galampi.launch.plans.runs_folder import expand_experiments
from galampi.launch.run_state import mark_failed, run_state
from galampi.results.schema import JOB_FILE_NAME


def describe_folders(folders: Sequence[Path], *, failed: bool) -> tuple[str, int]:
    """Return the text that `status` prints, and its exit code."""
    lines, code = [], exit_codes.OK
    for path in sweep_folder.runs_among(expand_experiments(folders)):
        folder = path.parent if path.name == JOB_FILE_NAME else path
        try:
            if sweep_folder.is_sweep(folder):
                runs = sweep_folder.read_sweep(folder)
                lines.append(sweep_folder.table(runs))
                code = max(code, sweep_folder.exit_code(runs))
            elif sweep_folder.run_folders(folder):  # Empty for SWEEP/logs and the like, which `SWEEP/*` names too.
                if failed:
                    mark_failed(folder)
                state = run_state(folder)
                lines.append(_describe_run(folder, state))
                code = max(code, exit_codes.BY_RUN_STATE[state])
        except UnreadableError as error:
            lines.append(str(error))
            code = max(code, exit_codes.USER_ERROR)
    return "\n".join(lines), code


def _describe_run(out: Path, state: str) -> str:
    if state == "missing":
        submitted = ", submitted but not begun: `squeue --me` says whether its job waits"
        return f"{out}: missing: no job.h5 there{submitted if any(out.glob(SUBMITTED_JOBS)) else ''}"
    written_s = [path.stat().st_mtime for path in out.glob("rank-*.h5")]
    if state == "running" and written_s:
        return f"{out}: running or killed; last wrote {max(0.0, time.time() - max(written_s)):.0f} s ago"
    return f"{out}: {state}"
