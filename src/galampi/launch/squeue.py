"""Slurm's command `squeue`. It needs only the standard library, because `requeue/` calls it too."""

import os
import subprocess


def squeue(*options: str) -> subprocess.CompletedProcess[str]:
    """List jobs, also those that a hidden partition or the user's `SQUEUE_*` variables would leave out."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SQUEUE_")}
    command = "squeue", "--noheader", "--all", *options
    return subprocess.run(command, capture_output=True, errors="replace", check=False, env=environment)
