"""The shipped examples of a user's gossip.method, in whole jobs."""

import signal

import numpy as np
import pytest
from support.commands import FOREVER, assert_sound, has_trained, newest_checkpoint, rank_of, run_here, wait_for

from galampi import final_return
from galampi.results import open_run

pytestmark = pytest.mark.more


@pytest.mark.one_mpi
@pytest.mark.parametrize("name", ["diloco", pytest.param("fedavg", marks=pytest.mark.slow)])
def test_example_survives_a_kill_and_resumes_on_fewer_ranks(galampi, tmp_path, name) -> None:
    out = tmp_path / "run"
    settings = "--gossip.period", 3, "--checkpoint.every_updates", 20, "--total_env_steps", FOREVER
    command = galampi("train", f"cartpole-{name}", "--out", out, *settings, ranks=4)
    wait_for(lambda: has_trained(out, 4))
    command.kill()
    states = [newest_checkpoint(out, rank) for rank in range(4)]
    total = sum(state["counters"]["env_steps"] for state in states) + 2000
    code, output, errors = galampi("train", "--out", out, "--resume", "--total_env_steps", total, ranks=2).finish()
    assert code == 0, output + errors
    assert_sound(out, num_ranks=2, status="finished")
    updates = open_run(out).ranks[0].updates
    first = np.searchsorted(updates["update"], states[0]["counters"]["update"] + 1)
    if name == "diloco":
        assert all(state["learner"]["method.momentum"].any() for state in states)
        assert (updates["method.momentum_norm"][first:] > 0).all()
    assert (np.diff(updates["sent_bytes"]) >= 0).all() and updates["sent_bytes"][-1] > updates["sent_bytes"][first] > 0
    run_here("report", out)


def test_fedavg_of_dqn_ends_without_a_stuck_rank(galampi, tmp_path) -> None:
    out = tmp_path / "run"
    settings = "--gossip.method", "fedavg:FedAvg", "--gossip.silent_after_s", 2, "--checkpoint.every_updates", 20
    command = galampi("train", "cartpole-dqn", "--out", out, *settings)
    wait_for(lambda: has_trained(out))
    next(process for process in command.ranks() if rank_of(process) == 1).send_signal(signal.SIGSTOP)
    code, output, errors = command.finish()
    assert code == 4, output + errors
    assert "ended with 1 of 2 ranks: rank 1 on " in errors and "Traceback" not in errors
    assert open_run(out).status == "partial"


@pytest.mark.slow
@pytest.mark.one_mpi
@pytest.mark.parametrize("name", ["cartpole-fedavg", "cartpole-diloco"])
def test_example_learns_cartpole(galampi, tmp_path, name) -> None:
    code, output, errors = galampi("train", name, "--out", tmp_path / "run", ranks=4).finish()
    assert code == 0, output + errors
    assert final_return(tmp_path / "run")[0] > 300


@pytest.mark.parametrize(
    ("job", "method", "topology"),
    [
        ("cartpole-a2c", "gradient_tracking:GradientTracking", "graphs:random_matching"),
        pytest.param("cartpole-a2c", "slowmo:SlowMo", "graphs:random_matching", marks=pytest.mark.one_mpi),
        pytest.param("cartpole-dqn", "choco:ChocoSGD", "graphs:star", marks=[pytest.mark.slow, pytest.mark.one_mpi]),
    ],
)
def test_method_on_a_graph_stops_at_a_signal_and_resumes(galampi, tmp_path, job, method, topology) -> None:
    out = tmp_path / "run"
    settings = "--gossip.method", method, "--gossip.topology", topology, "--checkpoint.every_updates", 20
    command = galampi("train", job, "--out", out, *settings, "--total_env_steps", FOREVER, ranks=3)
    wait_for(lambda: has_trained(out, 3))
    command.ranks()[0].send_signal(signal.SIGUSR1)
    command.finish()
    assert_sound(out, num_ranks=3, status="stopped")
    total = sum(newest_checkpoint(out, rank)["counters"]["env_steps"] for rank in range(3)) + 2000
    code, output, errors = galampi("train", "--out", out, "--resume", "--total_env_steps", total, ranks=2).finish()
    assert code == 0, output + errors
    assert_sound(out, num_ranks=2, status="finished")
    run_here("report", out)
