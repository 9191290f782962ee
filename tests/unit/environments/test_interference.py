"""The check at the start: do two simulators disturb each other?"""

import random
import time
from dataclasses import replace

import numpy as np
import pytest
import torch
from support import solver_envs

import galampi
from galampi.environments.controller import Findings
from galampi.environments.interference import check
from galampi.environments.interference.check import separate_for_playing, separate_for_training
from galampi.errors import UserError
from galampi.policies.evaluation import evaluate
from galampi.policies.stored_policy import find_policy
from galampi.policies.verify import verify


@pytest.fixture(autouse=True)
def fresh_state(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    solver_envs.STATE.clear()


def tank(kwargs, **settings):
    environment = {"id": "support.solver_envs:Tank", "kwargs": kwargs, "num_envs": 4} | settings
    return galampi.load_job(None, {"environment": environment, "total_env_steps": 2000})


@pytest.mark.more
@pytest.mark.parametrize(
    ("kwargs", "settings"),
    [
        ({"shares": "level"}, {}),
        ({"shares": "time"}, {}),
        ({"shares": "time", "draws": "system"}, {}),
        ({"shares": "level", "draws": "numpy"}, {}),
        ({"shares": "level"}, {"num_workers": 4}),
        ({"shares": "licence"}, {}),
        ({"shares": "single use"}, {}),
        ({"shares": "crash", "wait_s": 0.01}, {}),
        ({"shares": "crash"}, {"num_envs": 1}),
        pytest.param({"shares": "hang"}, {}, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_simulators_with_global_state_are_separated(caplog, kwargs, settings):
    assert separate_for_training(tank(kwargs, **settings), 2).environment.own_process is True
    assert caplog.text.count("so each gets a process of its own") == 1


@pytest.mark.more
@pytest.mark.parametrize(
    ("name", "own_process"), [("warm_started", "auto"), ("leaky_pi", "auto"), ("in_library", True)]
)
def test_controller_gets_processes_only_if_copies_do_not_help(monkeypatch, name, own_process):
    monkeypatch.setattr(Findings, "by_controller", {})
    job = tank({}, id="support.leaky:Tank", controller=f"support.leaky:{name}")
    assert separate_for_training(job, 2).environment.own_process == own_process


@pytest.mark.parametrize("draws", ["own", "system", "python", "numpy", "module", "numpy reseeded", "module reseeded"])
def test_check_passes_independent_simulators_and_changes_no_generator(draws):
    def states():
        generators = np.random.get_state(), solver_envs.GENERATOR.bit_generator.state, torch.get_rng_state().tolist()
        return repr((random.getstate(), generators))

    job, before = tank({"draws": draws}), states()
    assert separate_for_training(job, 2) == job and states() == before


@pytest.mark.more
@pytest.mark.parametrize(
    ("shares", "settings", "message"),
    [
        ("files", {}, "even in separate processes, probably by files or ports: set environment.template_folder"),
        ("level", {"vectorization": "sync"}, "in one process: set environment.own_process = true"),
    ],
)
def test_refusal_names_the_setting_and_can_be_turned_off(shares, settings, message):
    with pytest.raises(UserError, match=message):
        separate_for_training(tank({"shares": shares}, **settings), 1)
    job = tank({"shares": shares}, own_process=False, **settings)
    assert separate_for_training(job, 1) == job


@pytest.mark.more
@pytest.mark.parametrize(
    ("name", "how"),
    [*(("Files", how) for how in ("python", "deleted", "input", "output", "shell")), ("VectorOfFiles", "python")],
)
def test_simulators_that_exchange_the_same_file_are_refused(name, how):
    with pytest.raises(UserError, match=r"all simulators write 'exchange\.txt'.*set environment\.template_folder"):
        separate_for_training(tank({"how": how}, id=f"support.solver_envs:{name}"), 2)


@pytest.mark.more
@pytest.mark.parametrize("name", ["Files", "VectorOfFiles"])
def test_own_processes_that_exchange_the_same_file_are_refused(name):
    job = tank({"how": "python"}, id=f"support.solver_envs:{name}", own_process=True, num_envs=1)
    assert separate_for_training(job, 1) == job
    with pytest.raises(UserError, match=r"all simulators write 'exchange\.txt'.*template_folder.*still share a folder"):
        separate_for_training(job, 2)


class Hanging(solver_envs.Tank):
    def step(self, action):
        time.sleep(3600)


@pytest.mark.slow
def test_hung_simulator_does_not_hang_the_check_of_own_processes(monkeypatch):
    monkeypatch.setattr(check, "_FILE_CHECK_TIMEOUT_S", 2)
    job = tank({}, id=f"{__name__}:Hanging", own_process=True)
    assert separate_for_training(job, 1) == job


@pytest.mark.more
def test_evaluation_process_counts_as_a_simulator_that_shares_files():
    job = tank({"how": "python"}, id="support.solver_envs:Files", num_envs=1)
    assert separate_for_training(job, 1) == job
    evaluated = job.model_copy(update={"evaluation": job.evaluation.model_copy(update={"every_env_steps": 100})})
    with pytest.raises(UserError, match="all simulators write"):
        separate_for_training(evaluated, 1)


@pytest.mark.more
@pytest.mark.parametrize(
    "kwargs",
    [{"how": "log"}, {"how": "status"}, {"how": "output", "name": "{simulator}.txt"}, {"how": "python", "name": "PID"}],
    ids=str,
)
def test_logs_and_files_of_one_simulator_are_allowed(kwargs):
    job = tank(kwargs, id="support.solver_envs:Files")
    assert separate_for_training(job, 2) == job


@pytest.mark.more
def test_single_simulator_may_keep_files_and_is_evaluated_alone():
    job, lines = tank({"shares": "files"}, num_envs=1), []
    assert separate_for_training(job, 1) == job
    playing = separate_for_playing(job.with_environment(num_envs=4).environment, lines.append)
    assert (playing.own_process, playing.num_envs) == (True, 1) and "one at a time" in lines[0]


@pytest.mark.more
@pytest.mark.parametrize("was_checked", [True, False])
@pytest.mark.promise
def test_global_state_is_learnt_and_evaluated(tmp_path, was_checked):
    out, _ = galampi.train(tank({"shares": "level"}), tmp_path / "run", quiet=True)
    stored = find_policy(out)
    assert stored.job.environment.own_process is True
    if not was_checked:  # As a run of an earlier release.
        stored = replace(stored, job=stored.job.with_environment(own_process="auto"))
    assert evaluate(stored, tmp_path / "e.h5", ways=["greedy"]).returns("greedy").mean() > 9
    assert not verify(tmp_path / "e.h5")[0].mismatches
