"""How long a rank waits for a peer."""

import time
from types import SimpleNamespace

import numpy as np
import pytest

from galampi.errors import LostRankError
from galampi.gossip.job_control import JobControl
from galampi.gossip.waiting import Waiting
from galampi.job.settings import GossipSettings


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


@pytest.mark.parametrize("is_stop_asked", [False, True])
def test_rank_that_stays_cut_off_stops_with_the_job_or_gives_up(is_stop_asked):
    mailboxes = SimpleNamespace(
        is_cut_off=True, promised_s=0, num_beats=np.zeros(2), poll_stop=lambda wants_stop: is_stop_asked
    )
    control = JobControl(mailboxes, GossipSettings(silent_after_s=0.02), bool)
    control.wait_to_receive()
    if is_stop_asked:
        assert control.must_stop(is_interrupted=False, is_finished=False, fraction_done=0)
    else:
        with pytest.raises(LostRankError):
            control.must_stop(is_interrupted=False, is_finished=False, fraction_done=0)


@pytest.mark.parametrize("trained_s", [0, 600, 36_000])
def test_rank_that_is_cut_off_waits_no_longer_after_long_training(monkeypatch, trained_s):
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(time, "monotonic", lambda: clock.now_s)
    monkeypatch.setattr(time, "sleep", lambda _: setattr(clock, "now_s", clock.now_s + 1))
    mailboxes = SimpleNamespace(is_cut_off=True, promised_s=0, num_beats=np.zeros(2), poll_stop=lambda **_: False)
    control = JobControl(mailboxes, GossipSettings(silent_after_s=60), bool)
    clock.now_s += trained_s
    assert control.wait_to_receive() == 61
