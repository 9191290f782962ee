"""A resume loads the newest transitions, whichever ranks wrote them."""

import h5py
import numpy as np
import pytest
from support.stored_transitions import ROW, make_rows, write_file

from galampi.results import newest_transitions
from galampi.results.newest_transitions import Plan
from galampi.results.transitions import TransitionWriter, copy_files, find_files, measure, new_path, writer_of


@pytest.fixture(scope="module")
def out(tmp_path_factory):
    """Make a run of two starts, in which rank 1 is three times as fast as the others."""
    out = tmp_path_factory.mktemp("stored")
    for start, rank in np.ndindex(2, 3):
        write_file(out, start, rank, 60 if rank == 1 else 20)
    return out


def load(out, capacity, num_ranks=1, num_parts=1):
    plan = Plan(map(measure, find_files(out)), capacity, ROW, num_parts)
    batches = list(zip(*(plan.read_share(rank, num_ranks) for rank in range(num_ranks)), strict=True))
    return [
        np.concatenate([plan.merge([parts[part] for parts in batch]) for batch in batches]) for part in range(num_parts)
    ]


def numbers_by_file(rows):
    return {int(label): rows["reward"][rows["action"][:, 0] == label].tolist() for label in np.unique(rows["action"])}


@pytest.mark.parametrize("num_ranks", [1, 2, 7])
def test_full_buffer_gets_the_last_rows_of_every_rank(out, num_ranks, monkeypatch):
    monkeypatch.setattr(newest_transitions, "_BATCH_BYTES", 1000)
    [rows] = load(out, 125, num_ranks)
    last = {0: range(16, 21), 1: range(46, 61), 2: range(16, 21)}
    whole = {100: range(1, 21), 101: range(1, 61), 102: range(1, 21)}
    assert numbers_by_file(rows) == {label: list(numbers) for label, numbers in (last | whole).items()}
    # The buffer forgets in this order.
    labels = rows["action"][:, 0]
    assert (np.diff(labels // 100 + rows["reward"] / np.where(labels % 100 == 1, 60, 20)) > -1e-6).all()
    assert len(set(zip(labels, rows["simulator"], strict=True))) == len(set(rows["simulator"])) == 6


def test_ranks_of_allreduce_get_equal_shares_of_whole_episodes(out):
    parts = load(out, 1000, num_ranks=4, num_parts=4)
    episodes = [set(zip(rows["action"][:, 0], (rows["reward"] - 1) // 10, strict=True)) for rows in parts]
    assert [len(rows) for rows in parts] == [50] * 4 and len(set.union(*episodes)) == sum(map(len, episodes)) == 20


def test_taken_transitions_keep_their_age(out, tmp_path):
    copy_files(find_files(out), tmp_path)
    assert numbers_by_file(load(tmp_path, 100)[0]).keys() == {100, 101, 102}


def test_copies_of_copies_keep_their_ranks_and_all_rows(tmp_path):
    source, copy = tmp_path / "source", tmp_path / "copy"
    for start, rank in np.ndindex(3, 2):
        write_file(source, start, 2 * rank + 1, 10)
    names = ["from-0000-000000", "from-0000-000001", "from-0001-rank-0001", "from-0001-rank-0003"]
    for path, name in zip(find_files(source), names, strict=False):
        path.rename(path.with_stem(name))
    copy_files(find_files(source), copy)
    assert [writer_of(path) for path in find_files(copy)] == [-1, -1, 1, 3, 1, 3]
    np.testing.assert_array_equal(load(copy, 100)[0], load(source, 100)[0])


def test_failures_come_along_and_do_not_count(tmp_path):
    rows = make_rows(range(1, 9))
    rows["failed"][[0, 5, 7]] = True
    with TransitionWriter(new_path(tmp_path, 0, 0), 0, rows, 0.0) as writer:
        writer.append(rows)
    assert load(tmp_path, 2)[0]["reward"].tolist() == [5, 6, 7, 8]
    assert load(tmp_path, 5)[0]["reward"].tolist() == list(range(1, 9))


def test_each_needed_file_is_opened_by_one_rank_only(out, monkeypatch):
    plan, opened, open_file = Plan(map(measure, find_files(out)), 50, ROW, 1), [], h5py.File
    monkeypatch.setattr(
        h5py, "File", lambda file, *mode, **options: opened.append(file.name) or open_file(file, *mode, **options)
    )
    for rank in range(3):
        plan.read_share(rank, 3)
    assert opened == find_files(out)[3:]
