"""Jobs and batch files that come with this package."""

import shutil
from pathlib import Path

from galampi.errors import JobError, UserError, explain_os_errors, shorten
from galampi.job.error_messages import did_you_mean
from galampi.runtime.paths import expand_path

# In a checkout both are links to folders at its top.
JOBS = Path(__file__).parents[1] / "jobs"
BATCH_FILES = Path(__file__).parents[1] / "slurm"
DEFAULT_JOB = JOBS / "cartpole-a2c.toml"
"""Job of every command that names none."""


def shipped_jobs() -> dict[str, Path]:
    """Return the file of every job that comes with this package, by its name."""
    return {path.stem: path for path in sorted(JOBS.glob("*.toml"), key=lambda path: path.stem)}


def find_job(text: str) -> Path:
    """Return the path of a job file, a sweep or an experiment, or the file of the shipped job of this name."""
    path, jobs = expand_path(text), shipped_jobs()
    # The folder of a run may have the name of its job.
    if path.is_file() or (path / "jobs").is_dir() or (path / "plan.toml").is_file():
        return path
    if path.suffix or path.name != text:
        return path
    if text not in jobs:
        # The id of an environment resembles the names of its jobs.
        hint = "; an environment is given by --environment.id" if "-v" in text else did_you_mean(text, list(jobs))
        raise JobError(f"{shorten(text)}: no such file, and not the name of a job that `galampi jobs` lists{hint}")
    return jobs[text]


def describe_jobs() -> str:
    """Return a line for each shipped job: its name and the first line of its file."""
    jobs = shipped_jobs()
    width = max(map(len, jobs))
    lines = {name: path.read_text(encoding="utf-8").partition("\n")[0] for name, path in jobs.items()}
    return "\n".join(f"{name:{width}}  {line.removeprefix('# ')}" for name, line in lines.items())


def copy_shipped(folder: Path) -> None:
    """Copy the shipped jobs, with the modules they name, to `folder/jobs`, and the batch files to `folder/slurm`."""
    copies = {folder / "jobs": JOBS, folder / "slurm": BATCH_FILES}
    for copy in copies:
        if copy.exists():
            raise UserError(f"{copy}: exists already; choose another folder")
    with explain_os_errors(folder):
        for copy, original in copies.items():
            shutil.copytree(original, copy, copy_function=shutil.copyfile, ignore=shutil.ignore_patterns("__pycache__"))
