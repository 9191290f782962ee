"""Programs that a benchmark starts: their output, their errors, and no process that outlives them."""

import sys

import psutil
import pytest
from programs import run_program

from galampi.errors import UserError

# A child in a new session, as launchers start ranks.
WITH_CHILD = """
import subprocess, sys, time
child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"], start_new_session=True)
open(sys.argv[1], "w").write(str(child.pid))
time.sleep(600)
"""


def python(code: str, settings: str = "settings") -> list[str]:
    return [sys.executable, "-c", code, settings]


def test_lines_of_json_are_returned() -> None:
    assert run_program(python("print('text'); print('{\"speed\": 7}')"), 60) == [{"speed": 7}]


def test_error_has_the_last_line_of_the_program() -> None:
    code = "import sys; print('first', file=sys.stderr); print('why not', file=sys.stderr); sys.exit(3)"
    with pytest.raises(UserError, match=r"ended with 3: why not$"):
        run_program(python(code), 60)


def test_missing_program_is_one_line() -> None:
    with pytest.raises(UserError, match="/no/such/program: cannot be started: No such file"):
        run_program(["/no/such/program", "settings"], 60)


@pytest.mark.slow
def test_program_that_hangs_is_killed_with_its_children(tmp_path) -> None:
    with pytest.raises(UserError, match="has not ended after 5 s"):
        run_program(python(WITH_CHILD, str(tmp_path / "pid")), 5)
    child = int((tmp_path / "pid").read_text())
    assert not psutil.pid_exists(child) or psutil.Process(child).status() == psutil.STATUS_ZOMBIE
