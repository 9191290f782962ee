"""The default folder of a run."""

import time

from galampi.results.run_folder import new_folder


def test_runs_started_in_the_same_second_get_different_folders(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(time, "strftime", lambda form: "20260101-000000")
    names = [new_folder("pong").name for _ in range(3)]
    assert names == ["pong-20260101-000000", "pong-20260101-000000-2", "pong-20260101-000000-3"]
