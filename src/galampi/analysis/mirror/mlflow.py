"""Mirror runs into MLflow: a parent run for each run, with status and settings, and a nested one for each rank.

The experiment is `MLFLOW_EXPERIMENT_NAME`, or `galampi`. A metric's step is the env steps of its rank, its timestamp
the job time, counted from 1970.

A tag of each rank's run says which rows were sent, so any machine can continue a mirror. After a kill the rows of the
last poll are sent again: a database ignores a metric that it has already, and a file store has equal values twice.
"""

import hashlib
import json
import os
import posixpath
import re
import tempfile
import time
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from galampi.analysis.mirror.destination import AppendOnlyDestination, Sent, job_settings
from galampi.analysis.mirror.rows import Point, RankRows
from galampi.analysis.polling import delay_interrupts
from galampi.job.setting_keys import flatten
from galampi.results.file_lock import exclusive_writer
from galampi.results.reader import Run
from galampi.runtime.paths import numbered_names

_STATUSES = {"finished": "FINISHED", "failed": "FAILED", "stopped": "KILLED", "partial": "KILLED"}
_MAX_PARAMS = 100
_MAX_RUNS = 50_000
"""The server's limit for a search."""
_RETRIES = "MLFLOW_HTTP_REQUEST_MAX_RETRIES"


class MlflowDestination(AppendOnlyDestination):
    """One run on a tracking server."""

    _service = "mlflow"

    def __init__(self, run: Run, uri: str) -> None:
        """Find out which rows the server has."""
        super().__init__(run, uri)
        self._uri = uri
        if not uri.startswith(("http:", "https:", "databricks")):
            self._guard = delay_interrupts
        self._parent = self._name = self._status = ""
        self._children: dict[int, str] = {}
        self._noted: dict[int, Sent] = {}
        """Sent rows as recorded in each rank's tag."""
        # The server has no locks: this one keeps out other mirrors of this user on this machine.
        self._id, whole = (
            hashlib.sha256(text.encode()).hexdigest()[:16] for text in (str(self._run), f"{uri}\n{self._run}")
        )
        lock = Path(tempfile.gettempdir()) / f"galampi-mirror-{os.getuid()}-{self._run.name}-{whole}"
        with ExitStack() as stack, self._explain_errors(), _few_retries():
            stack.enter_context(exclusive_writer(lock))
            self._client = self._library.MlflowClient(uri)
            name = os.environ.get("MLFLOW_EXPERIMENT_NAME") or "galampi"
            if uri.startswith("databricks"):  # It takes only paths of its workspace.
                name = posixpath.join("/Shared", name)
            found = self._client.get_experiment_by_name(name)
            self._experiment = found.experiment_id if found else self._client.create_experiment(name)
            self._find_runs()
            self._stack = stack.pop_all()

    def close(self) -> None:
        """Note which rows were sent, and release the lock; the status stays that of the run."""
        with self._stack, self._explain_errors(), _few_retries():
            self._note_sent()

    def _find_runs(self) -> None:
        """Find the current parent run, and the rows that its ranks have."""
        parents = self._search(f"tags.`galampi.id` = '{self._id}' and tags.`galampi.is_current` = 'yes'")
        if parents:
            self._parent, self._name = parents[0].info.run_id, parents[0].info.run_name
            for child in self._search(f"tags.`mlflow.parentRunId` = '{self._parent}'"):
                rank = int(child.data.tags["galampi.rank"])
                self._sent[rank] = self._noted[rank] = Sent(**json.loads(child.data.tags["galampi.sent"]))
                self._children[rank] = child.info.run_id

    def _search(self, condition: str) -> list[Any]:
        """Return the runs of the experiment that meet a condition, newest first."""
        order = ["attributes.start_time DESC"]
        return list(self._client.search_runs([self._experiment], condition, max_results=_MAX_RUNS, order_by=order))

    def _create(self, run: Run, rows: RankRows) -> int:
        with self._explain_errors():
            if not self._parent:
                taken = {each.info.run_name for each in self._search("tags.`galampi.id` != ''")}
                self._name = next(name for name in numbered_names(self._run.name) if name not in taken)
                self._parent = self._create_run(run, self._name, {"galampi.id": self._id, "galampi.is_current": "yes"})
                print(f"{self._run}: mlflow: run {self._name} at {self._uri}", flush=True)
            tags = {
                "mlflow.parentRunId": self._parent,
                "galampi.rank": str(rows.rank),
                "galampi.sent": json.dumps(Sent(rows.first_s, rows.num_restarts)._asdict()),
            }
            self._children[rows.rank] = self._create_run(run, f"{self._name}/{rows.name}", tags)
            self._status = ""  # The next status applies to the new run too.
        return 0

    def _create_run(self, run: Run, name: str, tags: dict[str, str]) -> str:
        made = self._client.create_run(
            self._experiment, int(time.time() * 1000), {"galampi.run": self._run.name, **tags}, name
        )
        params = [
            self._library.entities.Param(_key(key), str(value)) for key, value in flatten(job_settings(run)).items()
        ]
        for start in range(0, len(params), _MAX_PARAMS):
            self._client.log_batch(made.info.run_id, params=params[start : start + _MAX_PARAMS])
        return str(made.info.run_id)

    def _send(self, rank: int, points: list[Point]) -> None:
        metrics = [
            self._library.entities.Metric(metric_key(tag), value, int(time_s * 1000), step)
            for step, time_s, values in points
            for tag, value in values.items()
        ]
        with self._explain_errors():
            self._client.log_batch(self._children[rank], metrics=metrics)

    def _note_status(self, status: str) -> None:
        with self._explain_errors():
            self._note_sent()
            if status != self._status and self._parent:
                for run_id in (self._parent, *self._children.values()):
                    self._client.update_run(run_id, status=_STATUSES.get(status, "RUNNING"))
                self._status = status

    def _note_sent(self) -> None:
        for rank, sent in self._sent.items():
            if self._noted.get(rank) != sent:
                self._client.set_tag(self._children[rank], "galampi.sent", json.dumps(sent._asdict()))
                self._noted[rank] = sent

    def _start_anew(self, *, is_discarded: bool) -> None:
        with self._explain_errors():
            for run_id in (self._parent, *self._children.values()):
                self._client.update_run(run_id, status="KILLED")
            self._client.set_tag(self._parent, "galampi.is_current", "no")
            for run_id in (self._parent, *self._children.values()) if is_discarded else ():
                self._client.delete_run(run_id)  # Users can restore it.
        self._parent, self._status = "", ""
        self._children.clear()
        self._noted.clear()


@contextmanager
def _few_retries() -> Iterator[None]:
    """Make mlflow give up soon on a server that does not answer, unless the user has set the number of retries."""
    is_set = _RETRIES in os.environ
    os.environ.setdefault(_RETRIES, "1")
    try:
        yield
    finally:
        if not is_set:
            del os.environ[_RETRIES]


def metric_key(tag: str) -> str:
    """Return a tag as it is if mlflow allows it; else a name with the tag's checksum, so that tags stay apart."""
    if posixpath.normpath(_key(tag))[:250] == tag:
        return tag
    table, _, name = _key(tag)[:240].partition("/")
    return f"{table}/{name.replace('/', '_')} {zlib.crc32(tag.encode()):08x}"


def _key(name: str) -> str:
    """Replace the characters that mlflow forbids in names."""
    return re.sub(r"[^\w\-. :/]", "_", name)
