"""The warnings about a rank that has stalled, and about messages that do not pass."""

from types import SimpleNamespace

import numpy as np

from galampi.training.monitor import silent_ranks


def test_a_stalled_rank_and_stuck_messages_are_named(monkeypatch, caplog) -> None:
    clock = SimpleNamespace(monotonic=lambda: 100.0)
    monkeypatch.setattr(silent_ranks, "time", clock)
    monitor = silent_ranks.SilentRanks(["a", "b"], 0)
    for time_s, progress, num_received in ((100, [1, 1], 1), (159, [2, 1], 1), (161, [3, 1], 1), (170, [4, 2], 2)):
        clock.monotonic = lambda time_s=time_s: time_s
        monitor.poll(
            np.array(progress), SimpleNamespace(sent=np.array([time_s]), received=np.array([num_received])), 60
        )
    assert caplog.messages == [
        "rank 1 on b silent for 61 s",
        "no message has been received for 61 s",
        "rank 1 on b responds again",
    ]
