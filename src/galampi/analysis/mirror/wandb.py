"""Mirror runs into Weights & Biases: a group for each run, with a wandb run for each rank.

The panels of a project overlay the ranks, over `env_steps` of each rank. With `WANDB_MODE=offline` wandb writes files
for `wandb sync`, one for each start of a mirror; their common run id joins them.

`wandb/galampi/PROJECT/RUN/mirror.json` below `WANDB_DIR` notes which rows were sent, at the end of each poll and when
the mirror ends. A mirror that is killed in between sends the rows of that poll again, with equal env steps and values.

wandb uploads rows later, in another process, and a kill loses the pending ones. So the rows of a rank are
unconfirmed until wandb has finished its run. The next mirror asks the server how many rows arrived, finds the last poll
that had sent no more, and sends everything after it again. Offline it assumes that the last rows were not written.
"""

import os
import uuid
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from galampi.analysis.mirror import destination
from galampi.analysis.mirror.destination import AppendOnlyDestination, Sent
from galampi.analysis.mirror.rows import Point, RankRows
from galampi.analysis.polling import delay_interrupts
from galampi.errors import UserError, explain_os_errors
from galampi.results.file_lock import exclusive_writer
from galampi.results.reader import Run

_KILLED = 255
"""Exit code that wandb shows as killed."""
_EXIT_CODES = {"finished": 0, "failed": 1, "stopped": _KILLED, "partial": _KILLED}
"""Exit code for each status of a run whose ranks have ended."""

_LAYOUT = 2
"""Version of the state file. A run with an older state is sent again from its start."""

_UPLOAD_S = 60
"""Time limit of the upload at the end."""

_NUM_UNWRITTEN = 400
"""Maximum number of rows, of 80 bytes or more, in the 32 KiB that wandb may not have written offline."""

_NUM_POLLS = 16
"""Number of polls to remember: the last ones, and ever fewer before them."""


@dataclass
class WandbProject:
    """A wandb project, which opens a destination for each run."""

    name: str
    """PROJECT or ENTITY/PROJECT."""
    waits_for_upload: bool = True
    """Whether to wait for uploads at the end; False once the user or the server has ended one."""

    def __call__(self, run: Run) -> WandbDestination:
        """Open the destination of a run."""
        return WandbDestination(run, self)


class WandbDestination(AppendOnlyDestination):
    """One run in a project."""

    _service = "wandb"

    def __init__(self, run: Run, project: WandbProject) -> None:
        """Find out which rows were sent, or take a name for the run."""
        super().__init__(run, project.name)
        # No server can say later which rows were sent.
        self._guard = delay_interrupts
        self._project = project
        self._entity, _, self._project_name = project.name.rpartition("/")
        self._runs: dict[int, Any] = {}
        self._stack = ExitStack()
        self._status = run.status
        self._root = Path(os.environ.get("WANDB_DIR") or ".").resolve()
        self._open_folder()

    def close(self) -> None:
        """Finish wandb runs, as killed if the run is active, and release the folder. A later mirror resumes them."""
        with self._stack:
            try:
                if self._runs:
                    self._finish(self._status)
            finally:
                self._write_state()

    def _open_folder(self) -> None:
        project = "".join(letter if letter.isalnum() or letter in "-_." else "_" for letter in self._project.name)
        folder = destination.own_folder(self._run, self._root / "wandb" / "galampi" / project)
        with explain_os_errors(f"WANDB_DIR: {folder}"):
            folder.mkdir(parents=True, exist_ok=True)
        self._stack.enter_context(exclusive_writer(folder))
        self._folder = folder
        state = destination.read_state(folder) or {}
        if state.get("layout") != _LAYOUT:
            state = {"id": uuid.uuid4().hex[:8], "ended_as": "", "ranks": {}, "unsure": {}}
        self._id, self._ended_as = state["id"], state["ended_as"]
        self._polls = {int(rank): [Sent(**poll) for poll in polls] for rank, polls in state["ranks"].items()}
        """Rows sent of each rank by the end of each remembered poll, oldest first."""
        self._sent = {rank: polls[-1] for rank, polls in self._polls.items()}
        self._unconfirmed = {int(rank): how for rank, how in state["unsure"].items()}
        """Ranks whose last rows may not have arrived, sent "online" or "offline"."""
        self._write_state()

    def _write_state(self, was_begun_anew: bool = False) -> None:
        for rank, sent in self._sent.items():
            polls = self._polls.setdefault(rank, [])
            if not polls or polls[-1] != sent:
                polls.append(sent)
            if len(polls) > _NUM_POLLS:
                del polls[1 : _NUM_POLLS // 2 : 2]
        state: dict[str, Any] = {"layout": _LAYOUT, "id": self._id, "ended_as": self._ended_as}
        state["ranks"] = {rank: [poll._asdict() for poll in polls] for rank, polls in self._polls.items()}
        state |= {"unsure": dict(self._unconfirmed), "was_begun_anew": was_begun_anew}
        destination.write_state(self._folder, self._run, **state)

    def _write_rank(self, run: Run, rows: RankRows) -> int:
        if rows.rank in self._unconfirmed and rows.rank in self._sent:
            self._open(rows.rank)
        return super()._write_rank(run, rows)

    def _create(self, run: Run, rows: RankRows) -> int:
        opened = self._open(rows.rank)
        about = {"galampi_run": self._run.name, "rank": rows.rank, "num_ranks": run.num_ranks}
        opened.config.update({**about, **destination.job_settings(run)}, allow_val_change=True)
        return int(opened.step)

    def _send(self, rank: int, points: list[Point]) -> None:
        run = self._open(rank)
        with self._explain_errors():
            for step, time_s, values in points:
                run.log({**values, "env_steps": step, "time_s": time_s})

    def _note_status(self, status: str) -> None:
        self._status = status
        if status in _EXIT_CODES and status != self._ended_as:
            # An earlier mirror may have left wandb runs open, or with another status.
            for rank in self._sent.keys() - self._unconfirmed.keys():
                self._open(rank)
            self._finish(status)
        self._write_state()

    def _start_anew(self, *, is_discarded: bool) -> None:
        for rank in list(self._sent) if is_discarded else ():
            opened = self._open(rank)
            with self._explain_errors():
                opened.name, opened.tags = f"{self._folder.name}/rank-{rank:04} (discarded)", ("discarded",)
        self._finish("stopped")
        self._write_state(was_begun_anew=True)
        self._stack.close()
        self._open_folder()

    def _open(self, rank: int) -> Any:
        if rank not in self._runs:
            name = self._folder.name
            with self._explain_errors():
                run = self._library.init(
                    project=self._project_name,
                    entity=self._entity or None,
                    group=name,
                    name=f"{name}/rank-{rank:04}",
                    id=f"{self._id}-{rank:04}",
                    resume="allow",
                    reinit="create_new",
                    dir=str(self._root),
                    # The output and load of the login node do not matter.
                    settings=self._library.Settings(
                        console="off",
                        silent=True,
                        disable_git=True,
                        finish_timeout=_UPLOAD_S,
                        finish_timeout_raises=True,
                        x_disable_stats=True,
                        x_disable_meta=True,
                    ),
                )
                if run.disabled:  # It would accept all rows, and drop them.
                    raise UserError(f"{self._place}: wandb is disabled; unset WANDB_MODE, or run `wandb enabled`")
                if run.resumed:
                    run.log({}, commit=False)  # Until a row has begun, `run.step` is 0 instead of the server's count.
                run.define_metric("env_steps")
                run.define_metric("*", step_metric="env_steps")
            if not self._runs:
                where = f"offline in {self._root}/wandb" if run.offline else f"group {name} of {run.project_url}"
                print(f"{self._run}: wandb: {where}", flush=True)
            if rank in self._sent:
                self._confirm(rank, run)
            self._runs[rank] = run
            self._unconfirmed[rank] = "offline" if run.offline else "online"
            self._ended_as = ""
        return self._runs[rank]

    def _confirm(self, rank: int, opened: Any) -> None:
        """Drop the rows that did not arrive from the state, and take over wandb's count."""
        sent = self._sent[rank]
        how = self._unconfirmed.get(rank)
        if how == "online" and opened.offline:
            opened.finish(exit_code=_KILLED)
            reason = "rows that were sent online may not have arrived; run the mirror online once more"
            raise UserError(f"{self._place}: {self._run}: {reason}")
        num_arrived = opened.step if how == "online" else sent.num_rows - _NUM_UNWRITTEN
        if how and num_arrived < sent.num_rows:
            polls = [poll for poll in self._polls[rank] if poll.num_rows <= num_arrived]
            last = polls[-1] if polls else Sent(sent.first_s, sent.num_restarts)
            num_again = sent.num_rows - last.num_rows
            print(f"{self._run}: rank-{rank:04}: the last {num_again:,} rows are sent to wandb again", flush=True)
            sent = last
        self._sent[rank] = sent if opened.offline else sent._replace(num_rows=opened.step)
        self._polls[rank] = [self._sent[rank]]

    def _finish(self, status: str) -> None:
        """Finish the open wandb runs with a status of the run. If that fails, the next mirror sends the rest."""
        runs, self._runs = self._runs, {}
        for rank, run in runs.items():
            if not self._project.waits_for_upload:
                return  # wandb ends it with this process, within the same time limit.
            try:
                with self._explain_errors():
                    run.finish(exit_code=_EXIT_CODES.get(status, _KILLED))
            except BaseException:
                self._project.waits_for_upload = False
                raise
            del self._unconfirmed[rank]
        self._ended_as = status
