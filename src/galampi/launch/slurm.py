"""Slurm's commands: submit a job, ask for the states of jobs and for the limit of job arrays.

Batch files come with this package, or from the folder that GALAMPI_SLURM names. Options on the command line of `sbatch`
override their `#SBATCH` lines. Nothing is passed through a shell.
"""

import argparse
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from galampi.errors import UserError
from galampi.job.shipped_files import BATCH_FILES
from galampi.launch.squeue import squeue

HELD = ("REQUEUE_HOLD", "RESV_DEL_HOLD", "SPECIAL_EXIT")
"""States of jobs that stay in the queue until they are released."""
WAITING = ("PENDING", "EXPEDITING", "REQUEUED", "REQUEUE_FED", *HELD)
"""States of jobs that wait in the queue, for the first time or again."""
ENDED = (
    *("BOOT_FAIL", "CANCELLED", "COMPLETED", "DEADLINE", "FAILED", "NODE_FAIL", "OUT_OF_MEMORY", "PREEMPTED"),
    *("REVOKED", "TIMEOUT"),
)
"""Final states of jobs. A job that neither waits nor has ended has nodes."""

Resources = Mapping[str, Any]
"""Values of the options of `submit` that were given, by name; the batch file has the others.

`sbatch_options` are further options of sbatch, passed on unchanged. They override all others.
"""
OPTIONS = {
    "nodes": "--nodes={}",
    "ntasks_per_node": "--ntasks-per-node={}",
    "cpus_per_task": "--cpus-per-task={}",
    "time": "--time={}",
    "partition": "--partition={}",
    "account": "--account={}",
    "nodelist": "--nodelist={}",
    "gpus": "--gres=gpu:{}",
    "notice_s": "--signal=B:USR1@{}",
    "chain": "--no-requeue",
}
"""Template of the sbatch option for each option of `submit`."""
VARIABLES = {
    "launcher": "GALAMPI_LAUNCHER",
    "mpi": "GALAMPI_MPI",
    "save_signal": "GALAMPI_SIGNAL",
    "max_restarts": "GALAMPI_MAX_RESTARTS",
}
"""Environment variable of the batch file for each option of `submit`."""

_DEFAULT_ARRAY_SIZE = 1001
_EARLY_SIGNAL_S = 60
"""Maximum time by which Slurm sends a signal earlier than `--signal` asks (`man sbatch`)."""
_SBATCH_VARIABLES = {"SBATCH_TIMELIMIT": "--time", "SBATCH_SIGNAL": "--signal"}
# A busy controller may accept a job and answer too late.
_UNANSWERED = re.compile(
    "timed out|zero bytes|unexpected message|reset by peer|(send|recv|receive|shutdown) (operation|failure)",
    re.IGNORECASE,
)


class UnansweredError(UserError):
    """sbatch got no answer; Slurm may have accepted the job."""


class QueueError(UserError):
    """squeue failed, so the states of jobs are unknown."""


@dataclass(frozen=True, kw_only=True)
class Submission:
    """One call of sbatch."""

    script: Path
    name: str
    log: str  # With Slurm's patterns, such as %j.
    resources: Resources = field(default_factory=dict)
    arguments: Sequence[str] = ()  # Arguments of the batch file.
    array: str | None = None  # Indices of a job array, as Slurm writes them.
    number_in_chain: int = 1
    after: str | None = None  # ID of the previous job in the chain.


def sbatch_arguments(submission: Submission) -> list[str]:
    """Return the argument list of sbatch, its own name first. Pure."""
    resources = submission.resources
    # sbatch uses the last value of a repeated option, so the user's value and ours are joined.
    export, others = _take_option(resources.get("sbatch_options", ()), "--export")
    dependency, others = _take_option(others, "--dependency", "-d")
    exported = [f"{VARIABLES[name]}={resources[name]}" for name in VARIABLES if name in resources]
    if "chain" in resources:
        exported.append(f"GALAMPI_CHAIN={submission.number_in_chain}/{resources['chain']}")
    # Some sites export nothing by default. NONE exports nothing else only while it stands alone.
    if not exported or export.upper() not in ("NONE", "NIL"):
        exported.insert(0, export or "ALL")
    if submission.after and "?" in dependency:
        # sbatch allows "," (all) or "?" (any), not both. The first job of the chain has waited for the user's jobs.
        dependency = ""
    dependencies = ",".join(filter(None, [dependency, submission.after and f"afterany:{submission.after}"]))
    return [
        "sbatch",
        "--parsable",
        f"--job-name={submission.name}",
        *([f"--array={submission.array}"] if submission.array is not None else []),
        *_options(resources),
        f"--export={','.join(exported)}",
        *([f"--dependency={dependencies}"] if dependencies else []),
        f"--output={submission.log}",
        *others,
        str(submission.script),
        *submission.arguments,
    ]


def _options(resources: Resources) -> list[str]:
    return [template.format(resources[name]) for name, template in OPTIONS.items() if name in resources]


def _take_option(words: Sequence[str], *names: str) -> tuple[str, list[str]]:
    """Return the last value of an option of sbatch, '' if it is not given, and the other words."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument(*names, dest="value", nargs="?", default="")
    found, others = parser.parse_known_args(words)
    return found.value or "", others


class Notice(NamedTuple):
    """The signal that Slurm sends before the time limit of a job: to the batch file, or to the steps."""

    signal: str = "TERM"
    before_s: int = 0
    to_batch: bool = False


def _all_options(script: Path, resources: Resources) -> list[str]:
    """Return the options of sbatch: of the batch file, its environment variables and the command; later ones win."""
    # sbatch reports a file that cannot be read.
    text = script.read_text(encoding="utf-8", errors="replace") if os.access(script, os.R_OK) else ""
    in_script = " ".join(re.findall(r"^#SBATCH (.*?)(?: #.*)?$", text, re.MULTILINE)).split()
    in_environment = [f"{option}={os.environ[name]}" for name, option in _SBATCH_VARIABLES.items() if os.getenv(name)]
    return [*in_script, *in_environment, *_options(resources), *resources.get("sbatch_options", ())]


def count_ranks(script: Path, resources: Resources) -> int:
    """Return the number of ranks that a job asks for; for a range of nodes, the smallest."""
    words = _all_options(script, resources)

    def number(*names: str) -> int:
        found = re.match(r"\d+", _take_option(words, *names)[0])
        return int(found[0]) if found else 0

    return number("--ntasks", "-n") or max(number("--nodes", "-N"), 1) * max(number("--ntasks-per-node"), 1)


def check_time_limit(script: Path, resources: Resources) -> Notice:
    """Refuse a time limit that is not longer than the notice before it, and return the notice.

    With such a limit every job would stop as it starts.
    """
    words = _all_options(script, resources)
    time, words = _take_option(words, "--time", "-t")
    min_time, signal = _take_option(words, "--time-min")[0], _take_option(words, "--signal")[0]
    found = re.fullmatch(r"(?:([RB]+):)?(\w+)(?:@(\d+))?", signal)
    notice = Notice(found[2], int(found[3] or 60), "B" in (found[1] or "")) if found else Notice()
    for option, limit in (("--time", time), ("--time-min", min_time)):
        if notice.before_s and 0 < _limit_s(limit) <= notice.before_s + _EARLY_SIGNAL_S:
            raise UserError(
                f"{option} is {limit}, {_limit_s(limit)} s; must be longer than the notice before it, "
                f"{notice.before_s} s (--notice-s, else --signal in {script}), plus {_EARLY_SIGNAL_S} s by which "
                "Slurm may send it early"
            )
    return notice


def _limit_s(time: str) -> int:
    """Return a time limit of Slurm in seconds, rounded up to minutes as Slurm does; 0 if there is none."""
    if not re.fullmatch(r"(\d+-)?\d+(:\d+){0,2}", time):
        return 0
    days, dash, clock = time.rpartition("-")
    # Minutes, minutes:seconds or hours:minutes:seconds; after days hours, hours:minutes or hours:minutes:seconds.
    units_s = (3600, 60, 1) if dash or clock.count(":") == 2 else (60, 1)
    seconds = sum(int(number) * unit_s for number, unit_s in zip(clock.split(":"), units_s, strict=False))
    return int(days or 0) * 86_400 + -(-seconds // 60) * 60


def batch_file(name: str) -> Path:
    """Return the path of a batch file."""
    path = _batch_folder() / name
    if not path.is_file():
        raise UserError(f"GALAMPI_SLURM is {path.parent}; must be a folder of batch files, and holds no {name}")
    return path


def _batch_folder() -> Path:
    named = os.environ.get("GALAMPI_SLURM")
    return Path(named).absolute() if named else BATCH_FILES


def log_pattern(path: Path) -> str:
    """Return a path as a pattern of Slurm's log names, in which only % has a meaning."""
    return str(path).replace("%", "%%")


def slug(text: str) -> str:
    """Return a text that is safe as part of a file name and of Slurm's patterns."""
    return re.sub(r"[^A-Za-z0-9._-]+", "-", text).strip("-.")[:100] or "job"


def describe_submission(job_ids: Sequence[str], out: Path, submission: Submission) -> str:
    """Return instructions for following and cancelling a submitted job or chain."""
    numbers, clusters = zip(*(job_id.partition(";")[::2] for job_id in job_ids), strict=True)
    where = f" --clusters={clusters[0]}" if clusters[0] else ""
    ids = " ".join(numbers)
    log = _take_option(submission.resources.get("sbatch_options", ()), "--output", "-o")[0] or submission.log
    # A shell wildcard stands for numbers that vary: tasks of an array, jobs of a chain.
    values = {"%%": "%", "%A": numbers[0], "%j": numbers[0] if len(numbers) == 1 else "\0", "%a": "\0"}
    parts = re.sub("%[%Aja]", lambda found: values[found[0]], log).split("\0")
    return (
        f"submitted job{'s' * (len(numbers) > 1)} {ids}; its run will be {out}\n"
        f"  in the queue   squeue{where} -j {','.join(numbers)}\n"
        f"  how far it is  python -m galampi status {shlex.quote(str(out))}\n"
        f"  its log        tail -f {'*'.join(shlex.quote(part) if part else '' for part in parts)}\n"
        f"  to end it      scancel{where} {ids}"
    )


def clean_environment() -> dict[str, str]:
    """Return the environment without the variables of the job or rank that this process belongs to.

    sbatch would pass them on, and the new job would take another job's restart count or array task for its own.
    """
    needed = {"SLURM_CONF", "SLURM_CLUSTERS"}
    foreign = ["PMI_", "PMIX_", "OMPI_COMM_WORLD_"]
    if "SLURM_JOB_ID" in os.environ:
        foreign += ["SLURM_", "SLURMD_"]
    return {name: value for name, value in os.environ.items() if name in needed or not name.startswith(tuple(foreign))}


def sbatch(arguments: Sequence[str]) -> str:
    """Submit a job, and return its number; `NUMBER;CLUSTER` for a job of another cluster.

    Raises:
        UnansweredError: Slurm did not answer in time, and may have accepted the job.
        UserError: sbatch is missing or refuses.
    """
    environment = clean_environment()
    # The job uses the same python, and a batch file finds requeue.sbatch beside it.
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"
    environment["GALAMPI_SLURM"] = str(_batch_folder())
    try:
        done = subprocess.run(arguments, capture_output=True, text=True, check=False, env=environment)
    except FileNotFoundError:
        raise UserError("sbatch is missing; submit from a login node of a Slurm cluster, or use --dry-run") from None
    message = " ".join(done.stderr.split())
    if done.returncode and _UNANSWERED.search(message):
        raise UnansweredError(f"sbatch got no answer: {message}; `squeue --me` shows whether the job was queued")
    if done.returncode:
        raise UserError(f"sbatch refused: {message or f'it ended with exit code {done.returncode}'}")
    # A site's plugins may print other lines before the number.
    number = re.search(r"^(\d+(?:;\S+)?)\s*\Z", done.stdout, re.MULTILINE)
    if number is None:
        raise UserError(f"sbatch has submitted nothing: {message or ' '.join(done.stdout.split())}")
    return number[1]


def job_states(job_ids: Iterable[str], cluster: str = "") -> list[tuple[str, str, str]]:
    """Return number, array task (`N/A` without an array) and state of each of these jobs that Slurm still knows.

    Raises:
        QueueError: squeue does not answer.
        UserError: squeue is missing.
    """
    jobs = f"--jobs={','.join(job_ids)}", *([f"--clusters={cluster}"] if cluster else [])
    try:
        done = squeue("--array", "--states=all", "--format=%F %K %T", *jobs)
    except FileNotFoundError:
        raise UserError("squeue is missing; only Slurm knows which runs wait or run") from None
    # "Invalid job id" means that Slurm has forgotten the only requested job.
    if done.returncode and "Invalid job id" not in done.stderr:
        raise QueueError(f"squeue refused: {' '.join(done.stderr.split())}")
    # With --clusters squeue prints the name of the cluster too.
    return re.findall(r"^(\d+) (\S+) (\w+)\s*$", done.stdout, re.MULTILINE)


def max_array_tasks() -> int:
    """Return the largest number of tasks in a job array; their indices stay below it too."""
    try:
        config = subprocess.run(["scontrol", "show", "config"], capture_output=True, text=True, check=False).stdout
    except FileNotFoundError:
        config = ""
    limits = re.findall(r"\b(MaxArraySize|max_array_tasks)\s*=\s*(\d+)", config, re.IGNORECASE)
    limit, name = min(((int(number), name) for name, number in limits), default=(_DEFAULT_ARRAY_SIZE, ""))
    if limit == 0:
        raise UserError(
            f"this cluster allows no job arrays ({name} is 0); submit one job for each run, or train the sweep inside "
            "one job with `python -m galampi sweep`"
        )
    return limit
