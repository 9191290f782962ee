"""Checks between ranks before they train."""

from types import SimpleNamespace

import gymnasium as gym
import numpy as np
import pytest

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]


class FakeLearner(SimpleNamespace):
    """A learner that has only parameters and constants."""

    def __init__(self, z, constants=()):
        from galampi.job import Job
        from galampi.learning.flat_vector import FlatVector

        vector = FlatVector({"policy": len(z)})
        super().__init__(z=vector.values("policy"), constants=np.array(constants, np.uint8))
        self.z[:] = z
        self.policy = SimpleNamespace(job=Job(), vector=vector, constants=SimpleNamespace(load=lambda values: None))

    def refresh(self):
        pass


@pytest.mark.mpi(ranks=[2])
def test_all_ranks_start_with_parameters_of_rank_0(comm) -> None:
    from galampi.training.checkpoints.start import Start
    from galampi.training.learning_setup import share_parameters

    drawn = np.random.default_rng(0).normal(size=1000)
    learner = FakeLearner(drawn * (1 + 1e-5 * comm.rank), [comm.rank, 7])
    share_parameters(learner, comm, Start())
    assert len(set(comm.allgather(learner.z.tobytes()))) == 1
    assert learner.constants.tolist() == [0, 7]

    # A resumed rank keeps its parameters and constants. Older checkpoints lack constants, which then come from rank 0.
    for state, expected in (({"constants": 0}, comm.rank), ({}, 0)):
        own = FakeLearner(drawn * (1 + comm.rank), [comm.rank])
        share_parameters(own, comm, Start(learner=state))
        assert own.constants.tolist() == [expected]
        np.testing.assert_array_equal(own.z, np.float32(drawn * (1 + comm.rank)))

    for wrong, message in [
        (
            FakeLearner(np.random.default_rng(comm.rank).normal(size=1000), [0] * 10**6),
            "initial parameters differ between ranks",
        ),
        (FakeLearner(drawn[: 999 + comm.rank]), r"networks of different sizes: \[\(999, 0\), \(1000, 0\)\]"),
        (FakeLearner(drawn, [0] * (1 + comm.rank)), r"different sizes: \[\(1000, 1\), \(1000, 2\)\]"),
    ]:
        from galampi.errors import UserError

        with pytest.raises(UserError, match=message):
            share_parameters(wrong, comm, Start())


@pytest.mark.mpi(ranks=[2])
def test_ranks_whose_simulators_differ_are_refused(comm) -> None:
    """Spaces can differ between ranks if each has one simulator and the level depends on the simulator's number."""
    from galampi.errors import UserError
    from galampi.job import parse_job
    from galampi.training.learning_setup import check_spaces_match

    job = parse_job("", "test", {"environment.num_envs": "1"})

    def simulators(high):
        spaces = gym.spaces.Discrete(4), gym.spaces.Box(-1, high, (2,), np.float32)
        return SimpleNamespace(spaces=lambda: spaces, tasks=())

    check_spaces_match(job, simulators(1.0), comm)
    with pytest.raises(
        UserError, match=r"action_space of simulator 1 is Box.*must equal the other simulators' Box\(-1"
    ):
        check_spaces_match(job, simulators(1.0 + comm.rank), comm)


@pytest.mark.mpi(ranks=[2])
def test_run_folder_must_be_visible_to_all_ranks(comm, monkeypatch) -> None:
    import shutil
    import tempfile
    from contextlib import ExitStack
    from pathlib import Path

    from galampi.errors import UserError
    from galampi.training import folder_lock as run_folder

    place = Path(comm.bcast(tempfile.mkdtemp() if comm.rank == 0 else None))
    with ExitStack() as stack:
        assert run_folder.open_run_folder(place / "run", "test", "no", None, comm, stack) == (place / "run", False)
        comm.Barrier()  # Rank 0 deletes its test file last.
        assert [path.name for path in (place / "run").iterdir()] == ["lock"]
        comm.Barrier()
    comm.Barrier()
    # Simulate rank 1 on a node where the same path is a different folder.
    exists = Path.exists
    monkeypatch.setattr(Path, "exists", lambda path: exists(path) and not (comm.rank and path.name.startswith(".seen")))
    monkeypatch.setattr(run_folder, "_MAX_DELAY_S", 0.5)
    with pytest.raises(UserError, match=r"run: rank 1 on .* does not see the files of rank 0 on"), ExitStack() as stack:
        run_folder.open_run_folder(place / "run", "test", "no", None, comm, stack)
    comm.Barrier()
    assert not (place / "run").exists()
    comm.Barrier()
    if comm.rank == 0:
        shutil.rmtree(place)


@pytest.mark.mpi(ranks=[3])
def test_setup_passes_gossip_settings_on(comm, monkeypatch) -> None:
    """With three ranks a ring differs from the exponential graph."""
    from support.own_methods import vector_learner

    from galampi.gossip.compression import EdgeCodec
    from galampi.job import parse_job
    from galampi.training import setup
    from galampi.training.checkpoints.start import Start

    settings = {
        "topology": "ring",
        "peers": '"all"',
        "weight_floor": "0.125",
        "message": "int8",
        "delay_updates": "3",
        "drop_probability": "0.25",
    }
    job = parse_job("", "test", {f"gossip.{key}": value for key, value in settings.items()})
    learner = vector_learner(np.zeros(40, np.float32), num_exact=8, num_steps=2)
    start = Start(progress=np.zeros(3, np.int64))
    exchange = setup.make_exchange(job, learner, comm, start, SimpleNamespace(caught=None))
    mailboxes, gossip = exchange.mailboxes, exchange.gossip
    assert not exchange.traits.averages_gradients
    assert mailboxes.topology[comm.rank] == ((comm.rank + 1) % 3,)
    # An update has two rounds of gossip.
    assert (gossip._all_peers, gossip._delay_updates) == (True, 6)
    assert (gossip.mixing.weight_floor, gossip._drop_probability, gossip._seed) == (0.125, 0.25, job.seed)
    # The 8 moments among the 40 values are sent uncompressed.
    sizes = [EdgeCodec("int8", 40, np.float32, num_exact=number).num_bytes for number in (8, 0)]
    assert mailboxes._writers[0].num_bytes == sizes[0] != sizes[1]
    mailboxes.free()
