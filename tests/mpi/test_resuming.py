"""Resuming on real ranks."""

import h5py
import numpy as np
import pytest

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]

NUM_OLD = 3


@pytest.mark.slow(ranks=[4])
@pytest.mark.mpi(ranks=[2, 4])
def test_ranks_share_the_reading_of_checkpoints(comm, monkeypatch) -> None:
    import shutil
    import tempfile
    from pathlib import Path

    from galampi.job import dump_job, load_job
    from galampi.results.checkpoint import load_checkpoint, save_checkpoint
    from galampi.results.job_file import JobFile
    from galampi.training.checkpoints import checkpoint_set, resume

    job = load_job(None, {"environment.id": "CartPole-v1"})
    out = Path(comm.bcast(tempfile.mkdtemp() if comm.rank == 0 else None))
    z = np.random.default_rng(1).normal(size=(NUM_OLD, 1000)).astype(np.float32)
    weights = np.array([0.25, 1.75, 1.0])
    if comm.rank == 0:
        JobFile.create(out, {"job_toml": dump_job(job), "num_restarts": 0}, NUM_OLD)
        for old in range(NUM_OLD):
            state = {
                "num_ranks": NUM_OLD,
                "num_restarts": 0,
                "exact": False,
                "time_s": 10.0 + old,
                "weight": float(weights[old]),
                "step_scale": {},
                "counters": {"update": 70 + old, "env_steps": 100 * old, "sent": 1, "received": 1, "skipped": 0},
                "position": {"num_updates": 7, "num_episodes": 0, "num_sketches": 0},
                "learner": {"z": z[old], "generator": np.zeros(8, np.uint8)},
            }
            save_checkpoint(out / f"checkpoint/rank-{old:04d}.h5", state)
    comm.Barrier()
    read: list[tuple[str, bool]] = []

    def load(path, without=()):
        read.append((path.name, not without))
        return load_checkpoint(path, without)

    for module in (checkpoint_set, resume):
        monkeypatch.setattr(module, "load_checkpoint", load)
    _, start = resume.resume_run(job, out, comm)
    everything = [each for part in comm.allgather(read) for each in part]
    comm.Barrier()
    if comm.rank == 0:
        shutil.rmtree(out)

    names = sorted(f"rank-{old:04d}.h5" for old in range(NUM_OLD))
    assert sorted(name for name, is_whole in everything if not is_whole) == names
    assert sum(not is_whole for _, is_whole in read) <= -(-NUM_OLD // comm.size)
    assert start.time_s == 12.0
    assert start.progress.sum() + start.retired_env_steps == 300
    if comm.size == NUM_OLD:
        assert [name for name, is_whole in read if is_whole] == [f"rank-{comm.rank:04d}.h5"]
        np.testing.assert_array_equal(start.learner["z"], z[comm.rank])
        return
    assert sorted(name for name, is_whole in everything if is_whole) == names
    assert sum(is_whole for _, is_whole in read) <= -(-NUM_OLD // comm.size)
    np.testing.assert_allclose(start.learner["z"], weights @ z / weights.sum(), rtol=1e-5, atol=1e-6)
    assert list(start.learner) == ["z"]
    assert len({bytes(each) for each in comm.allgather(start.learner["z"])}) == 1


@pytest.mark.mpi(ranks=[3])
@pytest.mark.parametrize("exact", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_drained_checkpoint_keeps_weights_and_step_scale(comm, exact) -> None:
    import shutil
    import tempfile
    from dataclasses import asdict
    from pathlib import Path
    from types import SimpleNamespace

    from support.own_methods import vector_learner

    from galampi.gossip.averaging import StepScale
    from galampi.job import dump_job, load_job
    from galampi.results.checkpoint import save_checkpoint
    from galampi.results.job_file import JobFile
    from galampi.training.checkpoints import resume
    from galampi.training.setup import make_exchange

    job = load_job(None, {"environment.id": "CartPole-v1", "gossip.topology": "ring"})
    out = Path(comm.bcast(tempfile.mkdtemp() if comm.rank == 0 else None))
    scale = StepScale()
    for weight in (0.5, 0.7, 0.9):
        scale.next(weight)
    assert scale != StepScale()
    weights = [0.25, 1.75, 1.0]
    if comm.rank == 0:
        JobFile.create(out, {"job_toml": dump_job(job), "num_restarts": 0}, 3)
        for rank, weight in enumerate(weights):
            state = {
                **{"num_ranks": 3, "num_restarts": 0, "exact": exact, "time_s": 1.0, "weight": weight},
                "step_scale": asdict(scale),
                "counters": dict.fromkeys(("update", "env_steps", "sent", "received", "skipped"), 1),
                "position": {"num_updates": 7, "num_episodes": 0, "num_sketches": 0},
                "learner": {"z": np.zeros(10, np.float32)},
            }
            save_checkpoint(out / f"checkpoint/rank-{rank:04d}.h5", state)
    comm.Barrier()
    _, start = resume.resume_run(job, out, comm)
    learner = vector_learner(np.zeros(10, np.float32))
    exchange = make_exchange(job, learner, comm, start, SimpleNamespace(caught=None))
    mailboxes, gossip = exchange.mailboxes, exchange.gossip
    assert gossip.mixing.weight == (weights[comm.rank] if exact else 1.0)
    assert gossip.mixing.step_scale == scale
    mailboxes.free()
    comm.Barrier()
    if comm.rank == 0:
        shutil.rmtree(out)


@pytest.mark.mpi(ranks=[1])
def test_rank_without_updates_can_be_left_out(comm, tmp_path) -> None:
    """An interrupted resume on more ranks leaves a rank file with a sketch table and no rows."""
    from galampi.results import open_run
    from galampi.results.job_file import JobFile
    from galampi.results.parameter_sketch import Sketch
    from galampi.results.writer import RankWriter
    from galampi.training.checkpoints.checkpoint_set import _remove_later_rows

    JobFile.create(tmp_path, {"job_toml": "", "num_restarts": 0, "num_parameters": 100}, 2)
    for rank in range(2):
        RankWriter(tmp_path / f"rank-{rank:04d}.h5", rank=rank, sketch=Sketch(16, 100)).close()
    state = {
        "counters": {"update": 0},
        "time_s": 0.0,
        "position": {"num_updates": 0, "num_episodes": 0, "num_sketches": 0},
        "learner": {"z": np.zeros(107, np.float32)},  # With statistics of the normalisation.
    }
    _remove_later_rows(tmp_path, 1, state, 1)
    left = open_run(tmp_path).all_ranks[1]
    assert left.restarts["reason"].tolist() == ["left the job, which continued with 1 ranks"]
    assert left.sketches.read("value")["value"].shape == (0, 16)
    with h5py.File(left.path) as file:
        assert file["sketch"].attrs["num_parameters"] == 100
