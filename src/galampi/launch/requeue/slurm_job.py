"""The Slurm job that this process belongs to: its signals, its launcher, and its way back to the queue."""

import os
import re
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime

from galampi.exit_codes import OK, STOPPED
from galampi.launch.squeue import squeue

_MAX_REFUSALS, _RETRY_S = 3, 5
_PREEMPTION_S = 2


class SlurmJob:
    """One start of a batch job.

    Attributes:
        num_restarts: Number of earlier starts, or of earlier jobs in a chain.
        is_chained: Whether the job belongs to a chain (`submit --chain`), whose next job replaces a requeue.
        is_signalled: Whether Slurm has asked the job to save.
    """

    def __init__(self, out: str) -> None:
        """Catch Slurm's signals from now on; `out` is the run folder."""
        self._out, self._id = out, os.environ["SLURM_JOB_ID"]
        # One task of an array has the array's own number, and a requeue by that number would requeue all tasks.
        if self._id == os.getenv("SLURM_ARRAY_JOB_ID"):
            self._id += f"_{os.environ['SLURM_ARRAY_TASK_ID']}"
        # A job that is submitted from inside this one must not inherit these two.
        self.is_signalled, chain = bool(os.environ.pop("GALAMPI_TOLD", "")), os.environ.pop("GALAMPI_CHAIN", "")
        self.is_chained = bool(chain)
        self._goes_on: bool | None = None
        self._launcher: subprocess.Popen[bytes] | None = None
        self._save_signal = signal.Signals[f"SIG{(os.getenv('GALAMPI_SIGNAL') or 'USR1').removeprefix('SIG')}"]
        self.num_restarts = int(os.getenv("SLURM_RESTART_COUNT") or 0)
        self.max_restarts = int(os.getenv("GALAMPI_MAX_RESTARTS") or 20)
        signal.signal(signal.SIGUSR1, self._save)
        signal.signal(signal.SIGTERM, self._save)
        if chain:
            self.num_restarts, self.max_restarts = (int(number) - 1 for number in chain.split("/"))
        else:  # The variable may be inherited from the job that has submitted this one.
            self.num_restarts = int(self._field("Restarts") or self.num_restarts)

    def say(self, text: str) -> None:
        """Write a line to the log, unless its disk is full. Signal handlers may call this, but not `print`."""
        start = f"job {self._id}, restart {self.num_restarts} of at most {self.max_restarts}"
        with suppress(OSError):
            os.write(1, os.fsencode(f"[{time.strftime('%FT%T')}] {start}: {text}\n"))

    def launch(self, command: Sequence[str]) -> int:
        """Run a command on all ranks, and return the launcher's exit code as a shell gives it."""
        if os.getenv("GALAMPI_LAUNCHER") == "mpirun":
            launcher = ["mpirun", "-n", os.getenv("SLURM_NTASKS") or os.environ["SLURM_NNODES"], "--bind-to", "none"]
            # MPICH's mpirun forwards USR1, TERM and INT to the ranks, but USR2 kills it.
            if self._save_signal == signal.SIGUSR2 and _output("mpirun", "--version").startswith("HYDRA"):
                self._save_signal = signal.SIGTERM
        else:
            cores = f"--cpus-per-task={os.getenv('SLURM_CPUS_PER_TASK') or 1}"
            launcher = ["srun", f"--mpi={os.getenv('GALAMPI_MPI') or _default_pmi()}", cores, "--kill-on-bad-exit"]
        self.say(" ".join([*launcher, *command]))
        self._launcher = subprocess.Popen([*launcher, *command], stdin=subprocess.DEVNULL)
        if self.is_signalled:
            self._launcher.send_signal(self._save_signal)
        return code if (code := self._launcher.wait()) >= 0 else 128 - code

    def requeue(self) -> int:
        """Return the job to the queue, once, unless it is cancelled; return OK if the run will go on, else STOPPED."""
        if self._goes_on is None:
            self._goes_on = True  # Set first, because Slurm may send TERM during the requeue.
            self._goes_on = self._try_requeue()
        return OK if self._goes_on else STOPPED

    def _try_requeue(self) -> bool | None:
        """Return whether the run will go on; None if Slurm refuses."""
        num_refusals = 0
        while num_refusals < _MAX_REFUSALS:
            # Slurm itself requeues after `scontrol requeue`, a lost node, and some preemptions.
            is_queued = not self.is_chained and int(self._field("Restarts") or 0) > self.num_restarts
            if not is_queued and self._is_cancelled():
                self.say(f"cancelled; to continue {self._out}, submit it again with the same folder")
                self._cancel_chain()
                return False
            if self.num_restarts >= self.max_restarts:
                self.say(f"given up; {self._out} is not finished")
                return False
            if is_queued or self.is_chained or subprocess.call(["scontrol", "requeue", self._id]) == 0:
                self.say("the next job of the chain goes on" if self.is_chained else "back to the queue")
                return True
            # Wait for a controller that does not answer. One that answers may still be busy with this job.
            num_refusals += bool(re.search(r"\bUP\b", _output("scontrol", "ping")))
            time.sleep(_RETRY_S)
        self.say("Slurm refuses the requeue; submit it again with the same folder, or with --chain")
        return None

    def _is_cancelled(self) -> bool:
        """Return whether Slurm ends the job for no reason of its own. It shows the final state only afterwards."""
        is_ending = self._field("JobState") in ("COMPLETING", "CANCELLED")
        if not is_ending or self._field("Reason") in ("TimeLimit", "NodeDown"):
            return False
        # Slurm sets PreemptTime when the grace time begins, and again just before it ends the job.
        return not self.is_preempted() or self._time_s("EndTime") - self._time_s("PreemptTime") > _PREEMPTION_S

    def _cancel_chain(self) -> None:
        """Cancel the later jobs of a chain; in a chain of arrays, their tasks for this run."""
        if self.is_chained:
            queue = squeue("--me", f"--name={os.environ['SLURM_JOB_NAME']}", "--format=%F %E").stdout
            next_job = {before: job for job, before in re.findall(r"^(\d+) .*afterany:(\d+)", queue, re.MULTILINE)}
            job, task = os.getenv("SLURM_ARRAY_JOB_ID") or self._id, os.getenv("SLURM_ARRAY_TASK_ID")
            while job := next_job.pop(job, ""):
                subprocess.call(["scancel", f"{job}_{task}" if task else job])

    def is_preempted(self) -> bool:
        """Return whether Slurm preempts the job. It then signals the ranks, but not this process."""
        return self._time_s("PreemptTime") > 0

    def _save(self, number: int, frame: object) -> None:
        self.is_signalled = True
        if self._launcher is not None:
            self._launcher.send_signal(self._save_signal)
        if number == signal.SIGTERM:  # The job ends. Slurm may kill it before the ranks have saved.
            self.requeue()

    def _time_s(self, name: str) -> float:
        """Return the time in a field of the job; 0 if it has none."""
        return datetime.fromisoformat(text).timestamp() if (text := self._field(name))[:1].isdigit() else 0.0

    def _field(self, name: str) -> str:
        found = re.search(rf".* {name}=(\S*)", _output("scontrol", "--oneliner", "show", "job", self._id))
        return found[1] if found else ""


def _default_pmi() -> str:
    """Return the PMI type of MPICH; a Cray keeps its site's default."""
    of_site = os.getenv("SLURM_MPI_TYPE") or _output("scontrol", "show", "config")
    return "cray_shasta" if re.search(r"^(MpiDefault.*)?cray_shasta$", of_site, re.MULTILINE) else "pmi2"


def _output(*command: str) -> str:
    """Return the output of a command; '' if it is missing."""
    words = ["env", "SLURM_TIME_FORMAT=standard", *command]
    return subprocess.run(words, capture_output=True, errors="replace", check=False).stdout
