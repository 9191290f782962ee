"""The recorder of `make test-all PARTS=record`."""

import json
from types import SimpleNamespace

import pytest
from support.library_records import Recorder


@pytest.mark.more
def test_record_names_the_library_and_keeps_a_failure_of_one_rank(tmp_path) -> None:
    recorder = Recorder(path := tmp_path / "library.json")
    test = SimpleNamespace(nodeid="test", get_closest_marker=lambda _: pytest.mark.library("signals").mark)
    recorder.pytest_collection_modifyitems([test])
    for rank, outcome in enumerate(("failed", "passed")):
        recorder.pytest_runtest_logreport(SimpleNamespace(nodeid=f"test[rank={rank}]", when="call", outcome=outcome))
    recorder.pytest_sessionfinish()
    record = json.loads(path.read_text())
    assert "MPI" in record["library"]
    assert record["launchers"]["mpirun"]["signals"] == "failed"
