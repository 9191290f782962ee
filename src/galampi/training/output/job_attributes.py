"""The attributes of job.h5: the job, its machines, and the versions of its code."""

import platform
import subprocess
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path

from mpi4py import MPI

from galampi.job import dump_job, hash_imported_modules
from galampi.results.job_file import JobFile
from galampi.results.schema import TASK_NAMES
from galampi.runtime.processor_name import processor_name
from galampi.training.rank import Rank

_PACKAGES = ("galampi", "torch", "mpi4py", "h5py", "gymnasium", "ale-py", "numpy")


def write_job_file(rank: Rank, argv: Sequence[str]) -> None:
    """Write job.h5. Local, on rank 0."""
    attributes = {
        "job_toml": dump_job(rank.job.with_environment(allow_changed_code=False)),
        "argv": list(argv),
        "num_restarts": rank.start.num_restarts,
        "hostnames": rank.hostnames,
        "processor": processor_name(),
        "num_parameters": rank.learner.parameters.size,
        "num_optimizer_steps": rank.learner.num_steps,
        "precision": rank.precision,
        "device": rank.device,
        "global_generators": "random, numpy.random and torch seeded on every rank",
        **rank.start.origin,
        **({TASK_NAMES: names} if (names := rank.job.environment.task_names) else {}),
        **{f"environment_{key}": value for key, value in rank.simulators.description.items()},
        "modules": [f"{name} {source}" for name, source in hash_imported_modules(rank.job).items()],
        **{f"{package.replace('-', '_')}_version": version(package) for package in _PACKAGES},
        "python_version": platform.python_version(),
        "mpi_library": " ".join(MPI.Get_library_version().rstrip("\0").split())[:200],
        "git_commit": _git_commit(),
    }
    JobFile.create(rank.out, attributes, rank.comm.size)


def _git_commit() -> str:
    """Return the git commit of this package; '' if it does not run from a git checkout."""
    file = Path(__file__)

    def git(*words: str) -> str:
        command = ["git", "-C", str(file.parent), *words]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()

    try:
        # Fails if the package is installed within the checkout of another project.
        git("ls-files", "--error-unmatch", file.name)
        return git("rev-parse", "HEAD")
    except (OSError, subprocess.CalledProcessError):
        return ""
