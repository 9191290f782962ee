"""Mirror runs into TensorBoard's event files, such that each of TensorBoard's two loaders shows every row once.

The default loader keeps one event for each tag and step, and drops events of later steps when an earlier step comes; it
ignores `SessionLog.START`. The other one (`--load_fast=false`) keeps everything until a START drops events after its
step. So steps rise strictly within a tag, and a resume replaces the rank's event file by one without the events that
the resume took back.
"""

import os
import socket
import struct
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from galampi.analysis.mirror.destination import Destination, own_folder, read_state, write_state
from galampi.analysis.mirror.rows import READINGS, RankRows
from galampi.errors import UserError, explain_os_errors, import_extra
from galampi.results.file_lock import exclusive_writer
from galampi.results.reader import Run

_LAYOUT = 2
"""Version of the event files. Files of an earlier one repeat steps, and are written again."""


class EventFile:
    """The event file of one rank."""

    def __init__(self, folder: Path, rows: RankRows, up_to: int) -> None:
        """Replace the folder's event file, keeping its rows before step `up_to` but not its `readings`."""
        import_extra("tensorboardX", "export", "--tensorboard")
        from tensorboardX.proto import event_pb2, summary_pb2
        from tensorboardX.record_writer import masked_crc32c

        self._events, self._summaries, self._checksum = event_pb2, summary_pb2, masked_crc32c
        self._num_rows = {name: rows.first_row(name, up_to) for name in rows.tables}
        self._next_steps = dict.fromkeys(rows.tables, up_to)
        self._env_steps = dict.fromkeys(rows.tables, up_to)
        folder.mkdir(parents=True, exist_ok=True)
        old = sorted(folder.glob("*tfevents*"))
        name = f"events.out.tfevents.{time.time():010.0f}.{socket.gethostname()}"
        if old:
            # TensorBoard reads files in the order of their names.
            name = max(name, f"{old[-1].name}.1")
        part = folder / "part"
        self._file = part.open("wb")
        self.close = self._file.close
        self._add(wall_time=time.time(), file_version="brain.Event:2")
        self._add(session_log=event_pb2.SessionLog(status=event_pb2.SessionLog.START))
        # The last file has everything. Earlier ones are empty, unless a kill kept this method from emptying them.
        for event, record in _read_events(old[-1]) if old and up_to else ():
            found = event_pb2.Event.FromString(event)
            if found.step < up_to and any(not value.tag.startswith(READINGS) for value in found.summary.value):
                self._file.write(record)
        self._file.flush()
        part.rename(folder / name)
        for path in old[:-1]:
            path.unlink()
        if old:
            # A TensorBoard that reads a deleted file never advances to the next one.
            os.truncate(old[-1], 0)

    @property
    def up_to(self) -> int:
        """Env steps before which every row is written."""
        return min(self._env_steps.values())

    def write(self, rows: RankRows) -> int:
        """Write new rows as events, and return their number.

        An event's wall time is the job time, counted from 1970, so that TensorBoard's relative axis is right.
        """
        num_before = sum(self._num_rows.values())
        for name in (*rows.tables, *rows.readings):
            for points in rows.read(name, self._num_rows.get(name, 0)):
                next_step = self._next_steps.get(name, 0)
                for step, time_s, values in points:
                    next_step = max(step, next_step) + 1
                    summary = [
                        self._summaries.Summary.Value(tag=tag, simple_value=value) for tag, value in values.items()
                    ]
                    self._add(wall_time=time_s, step=next_step - 1, summary=self._summaries.Summary(value=summary))
                self._next_steps[name] = next_step
                self._num_rows[name] = self._num_rows.get(name, 0) + len(points)
                if name in rows.tables:
                    self._env_steps[name] = points[-1][0]
        self._file.flush()
        return sum(self._num_rows.values()) - num_before

    def _add(self, **fields: object) -> None:
        """Write a record: length, its checksum, event, its checksum (TFRecord)."""
        event = self._events.Event(**fields).SerializeToString()
        length = struct.pack("<Q", len(event))
        self._file.write(length + struct.pack("<I", self._checksum(length)))
        self._file.write(event + struct.pack("<I", self._checksum(event)))


def _read_events(path: Path) -> Iterator[tuple[bytes, bytes]]:
    """Yield each event of a file, and the record that holds it; a record that was cut off ends the file."""
    with path.open("rb") as file:
        while len(header := file.read(12)) == 12:
            length = int.from_bytes(header[:8], "little")
            body = file.read(length + 4)
            if len(body) < length + 4:
                return
            yield body[:length], header + body


class TensorBoardDestination(Destination):
    """One run in TensorBoard's log folder; each rank becomes a TensorBoard run `RUN/rank-0000` there.

    `mirror.json` notes for each rank the env steps before which every row is written, its number of restarts, and the
    job time of its first row, so that a later mirror continues from there.
    """

    def __init__(self, run: Run, folder: Path) -> None:
        """Find where an earlier mirror ended, or take a folder for the run."""
        self._run = run.path.resolve()
        self._logs = own_folder(self._run, folder)
        self._files: dict[int, EventFile] = {}
        self._ranks: dict[str, tuple[int, int, float | None]] = {}
        with ExitStack() as stack, explain_os_errors(self._logs):
            self._logs.mkdir(parents=True, exist_ok=True)
            stack.enter_context(exclusive_writer(self._logs))
            state = read_state(self._logs)
            if state is None and any(self._logs.glob("rank-*")):
                raise UserError(f"{self._logs}: holds events already; TensorBoard would show both")
            if state is not None and state.get("layout") == _LAYOUT:
                self._ranks = state["ranks"]
            self._write_state()
            self._stack = stack.pop_all()

    def write(self, run: Run, ranks: Sequence[RankRows]) -> int:
        """Write new rows and return their number. TensorBoard has no status of a run."""
        with explain_os_errors(self._logs):
            num_rows = sum(map(self._write_rank, ranks))
            self._write_state()
        return num_rows

    def close(self) -> None:
        """Close every file, and release the folder."""
        for file in self._files.values():
            file.close()
        self._stack.close()

    def _write_state(self) -> None:
        write_state(self._logs, self._run, layout=_LAYOUT, ranks=self._ranks)

    def _write_rank(self, rows: RankRows) -> int:
        up_to, num_restarts, first_s = self._ranks.get(str(rows.rank), (0, 0, None))
        file = self._files.get(rows.rank)
        if file is None or (num_restarts, first_s) != (rows.num_restarts, rows.first_s):
            if first_s != rows.first_s:
                up_to = 0  # The run was restarted from scratch.
            elif num_restarts != rows.num_restarts:
                up_to = min(up_to, rows.resumed_at(num_restarts))
            if file is not None:
                file.close()
            file = self._files[rows.rank] = EventFile(self._logs / rows.name, rows, up_to)
        num_rows = file.write(rows)
        self._ranks[str(rows.rank)] = file.up_to, rows.num_restarts, rows.first_s
        return num_rows
