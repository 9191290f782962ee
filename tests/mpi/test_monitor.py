"""Callbacks, evaluations and Ctrl-C with several ranks."""

import signal
import time

import pytest

pytestmark = [pytest.mark.mpi(ranks=2), pytest.mark.one_mpi, pytest.mark.more]


def paid(**settings):
    from galampi import load_job

    small = {"environment": {"id": "support.judged_envs:Paid", "num_envs": 4}, "total_env_steps": 10**9}
    return load_job(None, {**small, "learner.preset": "a2c", **settings})


def test_one_rank_stops_all(comm, tmp_path) -> None:
    from galampi import train

    folder = comm.bcast(tmp_path)

    def run(name, act, **settings):
        def callback(progress):
            if progress.rank == 1 and progress.update == 3:
                act(progress)

        return train(paid(**settings), folder / name, callback=callback, quiet=True)[1]

    for method in ("push-sum", "allreduce", "none"):
        assert run(method, lambda progress: progress.stop(), gossip={"method": method}).status == "stopped"
    with pytest.raises(ZeroDivisionError):
        run("raises", lambda progress: 1 / 0)
    assert run("ctrl-c", lambda progress: signal.raise_signal(signal.SIGINT)).signal == "SIGINT"
    with pytest.raises(KeyboardInterrupt):
        run("next", print)


def test_ranks_train_during_an_evaluation_that_then_ends_the_job(comm, tmp_path) -> None:
    for method in ("push-sum", "allreduce"):
        train_until_evaluated(comm.bcast(tmp_path / method), method)


def train_until_evaluated(folder, method) -> None:
    from galampi import open_run, train

    evaluation = {"every_env_steps": 50, "kwargs": {"pay": 3.0, "gate": folder / "gate"}}

    def open_gate(progress):
        time.sleep(0.01)  # Leave the cores to the evaluation.
        if progress.rank == 0 and progress.update == 50:
            (folder / "gate").touch()

    job = paid(gossip={"method": method}, evaluation=evaluation, stop_at_return=2)
    out, outcome = train(job, folder / "run", callback=open_gate, quiet=True)
    assert (outcome.status, outcome.mean_return) == ("finished", 1)
    rows = open_run(out).ranks[0].evaluations.read()
    assert (rows["mean_return"].tolist(), rows["num_episodes"].tolist()) == ([3], [100])
