"""How long a rank waits for a peer."""

import time

import pytest

from galampi.errors import LostRankError
from galampi.gossip.waiting import Waiting


def test_own_pace_is_that_of_whole_updates_although_most_steps_take_no_time(monkeypatch):
    now_s, paces_s = 0.0, []
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    waiting = Waiting(lambda waited_s, own_s: not paces_s.append(own_s), num_steps=8)
    for work_s in [100, 0, 0, 0] * 7:
        now_s += work_s
        waiting.begin_step()
        waiting.until(lambda: True)
    with pytest.raises(LostRankError):
        waiting.until(lambda: False)
    assert paces_s == [200]
