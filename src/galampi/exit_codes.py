"""Exit codes of all commands. Batch files and users' scripts rely on these values."""

OK = 0
"""The command succeeded; a run is finished."""
FAILED = 1
"""A run or a check failed, a rank was lost, or galampi has a bug."""
USER_ERROR = 2
"""Bad input (`UserError`). For `status`: the run is missing or unreadable."""
STOPPED = 3
"""A signal stopped the job. If training had begun, the run is saved and can be resumed."""
PARTIAL = 4
"""`train` ended without some silent ranks; the other ranks have saved."""
UNFINISHED = 4
"""For `status` and `sweep`: a run is still running, was killed, or has yet to be trained."""
INTERRUPTED = 130
"""Ctrl-C with nothing to save: 128 + SIGINT, as in shells."""

BY_RUN_STATE = {
    "finished": OK,
    "failed": FAILED,
    "missing": USER_ERROR,
    "stopped": STOPPED,
    "partial": STOPPED,
    "running": UNFINISHED,
}
"""Exit code of `status` for each state of a run, and of `train` when it returns an outcome."""
