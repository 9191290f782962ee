"""Interface of the programs that runs are mirrored to, and the state that a mirror keeps beside the data there.

Weights & Biases and MLflow cannot delete rows. If a resume takes back rows that they have, the run is sent again from
its start, and the old curves are discarded. A run that saved before it stopped takes nothing back, and stays one curve.
A run that was restarted from scratch in the same folder gets a new name.
"""

import hashlib
import json
import os
import tomllib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any, NamedTuple

from galampi.analysis.mirror.rows import Point, RankRows
from galampi.errors import UserError, explain_os_errors, import_extra
from galampi.job.hide_private import Hider
from galampi.results.atomic_files import replace_text
from galampi.results.reader import Run
from galampi.runtime.paths import numbered_names

STATE = "mirror.json"
_MAX_VALUES = 1000
"""Maximum number of values to send at once; the limit of an MLflow server."""


class Destination(ABC):
    """One run in another program."""

    @abstractmethod
    def write(self, run: Run, ranks: Sequence[RankRows]) -> int:
        """Write new rows and the run's status, and return the number of rows.

        Raises:
            ResultsError: A file of the run is damaged, or being replaced.
            UserError: The destination cannot be written.
        """

    @abstractmethod
    def close(self) -> None:
        """Finish writing, and release the destination."""


OpenDestination = Callable[[Run], Destination]
"""Opens the destination of a run, without writing rows.

Raises UserError if its library is missing, it cannot be written, or another process has it open.
"""


class Sent(NamedTuple):
    """Rows of one rank that a destination has, in types that JSON keeps."""

    first_s: float | None
    """Job time of the first row, as in `RankRows`."""
    num_restarts: int
    """Restarts of the rank that are accounted for."""
    tables: dict[str, list[int]] = {}  # noqa: RUF012
    """For each table and curve of readings the env steps of its last row, and the number of rows with these."""
    num_rows: int = 0
    """Number of rows of all kinds."""

    def first_new(self, name: str, rows: RankRows) -> int:
        """Return the index of a table's first row that was not sent."""
        last, number = self.tables.get(name, [-1, 0])
        return min(rows.first_row(name, last, "left") + number, rows.first_row(name, last, "right"))

    def is_taken_back(self, rows: RankRows) -> bool:
        """Return whether a resume has taken back some of these rows."""
        last = max(self.tables.get(name, [0])[0] for name in rows.tables)
        return rows.num_restarts != self.num_restarts and last > rows.resumed_at(self.num_restarts)

    def with_rows(self, name: str, points: list[Point]) -> Sent:
        """Return a copy that also counts these rows of a table."""
        last, number = self.tables.get(name, [-1, 0])
        new = points[-1][0]
        counts = [new, sum(step == new for step, *_ in points) + (number if new == last else 0)]
        return self._replace(num_rows=self.num_rows + len(points), tables={**self.tables, name: counts})


class AppendOnlyDestination(Destination):
    """One run at a destination that cannot delete rows."""

    _service = ""
    """Name of the service, of its Python package, and of the option of `mirror`."""

    def __init__(self, run: Run, place: str) -> None:
        """Import the library of the service; `place` is the value of the option."""
        self._library = import_extra(self._service, "mirror", f"--{self._service}")
        self._place = f"--{self._service} {place}"
        self._run = run.path.resolve()
        self._guard: Callable[[], AbstractContextManager[None]] = nullcontext
        """Context in which rows are sent and counted, to delay interrupts where it must not be cut short."""
        self._sent: dict[int, Sent] = {}

    def write(self, run: Run, ranks: Sequence[RankRows]) -> int:
        """Send new rows and the run's status, and return the number of rows."""
        begun = [rows for rows in ranks if rows.first_s is not None]
        known = [(rows, self._sent[rows.rank]) for rows in begun if rows.rank in self._sent]
        is_new = any(rows.first_s != sent.first_s for rows, sent in known)
        if is_new or any(sent.is_taken_back(rows) for rows, sent in known):
            if not is_new:
                print(f"{run.path}: a resume took back rows that {self._service} has; sending it again", flush=True)
            self._start_anew(is_discarded=not is_new)
            self._sent.clear()
        num_rows = sum(self._write_rank(run, rows) for rows in begun)
        self._note_status(run.status)
        return num_rows

    def _write_rank(self, run: Run, rows: RankRows) -> int:
        if rows.rank not in self._sent:
            num_rows = self._create(run, rows)
            self._sent[rows.rank] = Sent(rows.first_s, rows.num_restarts, num_rows=num_rows)
        sent = self._sent[rows.rank] = self._sent[rows.rank]._replace(num_restarts=rows.num_restarts)
        num_new = 0
        for name in (*rows.tables, *rows.readings):
            for points in rows.read(name, sent.first_new(name, rows)):
                num_new += len(points)
                size = max(1, _MAX_VALUES // max([1, *(len(values) for *_, values in points)]))
                for start in range(0, len(points), size):
                    part = points[start : start + size]
                    with self._guard():
                        self._send(rows.rank, part)
                        self._sent[rows.rank] = self._sent[rows.rank].with_rows(name, part)
        return num_new

    @contextmanager
    def _explain_errors(self) -> Iterator[None]:
        """Raise errors of the library as a UserError of one line."""
        try:
            yield
        except Exception as error:
            # Errors of wandb have no common class.
            if not (isinstance(error, OSError | ImportError) or type(error).__module__.startswith(self._service)):
                raise
            reason = " ".join(str(error).split()) or type(error).__name__
            if isinstance(error, TimeoutError):
                reason = f"timeout while sending the last rows of {self._run}; run the same command again"
            raise UserError(f"{self._place}: {reason}") from None

    @abstractmethod
    def _create(self, run: Run, rows: RankRows) -> int:
        """Create the curves of a rank, and return the number of rows that an earlier mirror sent without noting it."""

    @abstractmethod
    def _send(self, rank: int, points: list[Point]) -> None:
        """Send rows."""

    @abstractmethod
    def _note_status(self, status: str) -> None:
        """Record the sent rows and the run's status."""

    @abstractmethod
    def _start_anew(self, *, is_discarded: bool) -> None:
        """End the curves, so that the next rows begin new ones; set them aside if a resume has discarded some rows."""


def job_settings(run: Run) -> dict[str, Any]:
    """Return the job's settings, nested as in its file and without private texts; none if `job.h5` is missing."""
    return dict(Hider([run.path]).settings(tomllib.loads(run.attributes.get("job_toml", ""))))


def own_folder(run: Path, folder: Path) -> Path:
    """Return the folder of a run's state: the first numbered name that is free, or whose state is of this run."""
    for name in numbered_names(run.name):
        state = read_state(folder / name)
        if state is None or (state["run"] in _identities(run, folder / name) and not state.get("was_begun_anew")):
            break
    return folder / name


def _identities(run: Path, folder: Path) -> tuple[str, str]:
    """Return the hash of a run's path from the folder of its state, and that path itself, which version 1.3 stored."""
    relative = os.path.relpath(run, folder.resolve())
    return hashlib.sha256(os.fsencode(relative)).hexdigest(), relative


def read_state(folder: Path) -> dict[str, Any] | None:
    """Return the state that an earlier mirror wrote to a folder; None if there is none."""
    path = folder / STATE
    with explain_os_errors(path, "cannot be read"):
        try:
            state = dict(json.loads(path.read_text(encoding="utf-8")))
        except FileNotFoundError, NotADirectoryError:
            return None
        except ValueError, TypeError:
            state = {}
    if not (isinstance(state.get("run"), str) and isinstance(state.get("ranks"), dict)):
        raise UserError(f"{path}: damaged; choose another folder, or remove {folder}")
    return state


def write_state(folder: Path, run: Path, **state: Any) -> None:
    """Replace the state of a run in a folder. It does not show the run's path, because users pass the folder on."""
    with explain_os_errors(folder):
        replace_text(folder / STATE, json.dumps({"run": _identities(run, folder)[0], **state}) + "\n")
