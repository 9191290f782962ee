"""A failed step teaches nothing; rare failures do not end a job, and constant ones do."""

import socket

import numpy as np
import pytest

import galampi
from galampi.analysis.watch.state import RunView
from galampi.environments import Failure, failure_limit
from galampi.environments.workers import process
from galampi.errors import BrokenRunError
from galampi.job import EnvironmentSettings
from galampi.policies.stored_policy import find_policy
from galampi.training.output.final_summary import describe_outcome

BACKENDS = {
    "serial": {},
    "shared worker": {"num_workers": 1},
    "own process": {"own_process": True},
    **{mode: {"name": "Wakes", "mode": mode} for mode in ("NextStep", "SameStep", "Disabled")},
}


def train(tmp_path, kwargs, steps=60, name="Wake", mode=None, **environment):
    kwargs = kwargs | ({"mode": mode} if mode else {})
    defaults = {"id": f"support.failing_envs:{name}", "kwargs": kwargs, "num_envs": 1, "max_episode_steps": 20}
    defaults |= {} if "template_folder" in environment else {"own_process": False}
    settings = {f"environment.{key}": value for key, value in (defaults | environment).items()}
    job = galampi.load_job(None, settings | {"total_env_steps": steps, "learner.stagger_episodes": False})
    out, outcome = galampi.train(job, tmp_path / "run", quiet=True)
    return galampi.open_run(out).ranks[0], outcome


@pytest.mark.more
def test_policy_does_not_learn_to_crash_its_solver(tmp_path):
    rank, _ = train(tmp_path, {"max_jet": 1.8}, 3000, num_envs=2, max_failures=10_000)
    assert 0 < rank.failures.num_rows < 100
    assert galampi.load_policy(tmp_path / "run")([0.5])[0] < 1.2


@pytest.mark.more
@pytest.mark.parametrize("how", ["raise", "observation", "reward", "truncated"])
@pytest.mark.parametrize("backend", BACKENDS)
def test_failed_step_is_no_env_step_and_restarts_the_simulator(tmp_path, backend, how):
    rank, outcome = train(tmp_path, {"how": how, "at": 26}, 70, **BACKENDS[backend])
    assert (outcome.status, outcome.env_steps, rank.failures.num_rows) == ("finished", 70, 2)
    assert rank.episodes["length"].tolist() == rank.episodes["count"].tolist() == [20, 20, 20]
    assert rank.updates["mean_reward"].max() < -3


@pytest.mark.more
@pytest.mark.parametrize("backend", BACKENDS)
def test_nan_in_a_terminal_state_is_harmless(tmp_path, backend):
    rank, _ = train(tmp_path, {"how": "terminated", "at": 26}, **BACKENDS[backend])
    assert not rank.failures.num_rows and rank.episodes["length"].tolist() == [20, 6, 20]
    assert rank.episodes["return"][1] < -115 and np.isfinite(find_policy(tmp_path / "run").z).all()


@pytest.mark.parametrize(("how", "backend"), [("crash", "shared worker"), ("fork", "own process")])
def test_crashed_worker_is_replaced(tmp_path, how, backend):
    rank, outcome = train(tmp_path, {"how": how, "at": 40}, **BACKENDS[backend])
    assert outcome.status == "finished" and "has ended with code 7" in rank.failures["error"].item()


def test_blow_up_before_a_failure_teaches_nothing(tmp_path):
    rank, _ = train(tmp_path, {}, 400, name="BlowingUp", max_episode_steps=999)
    assert rank.failures.num_rows == 7 and rank.updates["mean_reward"].min() > -5


def test_blow_up_may_fill_whole_rollouts(tmp_path):
    environment = {"id": "support.failing_envs:BlowingUp", "num_envs": 1, "own_process": False}
    job = galampi.load_job(None, {"environment": environment, "learner.rollout_length": 6, "total_env_steps": 200})
    rewards = galampi.open_run(galampi.train(job, tmp_path / "run")[0]).ranks[0].updates["mean_reward"]
    assert np.isnan(rewards).any() and np.isfinite(find_policy(tmp_path / "run").z).all()


def test_job_saves_before_a_wrong_result_ends_it(tmp_path):
    with pytest.raises(BrokenRunError, match="must be numbers of shape"):
        train(tmp_path, {"how": "shape", "at": 100}, 200)
    assert galampi.open_run(tmp_path / "run").status == "failed" and find_policy(tmp_path / "run").env_steps == 99


def test_rare_failures_are_counted_and_do_not_end_the_job(tmp_path):
    _, outcome = train(tmp_path, {"at": 16}, 200)
    assert outcome.status == "finished" and "failures          13 " in describe_outcome(tmp_path / "run", outcome)
    assert "13 failures" in RunView(tmp_path / "run").line()


@pytest.mark.more
@pytest.mark.parametrize(("at", "max_failures", "num_failures"), [(1, "auto", 11), (3, "auto", 11), (16, 4, 5)])
def test_job_ends_at_the_limit_and_quotes_the_log(tmp_path, monkeypatch, at, max_failures, num_failures):
    monkeypatch.setattr(failure_limit, "_FIRST_PAUSE_S", 0)
    (case := tmp_path / "case").mkdir()
    rank, outcome = train(tmp_path, {"at": at}, 999, template_folder=str(case), max_failures=max_failures)
    assert (outcome.status, rank.failures.num_rows) == ("failed", num_failures)
    assert outcome.failure.endswith("which ends: 'Courant number is 1e+30'")
    assert len(list(tmp_path.glob("run/simulators/*/"))) == 3
    assert " nan" not in describe_outcome(tmp_path / "run", outcome)


def test_pauses_outlast_a_blocked_port_and_an_episode_ends_them():
    limit, pauses_s = failure_limit.FailureLimit(EnvironmentSettings()), []
    for _ in range(2):
        for _ in range(10):
            for simulator in range(16):
                limit.count_failure(Failure(simulator, 1, "", ""), 0, has_any_stepped=True)
            pauses_s, limit.pause_s = [*pauses_s, limit.pause_s], 0
        for simulator in range(16):
            limit.count_episode(simulator)
    assert not limit.exceeded and pauses_s[:10] == sorted(pauses_s[10:]) and 60 < sum(pauses_s[:10]) < 70


def test_restart_waits_for_a_licence(tmp_path):
    rank, outcome = train(tmp_path, {"desk": str(tmp_path), "at": 40, "lease_s": 0.8}, name="Licensed", max_failures=10)
    assert outcome.status == "finished" and rank.failures.num_rows


def test_slow_close_returns_its_licence(tmp_path, monkeypatch):
    monkeypatch.setattr(process, "EXIT_TIMEOUT_S", 1)
    train(tmp_path, {"desk": str(tmp_path), "close_s": 1.5}, name="Licensed", own_process=True)
    assert not list(tmp_path.glob("seat-*"))


def test_check_at_the_start_leaves_the_port_free(tmp_path):
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    assert train(tmp_path, {"port": port}, name="Listening", own_process="auto")[1].status == "finished"


@pytest.mark.more
def test_state_that_outlives_a_simulator_gets_a_process(tmp_path):
    train(tmp_path, {}, name="Littering", num_envs=2, own_process="auto")
    assert "own_process = true" in galampi.open_run(tmp_path / "run").job_toml


def test_simulator_chooses_how_its_own_processes_start(tmp_path):
    assert train(tmp_path, {}, name="Spawning", own_process=True)[1].status == "finished"


def test_module_may_read_the_template_at_its_import(tmp_path):
    (case := tmp_path / "case").mkdir()
    (case / "mesh").touch()
    (tmp_path / "meshed.py").write_text("import os\nfrom support.failing_envs import Wake\nos.rename('mesh', 'read')")
    (tmp_path / "job.toml").write_text('[environment]\nid = "meshed:Wake"\nnum_envs = 1\ntemplate_folder = "case"')
    _, outcome = galampi.train(galampi.load_job(tmp_path / "job.toml", {"total_env_steps": 5}), tmp_path / "run")
    assert outcome.status == "finished" and [path.name for path in case.iterdir()] == ["mesh"]
