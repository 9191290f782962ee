"""The working folder of one simulator: a new copy of `environment.template_folder`, and a log of its output."""

import os
import re
import shutil
import sys
import tempfile
import zlib
from contextlib import suppress
from pathlib import Path

from galampi.errors import UserError, explain_os_errors
from galampi.job import EnvironmentSettings
from galampi.runtime.copy_template import copy_template

_NUM_QUOTED_LINES, _MAX_QUOTED, _MAX_READ_BYTES = 5, 280, 1 << 16
_START = "galampi: a simulator starts in "
_NOISE = re.compile(r"(\[[^]]*\] *)?(#\d+ |\[ ?\d+\] (/|\S+\(.*\)\[0x))|[-=* ]*$")
"""Start of a line that says nothing: a frame of a compiled program's stack, or a rule."""


class WorkingFolder:
    """A folder with a unique name, so that evaluations and other runs can work in the same place.

    Attributes:
        path: The folder.
        log: File to which the simulator's output is appended. It outlives the folder, except in a trial without a run.
    """

    def __init__(self, environment: EnvironmentSettings, number: int) -> None:
        """Create the empty folder of a simulator; raise UserError if that fails, or there is no template."""
        self._template, place = _expand("template_folder", environment.template_folder), _find_place(environment)
        subject = f"environment.template_folder is {str(self._template)!r}"
        if not os.path.isdir(self._template):
            raise UserError(f"{subject}; must be a folder")
        if place.resolve().is_relative_to(self._template.resolve()):
            raise UserError(f"{subject}; must not contain {place}, the place of its copies")
        name = f"simulator-{number:04d}"
        with explain_os_errors(place, "cannot hold the working folders of simulators"):
            place.mkdir(parents=True, exist_ok=True)
            self.path = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=place))
        self.log = (place if environment.run_folder else self.path) / f"{name}.log"

    def enter(self) -> None:
        """Copy the template, and let this process and its programs work in the folder and print to the log."""
        with explain_os_errors(self._template, f"cannot be copied to {self.path}"):
            with self.log.open("ab") as log:
                os.dup2(log.fileno(), 1)
                os.dup2(log.fileno(), 2)
            copy_template(self._template, self.path)
        os.chdir(self.path)
        os.environ["PWD"] = str(self.path)
        sys.stdout = sys.stderr  # Its lines are written at once, so a crash loses none.
        print(f"{_START}{self.path}")

    def holds(self, path: str) -> bool:
        """Return whether a path lies in the folder."""
        return Path(path).resolve().is_relative_to(self.path.resolve())

    def quote_log(self) -> str:
        """Return the name of the log, and its last lines since this simulator's start, in one line."""
        text, name = "", f"see {self.log} on {os.uname().nodename}"
        with suppress(OSError), self.log.open("rb") as log:
            log.seek(max(0, self.log.stat().st_size - _MAX_READ_BYTES))
            text = log.read().decode(errors="replace").rpartition(f"{_START}{self.path}")[2]
        lines = [" ".join(line.split()) for line in text.splitlines() if not _NOISE.match(line)]
        return f"{name}, which ends: {' | '.join(lines[-_NUM_QUOTED_LINES:])[-_MAX_QUOTED:]!r}" if lines else name

    def remove(self) -> None:
        """Delete the folder."""
        shutil.rmtree(self.path, ignore_errors=True)


def _find_place(environment: EnvironmentSettings) -> Path:
    run = environment.run_folder
    if run and not environment.scratch_folder and os.access(run, os.W_OK):
        return run / "simulators"
    scratch = _expand("scratch_folder", environment.scratch_folder or tempfile.gettempdir())
    return scratch / f"galampi-{run.name}-{zlib.crc32(bytes(run)):08x}" if run else scratch


def _expand(setting: str, path: str) -> Path:
    if "$" in (expanded := os.path.expandvars(path)):
        raise UserError(f"environment.{setting} is {path!r}, but that variable is not set on {os.uname().nodename}")
    return Path(expanded).absolute()
