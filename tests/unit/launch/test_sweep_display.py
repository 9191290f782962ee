"""The progress of a local sweep."""

from galampi.analysis.watch.state import WatchedRuns


def test_only_active_run_may_not_have_begun(tmp_path) -> None:
    assert "1 missing" in WatchedRuns([tmp_path / "run"]).line()
