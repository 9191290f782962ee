"""The input and the result of each check of `doctor`."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from mpi4py import MPI

from galampi.gossip.transition_relay import Relay
from galampi.job import Job


@dataclass
class Examination:
    """The input of each check: the job, the folder of its run, and all ranks."""

    job: Job
    out: Path
    comm: MPI.Intracomm
    give_up: Callable[[Finding], None] | None = None
    """On rank 0: reports a last finding and ends the process. For a thread that sees MPI hang."""
    num_parameters: int | None = None
    """Size of the network; None until `check_speed` has built it."""
    relay: Relay | None = None
    """What the job's messages carry beside the parameters, once `check_speed` has built the learner."""


@dataclass(frozen=True)
class Finding:
    """The result of a check, with advice if needed, and measurements for `--json`. Only rank 0's is reported."""

    check: str
    state: Literal["ok", "warning", "failed"]
    text: str
    advice: str = ""
    figures: Mapping[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        """Return one line, or two with advice."""
        line = f"{self.state:<8} {self.check:<12} {self.text}"
        return f"{line}\n{'':<22}{self.advice}" if self.advice else line


def judge(check: str, text: str, advice: str = "", figures: Mapping[str, Any] | None = None) -> Finding:
    """Return a finding that is `ok`, or a `warning` if there is advice."""
    return Finding(check, "warning" if advice else "ok", text, advice, figures or {})


def mebibytes(num_bytes: float) -> str:
    """Format a number of bytes in MiB."""
    return f"{num_bytes / 2**20:,.{0 if num_bytes >= 1e8 else 2}f} MiB"
