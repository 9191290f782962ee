"""Files with missing data: those that are cut short or have a gap, and those of 1.2.0, which have no checksums."""

import os

import h5py
import numpy as np
import pytest
from support.stored_transitions import make_rows, write_file

from galampi.errors import ResultsError
from galampi.results import RankFile, schema
from galampi.results.atomic_files import create_hdf5
from galampi.results.table import append_rows, create_table
from galampi.results.transitions import TransitionWriter, read_pieces
from galampi.results.writer import Position, RankWriter, Restart


def read_numbers(path):
    """Return the numbers of the rows that are read, after a check of their values."""
    numbers = []
    for piece in read_pieces(path):
        expected = make_rows(piece["transition"], piece["action"][0, 0])
        for name in expected.keys() - {"truncated"}:
            np.testing.assert_array_equal(piece[name], expected[name], name)
        numbers += piece["transition"].tolist()
    return numbers


def write_as_released(path, table, file_format, make_row, lengths):
    """Write a table in SWMR mode, as 1.2.0 did; return the bytes of the open file at each length."""
    with create_hdf5(path, file_format) as file:
        file.attrs["thinning"] = 1
        datasets = create_table(file, table, widths={"observation": 2, "action": 1, "next_observation": 2})
        file.swmr_mode, copies = True, []
        for length in lengths:
            append_rows(datasets, [make_row(number) for number in range(len(datasets[0]) + 1, length + 1)])
            file.flush()
            copies.append(path.read_bytes())
    return copies


@pytest.fixture
def released(tmp_path):
    def make_row(number):
        return number, 1, *(values[0] for values in make_rows([number]).values())

    path = tmp_path / "start-0000-rank-0000.h5"
    return path, *write_as_released(path, schema.TRANSITIONS, schema.TRANSITIONS_FORMAT, make_row, (120, 140))


@pytest.mark.parametrize("fault", ["lost", "cut off", "zeroed"])
def test_released_file_keeps_the_rows_before_a_missing_chunk(released, caplog, fault):
    path, _, after = released
    with h5py.File(path) as file:
        chunks = [file["transitions"][each.name].id.get_chunk_info(2) for each in schema.TRANSITIONS]
    for number, chunk in enumerate(chunks):
        start = chunk.byte_offset + (fault == "cut off") * chunk.size // 16
        zeroed = after[:start] + bytes(chunk.byte_offset + chunk.size - start) + after[chunk.byte_offset + chunk.size :]
        path.write_bytes(after[:start] if fault == "lost" else zeroed)
        os.utime(path, ns=(number, number))
        caplog.clear()
        numbers = read_numbers(path)
        assert numbers == list(range(1, len(numbers) + 1)) and 128 <= len(numbers) <= 132
        assert f"dropped {140 - len(numbers)} rows of /transitions" in caplog.text


@pytest.mark.parametrize("column", ["observation", "next_observation"])
def test_released_file_drops_observations_that_have_become_zeros(released, column):
    with h5py.File(released[0], "r+") as file:
        file["transitions"][column][64:128] = 0
    assert read_numbers(released[0]) == [*range(1, 65), *range(129, 141)]


def test_released_file_gives_no_wrong_row_whichever_write_is_lost(released):
    path, before, after = released
    old = np.frombuffer(before.ljust(len(after), b"\0"), np.uint8)
    changed = np.flatnonzero(old != np.frombuffer(after, np.uint8))
    for places in np.split(changed, np.flatnonzero(np.diff(changed) > 1024) + 1):
        start, stop = places[0], places[-1] + 1
        path.write_bytes(after[:start] + old[start:stop].tobytes() + after[stop:])
        assert read_numbers(path)[:120] == list(range(1, 121)), start


def test_released_file_with_a_torn_header_does_not_hang(released, caplog):
    path, _, after = released
    with h5py.File(path) as file:
        start = h5py.h5o.get_info(file["transitions/reward"].id).addr + 16
    path.write_bytes(after[:start] + bytes(32) + after[start + 32 :])
    assert read_numbers(path) == [] and "dropped 140 rows" in caplog.text


def test_released_file_of_a_rank_resumes_without_rows_that_its_checkpoint_counts(tmp_path, caplog):
    path = tmp_path / "rank-0000.h5"
    [contents] = write_as_released(path, schema.EPISODES, schema.RANK_FORMAT, lambda number: (number,) * 6, [300])
    path.write_bytes(contents[:-2048])
    assert RankFile(path, 0).episodes["return"].tolist() == list(range(1, 257))
    restart = Restart(update=0, time_s=0.0, reason="", weights_restarted=True)
    RankWriter(path, rank=0, resume_at=Position(0, 280, 0), restart=restart).close()
    assert RankFile(path, 0).episodes.num_rows == 256 and caplog.text.count("dropped 44 rows of /episodes") == 1
    assert (tmp_path / "rank-0000.h5.damaged").read_bytes() == contents[:-2048]


def test_file_that_is_cut_short_keeps_its_first_rows(tmp_path):
    contents, counts = (path := write_file(tmp_path, 0, 0, 2000)).read_bytes(), []
    for size in np.linspace(0, len(contents), 12, dtype=int):
        path.write_bytes(contents[:size])
        counts.append(len(numbers := read_numbers(path)))
        assert numbers == list(range(1, len(numbers) + 1))
    assert counts == sorted(counts) and counts[-2] >= 1500 and counts[-1] == 2000


def test_rows_after_a_gap_are_kept_and_the_episode_is_cut_there(tmp_path, caplog):
    with h5py.File(path := write_file(tmp_path, 0, 0, 9), "r+") as file:
        file["transitions/observation"][4:6] = 0
    assert read_numbers(path) == [1, 2, 3, 4, 7, 8, 9] and "dropped 2 rows" in caplog.text
    assert [number for piece in read_pieces(path) for number in piece["transition"][piece["truncated"]]] == [4]


def test_file_of_a_newer_version_is_not_taken_for_a_torn_one(tmp_path):
    with h5py.File(path := write_file(tmp_path, 0, 0, 9), "r+") as file:
        file.attrs["schema_version"] = 2
    with pytest.raises(ResultsError, match="newer galampi"):
        read_numbers(path)


def test_growing_file_keeps_its_rows_and_ends_without_spare_ones(tmp_path):
    with TransitionWriter(path := tmp_path / "start-0000-rank-0000.h5", 0, make_rows([1]), 0.0) as writer:
        for start in range(1, 1500, 150):
            writer.append(make_rows(range(start, start + 150)))
            assert read_numbers(path) == list(range(1, start + 150))
    with h5py.File(path) as file:
        assert file["transitions/reward"][:].tolist() == list(range(1, 1501))


@pytest.mark.parametrize("has_checksums", [True, False])
@pytest.mark.parametrize("layout", [{}, {"chunks": True}, {"compression": "gzip", "shuffle": True}])
def test_repacked_file_keeps_every_row(tmp_path, layout, has_checksums):
    with h5py.File(write_file(tmp_path, 0, 0, 1003)) as old, h5py.File(path := tmp_path / "packed.h5", "w") as new:
        new.attrs.update(old.attrs)
        for group in ("transitions", "checksums")[: 1 + has_checksums]:
            for dataset in old[group].values():
                new.create_dataset(dataset.name, data=dataset[()], **(layout if dataset.ndim else {}))
    assert read_numbers(path) == list(range(1, 1004))
