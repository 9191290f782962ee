"""Time limits at the end of a job."""

import numpy as np

from galampi.gossip.mailbox_protocol import Stage
from galampi.gossip.waiting import SAVING_TIMEOUT_S, SIGNAL_TIMEOUT_S, EndTimeout, silent_after_s

TRAINING, SAVING, DRAINING, SENT_ALL, SAVED, SAVED_ALONE = Stage


def ends(timeout, rank, stages, now_s, signalled_s=None) -> bool:
    return timeout.should_end_job(rank, np.array(stages), now_s, signalled_s)


def test_first_saved_rank_ends_the_job_and_others_later() -> None:
    first, other = EndTimeout(0.0, 60.0), EndTimeout(0.0, 60.0)
    stages = [TRAINING, SAVED_ALONE, SAVED_ALONE]
    assert not ends(first, 1, stages, 60.0)
    assert ends(first, 1, stages, 65.1)
    assert not ends(other, 2, stages, 61.0)
    assert not ends(other, 2, stages, 66.1)
    assert not ends(other, 2, stages, 132.1)
    assert ends(other, 2, stages, 132.3)


def test_ranks_have_time_to_save_after_one_gives_up() -> None:
    first = EndTimeout(0.0, 60.0)
    # A live rank with messages in flight to the lost rank still appears to be training.
    assert not ends(first, 1, [TRAINING, SAVED_ALONE, TRAINING], 61.0)
    assert not ends(first, 1, [TRAINING, SAVED_ALONE, TRAINING], 61.0 + SIGNAL_TIMEOUT_S)
    assert ends(first, 1, [TRAINING, SAVED_ALONE, TRAINING], 61.1 + SIGNAL_TIMEOUT_S)


def test_time_limit_restarts_when_a_late_rank_arrives() -> None:
    other = EndTimeout(0.0, 60.0)
    assert not ends(other, 2, [TRAINING, SAVED, SAVED], 61.0)
    # Rank 0 arrives, which doubles the time limit. Rank 2 then waits as long again for rank 1 to end the job.
    assert not ends(other, 2, [SENT_ALL, SAVED, SAVED], 119.0)
    assert not ends(other, 2, [SENT_ALL, SAVED, SAVED], 123.0)
    assert not ends(other, 2, [SENT_ALL, SAVED, SAVED], 240.0)
    assert ends(other, 2, [SENT_ALL, SAVED, SAVED], 247.0)


def test_time_limit_is_short_after_a_signal() -> None:
    timeout = EndTimeout(0.0, 60.0)
    stages = [TRAINING, SAVED]
    assert not ends(timeout, 1, stages, 10.0 + SIGNAL_TIMEOUT_S, signalled_s=10.0)
    assert ends(timeout, 1, stages, 10.1 + 2 * SIGNAL_TIMEOUT_S, signalled_s=10.0)
    # If the signal came before the wait began, the time limit counts from the start of the wait.
    assert not ends(EndTimeout(20.0, 60.0), 1, stages, 20.0 + SIGNAL_TIMEOUT_S, signalled_s=1.0)


def test_all_ranks_stop_waiting_for_messages_after_one_does() -> None:
    timeout = EndTimeout(0.0, 60.0)
    assert not timeout.has_expired_for_messages(np.array([TRAINING, SENT_ALL]), 1.0, None)
    assert timeout.has_expired_for_messages(np.array([TRAINING, SAVED_ALONE]), 1.0, None)


def test_saving_rank_has_a_longer_time_limit() -> None:
    timeout = EndTimeout(0.0, 60.0)
    stages = np.array([TRAINING, SAVING])
    assert not timeout.has_expired_for_messages(stages, 10.0 + SAVING_TIMEOUT_S, 10.0)
    assert timeout.has_expired_for_messages(stages, 10.1 + SAVING_TIMEOUT_S, 10.0)
    assert timeout.has_expired_for_messages(np.array([TRAINING, SENT_ALL]), 10.1 + SIGNAL_TIMEOUT_S, 10.0)
    assert not timeout.has_expired_for_messages(stages, 120.0, None)
    assert timeout.has_expired_for_messages(stages, 120.1, None)
    # The job is not ended without the saving rank before that time limit either.
    timeout = EndTimeout(0.0, 60.0)
    assert not ends(timeout, 0, [SAVED, SAVING], 1.0 + SAVING_TIMEOUT_S, signalled_s=1.0)
    assert ends(timeout, 0, [SAVED, SAVING], 1.1 + SAVING_TIMEOUT_S + SIGNAL_TIMEOUT_S, signalled_s=1.0)
    # A draining rank has already saved, so it gets no extra time.
    timeout = EndTimeout(0.0, 60.0)
    assert timeout.has_expired_for_messages(np.array([DRAINING, TRAINING]), 10.1 + SIGNAL_TIMEOUT_S, 10.0)


def test_time_limit_is_at_least_two_updates() -> None:
    assert silent_after_s(60.0, []) == 60
    assert silent_after_s(60.0, [25.0] * 9) == 60
    # A single slow update does not raise the limit.
    assert silent_after_s(60.0, [25.0] * 8 + [3600.0]) == 60
    assert silent_after_s(60.0, [50.0] * 9) == 100
