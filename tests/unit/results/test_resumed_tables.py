"""Tables after a resume: edges, energy, and columns that an older galampi did not write."""

import h5py
import numpy as np
from support.rank_files import SKETCH, write_row

from galampi.results.reader import RankFile
from galampi.results.writer import Position, RankWriter, Restart

RESTART = Restart(update=6, time_s=6.0, reason="test", weights_restarted=True)


def write(path):
    with RankWriter(path, rank=0, sketch=SKETCH) as writer:
        for update in range(1, 11):
            write_row(writer, update)


def resume(path):
    with RankWriter(path, rank=0, sketch=SKETCH, resume_at=Position(6, 6, 6), restart=RESTART) as writer:
        write_row(writer, 7)


def test_resume_drops_later_edges_and_keeps_energy(tmp_path):
    path = tmp_path / "rank-0000.h5"
    write(path)
    resume(path)
    rank = RankFile(path, 0)
    assert rank.edges["update"].tolist() == [1, 2, 3, 4, 5, 6, 7]
    assert rank.edges["entry"].tolist() == [1, 2, 3, 4, 5, 6, 7]
    assert rank.messages["update"].tolist() == [1, 2, 3, 4, 5, 6, 7]
    # The energy of discarded updates still counts.
    assert rank.energy["time_s"].tolist() == [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 7]
    assert rank.energy["reading"].tolist() == list(range(1, 12))
    assert set(rank.energy["source"]) == {"package-0"}
    assert set(rank.energy["host"]) == {"node-1"}


def test_file_of_an_older_version_resumes(tmp_path):
    path = tmp_path / "rank-0000.h5"
    write(path)
    with h5py.File(path, "r+") as file:
        del file["updates/step_norm"], file["edges"], file["messages"], file["energy"]
    assert np.isnan(RankFile(path, 0).updates["step_norm"]).all()
    resume(path)
    rank = RankFile(path, 0)
    np.testing.assert_array_equal(rank.updates["step_norm"], [np.nan] * 6 + [7.0])
    assert rank.edges["update"].tolist() == [7]
    assert rank.messages["sender_update"].tolist() == [7]
    assert rank.energy.num_rows == 1


def test_energy_of_an_older_version_without_host_resumes(tmp_path):
    path = tmp_path / "rank-0000.h5"
    write(path)
    with h5py.File(path, "r+") as file:
        del file["energy/host"]
    resume(path)
    assert RankFile(path, 0).energy["host"].tolist() == [""] * 10 + ["node-1"]


def test_resume_takes_the_tables_and_columns_from_the_file(tmp_path):
    path = tmp_path / "rank-0000.h5"
    with RankWriter(path, rank=0, sketch=SKETCH, thinning=2, attributes={"task_names": ["a", "b"]}) as writer:
        writer.write_episode(episodic_return=1, length=1, env_steps=1, time_s=1, simulator=0, task=1, numbers={"x": 5})
        writer.write_sketch(1, 1.0, np.ones(8))
        position = writer.position()
    RankWriter(path, rank=0, resume_at=position, restart=RESTART).close()
    rank = RankFile(path, 0)
    assert [*rank.episodes["task"], *rank.episodes["x"], rank.attributes["thinning"]] == [1, 5, 2]
    assert rank.sketches["value"].tolist() == [[1] * 8]
