"""The replay learner on several ranks."""

import pytest

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]


@pytest.mark.mpi(ranks=2)
def test_every_method_learns_and_repeatable_runs_are_bit_equal(comm, tmp_path):
    import time

    import numpy as np
    from support.replay_envs import aim_job, aiming_error

    from galampi import load_job, load_policy, open_run, train
    from galampi.results.checkpoint import load_checkpoint

    def run(name, slow_rank=-1, **changes):
        job = load_job(None, aim_job(**{"total_env_steps": 400, "gossip__repeatable": True} | changes))
        delay_s = 0.003 * (comm.rank == slow_rank)
        out, _ = train(job, comm.bcast(tmp_path / name), quiet=True, callback=lambda _: time.sleep(delay_s))
        assert aiming_error(load_policy(out, rank=comm.rank, greedy=True)) < 0.4, name
        return out, load_checkpoint(out / f"checkpoint/rank-{comm.rank:04d}.h5")["learner"]

    (out, first), (_, second) = run("first", 0), run("second", 1)
    np.testing.assert_array_equal(first["z"], second["z"])
    # One optimizer step for each env step of both ranks, from the 16th on. The first 8 only measure.
    assert first["num_steps"] == pytest.approx(2 * open_run(out).ranks[comm.rank].updates["env_steps"][-1] - 22, abs=8)
    run("gala", gossip__method="gala")
    run("compressed", gossip__message="bfloat16")
    run("none", gossip__method="none", total_env_steps=800)
    for name, values in run("allreduce", gossip__method="allreduce")[1].items():
        np.testing.assert_array_equal(values, comm.bcast(values), name)


@pytest.mark.mpi(ranks=4)
def test_ranks_that_gossip_learn_from_the_episodes_of_all(comm, tmp_path):
    from support.replay_envs import aim_job

    from galampi import load_job, open_run, train

    for method, share in (("push-sum", 1), ("gala", 1), ("allreduce", 1 / 4), ("none", 1 / 4)):
        job = load_job(None, aim_job(total_env_steps=160, gossip__method=method, gossip__repeatable=True))
        out, _ = train(job, comm.bcast(tmp_path / method), quiet=True)
        # The transitions of the last env step or two are still on their way.
        assert 145 * share < open_run(out).ranks[comm.rank].updates["buffer_transitions"][-1] <= 160 * share, method


@pytest.mark.mpi(ranks=4)
def test_transitions_behind_stalled_ranks_come_from_the_files(comm, tmp_path):
    import time

    from support.replay_envs import aim_job

    from galampi import load_job, open_run, train

    out = comm.bcast(tmp_path / "run")

    def stall(progress):
        # Rank 3 has no edge from rank 0, and the two ranks between them stall after 12 env steps in all.
        while comm.rank in (1, 2) and progress.update == 3:
            rows = open_run(out).ranks[3].updates.read("buffer_transitions", "env_steps")
            if (rows["buffer_transitions"] - rows["env_steps"]).max(initial=0) > 12:
                progress.stop()
                return
            time.sleep(0.5)

    job = aim_job(kwargs={"sleep_s": 0.02}, total_env_steps=10**6, learner__replay_ratio=0.1)
    train(load_job(None, job), out, quiet=True, callback=stall)
    run = open_run(out)
    assert run.ranks[3].updates["buffer_transitions"][-1] <= len(run.transitions()["rank"])


@pytest.mark.mpi(ranks=2)
def test_resume_fills_the_buffers_and_the_check_of_memory_counts_the_relay(comm, tmp_path, monkeypatch):
    from types import SimpleNamespace

    import psutil
    from support.replay_envs import aim_job

    from galampi import load_job, open_run, train
    from galampi.errors import UserError

    for method, num_rows in (("push-sum", 30), ("allreduce", 20), ("none", 20)):
        out, job = comm.bcast(tmp_path / method), aim_job(gossip__method=method, gossip__repeatable=True)
        train(load_job(None, job), out, quiet=True)
        num_updates = open_run(out).ranks[comm.rank].updates.num_rows
        train(load_job(None, job | {"total_env_steps": 44, "learner.buffer_size": 30}), out, resume="yes", quiet=True)
        assert open_run(out).ranks[comm.rank].updates["buffer_transitions"][num_updates] == min(num_rows + 2, 30)
    # The buffers take 0.6 MiB, and the relays 24 MiB.
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=16 << 20))
    job = load_job(None, aim_job(environment__wrappers=["support.replay_envs:Wide"]))
    with pytest.raises(UserError, match="pass on the transitions of 4 simulators: needs about 24 MiB"):
        train(job, comm.bcast(tmp_path / "wide"), quiet=True)


@pytest.mark.mpi(ranks=4)
def test_bursts_beside_waiting_peers_keep_their_weight_and_reach_every_peer(comm):
    from support.own_methods import start_exchange, take_step

    (exchange, z), scales = start_exchange(comm, num_steps=16, in_bursts=True), []
    for turn in range(40):
        if turn % comm.size == comm.rank:
            scales += [take_step(exchange, z, step) for step in range(16)]
        comm.Barrier()
    exchange.gossip.drain(z)
    exchange.close()
    assert exchange.gossip.sent.tolist() == [5, 5] and max(scales) < 1.5
