"""Kills a job, or stops one of its ranks, on schedule.

    python benchmarks/faults.py FAULTS OUT COMMAND ...

FAULTS is a JSON list of `Fault`, such as '[{"kind": "kill", "after": 0.3}]'. The script starts the command, which must
train in OUT with `--resume auto`. It applies each fault when the run has got that far, restarts a killed job, and ends
with the command's exit code. It writes the effects to OUT/faults.json.
"""

import json
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from types import FrameType
from typing import Any, Literal

import psutil

from galampi.errors import ResultsError
from galampi.job import parse_job
from galampi.results import open_run
from galampi.results.atomic_files import replace_text
from galampi.runtime.stop_signals import STOP_SIGNALS

_PERIOD_S = 0.2
_WRITE_PERIOD_S = 2.0


def stop_for(process_id: int, seconds: float, after_s: float = 0.0) -> subprocess.Popen[bytes]:
    """Stop a process for some seconds, from a shell of its own, so that a process can also stop itself."""
    script = f"sleep {after_s}; kill -STOP {process_id}; sleep {seconds}; kill -CONT {process_id}"
    return subprocess.Popen(["sh", "-c", script], start_new_session=True)


def kill_with_children(process: subprocess.Popen[Any]) -> None:
    """Kill a process and all that it has started, and wait until they have ended.

    Launchers start ranks in new sessions, so no process group has them all.
    """
    children = psutil.Process(process.pid).children(recursive=True)
    process.kill()
    for child in children:
        with suppress(psutil.NoSuchProcess):
            child.kill()
    process.wait()
    psutil.wait_procs(children, timeout=20)


@dataclass(frozen=True)
class Fault:
    """A fault that happens to a job once."""

    # `kill` sends SIGKILL to all processes of the job and restarts it; `stop` stops its last rank.
    kind: Literal["kill", "stop"]
    after: float  # Share of the env steps after which it happens.
    stop_s: float = 10.0  # Duration of a stop, s.


@dataclass
class FaultReport:
    """The effect of faults on a run."""

    wall_s: float = 0.0  # Time the job ran, all its starts together, s.
    num_faults: int = 0  # Number of faults that happened.
    lost_env_steps: int = 0  # Env steps that were stored and had to be repeated.
    faults: str = ""  # The planned faults as `faults_to_json` writes them.


def faults_to_json(faults: Sequence[Fault]) -> str:
    """Write faults as JSON."""
    return json.dumps([asdict(fault) for fault in faults])


def read_fault_report(out: Path) -> FaultReport | None:
    """Read the effect of faults on a run; None if it was not started by this program."""
    try:
        return FaultReport(**json.loads((out / "faults.json").read_text()))
    except FileNotFoundError:
        return None


def run_with_faults(faults: Sequence[Fault], out: Path, command: Sequence[str]) -> int:
    """Run the command of a job, apply each fault when it is due, and return the exit code.

    A job that was interrupted resumes with the remaining faults.
    """
    report = read_fault_report(out) or FaultReport()
    report.faults = faults_to_json(faults)
    left = sorted(faults, key=lambda fault: fault.after)[report.num_faults :]
    signals: list[int] = []
    process, written_s = subprocess.Popen(command), time.monotonic()

    def forward_signal(number: int, frame: FrameType | None) -> None:
        signals.append(number)
        process.send_signal(number)

    def write_report() -> None:
        nonlocal written_s
        report.wall_s += time.monotonic() - written_s
        written_s = time.monotonic()
        if (out / "job.h5").exists():
            replace_text(out / "faults.json", json.dumps(asdict(report)) + "\n")

    for number in STOP_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:  # Ignored signals stay ignored, as under `nohup`.
            signal.signal(number, forward_signal)
    while process.poll() is None:
        env_steps, budget = progress = _read_progress(out)
        if left and budget and env_steps >= left[0].after * budget and not signals:
            report.num_faults += 1
            # Record the fault first, so that it is not repeated when an interrupted job resumes.
            write_report()
            fault = left.pop(0)
            if fault.kind == "stop":
                processes = [psutil.Process(process.pid), *psutil.Process(process.pid).children(recursive=True)]
                if ranks := [each for each in processes if _is_rank(each)]:
                    stop_for(ranks[-1].pid, fault.stop_s).wait()
                continue
            kill_with_children(process)
            process = subprocess.Popen(command)
            # The files of the killed job stay until the new one replaces them.
            while process.poll() is None and _read_progress(out) in ((0, 0), progress):
                time.sleep(_PERIOD_S)
            report.lost_env_steps += max(0, env_steps - _read_progress(out)[0])
        if time.monotonic() - written_s > _WRITE_PERIOD_S:
            write_report()
        time.sleep(_PERIOD_S)
    write_report()
    return process.returncode


def _is_rank(process: psutil.Process) -> bool:
    """Whether a process is a rank, and not a launcher or a process of simulators."""
    with suppress(psutil.Error, ValueError):
        python, *words = process.cmdline()
        return words[:3] == ["-m", "galampi", "train"] and Path(python).name.startswith("python")
    return False


def _read_progress(out: Path) -> tuple[int, int]:
    """Return the env steps of all ranks so far, and `total_env_steps`; zeros while there are no files."""
    try:
        run = open_run(out)
        env_steps = sum(int(steps[-1]) for rank in run.ranks if len(steps := rank.updates["env_steps"]))
        return env_steps, parse_job(run.job_toml, str(out)).total_env_steps
    except ResultsError, FileNotFoundError:
        return 0, 0


if __name__ == "__main__":
    planned, out, *command = sys.argv[1:]
    sys.exit(run_with_faults([Fault(**each) for each in json.loads(planned)], Path(out), command))
