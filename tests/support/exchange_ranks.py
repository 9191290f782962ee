"""Start and check the ranks of `exchange_program.py`."""

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.hosts import Hosts
from support.limits import DEADLOCK_S

PROGRAM = Path(__file__).parent / "exchange_program.py"
LATE = {"delay_s": 0.005, "loss": 0.01}


@contextmanager
def ranks(
    start: Callable[[Sequence[str]], list[str]], environment: Mapping[str, str] | None = None, **settings
) -> Iterator[subprocess.Popen]:
    """Start ranks and wait until they gossip; kill them if the test fails."""
    command = start([sys.executable, str(PROGRAM), json.dumps(settings)])
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment
    ) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "begun\n", process.communicate()
            yield process
        finally:
            process.kill()


def cut_for(hosts: Hosts, cut_s: float, back: Path) -> None:
    """Cut the link of the first host for a while; create the file `back` when it is restored."""
    time.sleep(1)
    hosts.cut(True)
    time.sleep(cut_s)
    hosts.cut(False)
    back.touch()


def end(process, num_ranks) -> dict:
    """Wait for the end and check that weight and parameters are conserved."""
    out, errors = process.communicate(timeout=DEADLOCK_S)
    assert process.returncode == 0, errors
    measurements = json.loads(out)
    print(measurements)
    assert measurements["weight"] == pytest.approx(num_ranks, abs=1e-9)
    assert measurements["mass_error"] < 4
    return measurements
