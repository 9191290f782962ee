"""Ranks with different tasks: what each task counts, and what leaves a rank."""

import pytest

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]


@pytest.mark.mpi(ranks=2)
def test_slow_task_with_large_rewards_counts_as_with_allreduce(comm, tmp_path):
    import numpy as np
    from support.sites import site_job

    from galampi import load_policy, open_run, train
    from galampi.training.task_balance import MAX_LEAD

    changes = {"learner__rollout_length": 8, "learner__gamma": 0.0, "learner__learning_rate_schedule": "linear"}
    changes |= {"learner__learning_rate": 3e-3}
    job = site_job({"sleep_s": 1e-3}, total_env_steps=2000, **changes)
    out, _ = train(job, comm.bcast(tmp_path / "slow"), quiet=True)
    fast, slow = (rank.updates["update"][-1] for rank in open_run(out).ranks)
    assert abs(fast - slow) <= MAX_LEAD + 1
    job = site_job({"size": 3}, total_env_steps=16_000, gossip__repeatable=True, **changes)
    out, _ = train(job, comm.bcast(tmp_path / "large"), quiet=True)
    # The mean of the two returns is highest at (0.5 - 3 * 0.5) / 4.
    assert load_policy(out)(np.zeros((1, 1), np.float32)).item() == pytest.approx(-0.25, abs=0.12)


@pytest.mark.mpi(ranks=3)
def test_heads_and_transitions_stay_with_their_task(comm, tmp_path, monkeypatch):
    import numpy as np
    from mpi4py import MPI
    from support.sites import site_job

    from galampi import load_policy, open_run, train
    from galampi.gossip.mpi_mailboxes import Mailboxes
    from galampi.learning.off_policy.buffer import TransitionBuffer
    from galampi.results.checkpoint import load_checkpoint

    payloads, tasks, push, add = [], set(), Mailboxes.push, TransitionBuffer.add
    monkeypatch.setattr(Mailboxes, "push", lambda *given: payloads.append(given[2].copy()) or push(*given))
    monkeypatch.setattr(TransitionBuffer, "add", lambda *given: tasks.update(given[1]["task"]) or add(*given))
    settings = {"learner__preset": "replay", "learner__learning_starts": 16, "learner__minibatch_size": 16}
    settings |= {"learner__gamma": 0.0, "environment__num_envs": 1, "gossip__local": ["policy", "critics"]}
    pair = comm.Split(0 if comm.rank < 2 else MPI.UNDEFINED)
    for method in ("allreduce", "push-sum"):
        out = comm.bcast(tmp_path / method)
        if pair:
            train(site_job(gossip__method=method, total_env_steps=200, **settings), out, comm=pair, quiet=True)
        comm.Barrier()
        saved = load_checkpoint(out / f"checkpoint/rank-{comm.rank % 2:04d}.h5")
        head = saved["learner"]["z"][saved["local"]["indices"]]
        assert head.all() and not any(np.isin(head, payload).any() for payload in payloads)
        comm.Barrier()
        job = site_job(gossip__method=method, total_env_steps=206, **settings)
        train(job, out, resume="yes", quiet=True)
        assert tasks == {comm.rank % 2}
        if comm.rank < 2:
            assert open_run(out).ranks[comm.rank].updates["buffer_transitions"][-1] > 90
        for choice in ({"task": ["up", "down"][comm.rank % 2]}, {"rank": comm.rank}):
            action = load_policy(out, **choice)(np.zeros(1, np.float32)).item()
            assert action * (-1) ** comm.rank > 0.2, (method, choice)
    assert payloads


@pytest.mark.mpi(ranks=2)
@pytest.mark.parametrize("method", ["allreduce", "push-sum"])
def test_private_transitions_of_an_earlier_run_reach_no_other_rank(comm, tmp_path, method):
    from mpi4py import MPI
    from support.replay_envs import aim_job

    from galampi import load_job, open_run, train

    folder, private = comm.bcast(tmp_path), {"gossip__method": method, "gossip__share_transitions": False}
    if comm.rank == 0:
        train(load_job(None, aim_job(total_env_steps=60)), folder / "old", comm=MPI.COMM_SELF, quiet=True)
    comm.Barrier()
    job = aim_job(total_env_steps=8, learner__transitions_from=str(folder / "old"), **private)
    out, _ = train(load_job(None, job), folder / "new", quiet=True)
    sizes = [rank.updates["buffer_transitions"][-1] for rank in open_run(out).ranks]
    assert sizes[0] >= 60 and sizes[1] < 30


@pytest.mark.mpi(ranks=2)
def test_held_out_task_is_exported_with_the_mean_of_the_local_parameters(comm, tmp_path, monkeypatch):
    from safetensors.numpy import load_file
    from support.sites import site_job

    from galampi import cli, train

    held_out = [{"name": "new", "kwargs": {"target": 0.0}}]
    job = site_job(total_env_steps=200, gossip__local=["policy"], evaluation__tasks=held_out)
    out, _ = train(job, comm.bcast(tmp_path / "run"), quiet=True)
    if comm.rank == 0:
        monkeypatch.delenv("PMI_SIZE", raising=False)  # `export` refuses to run under a launcher.
        monkeypatch.delenv("OMPI_COMM_WORLD_SIZE", raising=False)
        paths = [tmp_path / f"{task}.safetensors" for task in ("up", "down", "new")]
        for path in paths:
            cli.run(["export", str(out), "--task", path.stem, "--policy", str(path)])
        up, down, new = map(load_file, paths)
        assert any((up[name] != down[name]).any() for name in new)
        assert all(new[name] == pytest.approx((up[name] + down[name]) / 2, abs=1e-6) for name in new)
