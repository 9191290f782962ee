"""Records of `make test-all PARTS=record`, one file for each MPI library.

Run as a script to update their table in the documentation.
"""

import datetime
import importlib.metadata
import json
import platform
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

RECORDS = Path(__file__).parents[1] / "records"
PAGE = Path(__file__).parents[2] / "docs" / "clusters.md"
BEGIN, END = "<!-- from tests/records -->\n", "<!-- end of what is from tests/records -->\n"
TRIED = ("conservation", "effective step", "training", "kill and resume", "signals", "doctor")
# Values of `MPI=`.
LIBRARIES = ("mpich", "openmpi", "impi", "site-openmpi", "site-mpich")


class Recorder:
    """Pytest plugin that stores the outcomes of tests marked `library`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._tried: dict[str, tuple[str, str]] = {}
        self._outcomes: dict[tuple[str, str], set[str]] = {}

    def pytest_collection_modifyitems(self, items: Iterable[pytest.Item]) -> None:
        for item in items:
            if (mark := item.get_closest_marker("library")) is not None and mark.args:
                assert mark.args[0] in TRIED
                self._tried[item.nodeid] = (mark.kwargs.get("launcher", "mpirun"), mark.args[0])

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        # A rank's report has the name of its test and the rank.
        tried = self._tried.get(report.nodeid.split("[rank=")[0])
        if tried is not None and (report.when == "call" or not report.passed):
            self._outcomes.setdefault(tried, set()).add(report.outcome)

    def pytest_sessionfinish(self) -> None:
        today = datetime.datetime.now(datetime.UTC).date().isoformat()
        launchers: dict[str, dict[str, str]] = {}
        for (launcher, tried), outcomes in sorted(self._outcomes.items()):
            if outcomes != {"skipped"}:
                results = launchers.setdefault(launcher, {"date": today})
                results[tried] = "failed" if "failed" in outcomes else "passed"
        if not launchers:
            return
        record: dict[str, object] = {
            "library": _library(),
            "mpi4py": importlib.metadata.version("mpi4py"),
            "python": platform.python_version(),
            "system": f"{platform.freedesktop_os_release()['PRETTY_NAME']}, {platform.machine()}",
        }
        # Keep the recorded results of other launchers if the versions are unchanged.
        if self._path.exists():
            before = json.loads(self._path.read_text())
            if record.items() <= before.items():
                launchers = before["launchers"] | launchers
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.write_text(json.dumps(record | {"launchers": launchers}, indent=2) + "\n")


def _library() -> str:
    """Return the library's name and version, from another process because this one must not start MPI."""
    code = "from galampi.runtime.errors_of_ranks import mpi_library_name; print(mpi_library_name())"
    done = subprocess.run(["mpirun", "-n", "1", sys.executable, "-c", code], capture_output=True, text=True, check=True)
    return done.stdout.strip()


def table() -> str:
    """Return a Markdown table of all records."""
    lines = ["| library | `MPI=` | launchers | result |", "|---|---|---|---|"]
    for key in LIBRARIES:
        if (path := RECORDS / f"{key}.json").exists():
            record = json.loads(path.read_text())
            launchers = record["launchers"]
            failed = [
                f"{tried} under `{launcher}`"
                for launcher, results in launchers.items()
                for tried in TRIED
                if results.get(tried) == "failed"
            ]
            date = min(results["date"] for results in launchers.values())
            result = f"failed {date}: {', '.join(failed)}" if failed else f"passed {date}"
            lines.append(f"| {record['library']} | `{key}` | `{'`, `'.join(launchers)}` | {result} |")
    return "\n".join(lines) + "\n"


def main() -> None:
    page = PAGE.read_text(encoding="utf-8")
    before, rest = page.split(BEGIN)
    _, after = rest.split(END)
    PAGE.write_text(f"{before}{BEGIN}{table()}{END}{after}", encoding="utf-8")


if __name__ == "__main__":
    main()
