"""When a rank saves checkpoints."""

import time
from itertools import pairwise
from types import SimpleNamespace

import pytest

from galampi.errors import UserError
from galampi.job import load_job
from galampi.training.checkpoints import save as save_checkpoints


def saves(monkeypatch, number, num_ranks, settings, num_updates, update_s=0):
    """Return updates and times after which a rank saves, with updates that take `update_s`."""
    clock, saved = [0], []
    monkeypatch.setattr(time, "monotonic", lambda: clock[0])
    monkeypatch.setattr(save_checkpoints, "save", lambda rank, exact: saved.append((counters.update, clock[0])))
    counters, comm = SimpleNamespace(started_s=0, update=0), SimpleNamespace(rank=number, size=num_ranks)
    rank = SimpleNamespace(job=load_job(None, settings), counters=counters, comm=comm)
    schedule = save_checkpoints.CheckpointSchedule(rank)
    for counters.update in range(1, num_updates + 1):
        clock[0] += update_s
        schedule.save_if_due()
    return saved


def test_ranks_save_after_different_updates(monkeypatch) -> None:
    settings = {"checkpoint.every_updates": "100"}
    each = [[update for update, _ in saves(monkeypatch, number, 50, settings, 400)] for number in range(50)]
    assert each[0] == [100, 200, 300, 400]
    moments = [update for saved in each for update in saved]
    assert max(moments.count(update) for update in moments) == 1
    assert all(later - earlier == 100 for saved in each for earlier, later in pairwise(saved))


def test_rank_can_save_every_update(monkeypatch) -> None:
    saved = saves(monkeypatch, 3, 8, {"checkpoint.every_updates": "1"}, num_updates=5)
    assert [update for update, _ in saved] == [1, 2, 3, 4, 5]


@pytest.mark.parametrize(("number", "at_s"), [(0, [30, 330, 630]), (1, [50, 350, 650])])
def test_ranks_save_by_the_clock_at_different_times(monkeypatch, number, at_s) -> None:
    """Checkpoints are 300 s apart. One of two ranks first saves after 30 s, the other after 45 s."""
    assert [time_s for _, time_s in saves(monkeypatch, number, 2, {}, num_updates=69, update_s=10)] == at_s


def test_folder_renamed_during_a_save_is_not_created_again(monkeypatch, tmp_path) -> None:
    writer, saved = SimpleNamespace(is_in_place=True, path="rank-0000.h5"), []
    monkeypatch.setattr(save_checkpoints, "checkpoint_state", lambda rank, exact: {})
    monkeypatch.setattr(save_checkpoints, "save_checkpoint", lambda *_, **__: setattr(writer, "is_in_place", False))
    monitor = SimpleNamespace(save_best=lambda: saved.append("best"), local_files=SimpleNamespace(write=lambda: None))
    rank = SimpleNamespace(writer=writer, scoring=monitor, out=tmp_path, comm=SimpleNamespace(rank=0), transitions=None)
    with pytest.raises(UserError, match="was renamed or removed"):
        save_checkpoints.save(rank, exact=False)
    assert not saved
