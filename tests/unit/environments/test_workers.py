"""Simulators that wait or hang: the number of workers, time limits and restarts."""

import os
import signal
import subprocess
import sys
import threading
from contextlib import closing, suppress

import numpy as np
import psutil
import pytest
from support.limits import DEADLOCK_S

from galampi.environments import make_simulators
from galampi.environments.watchdog import CONSTRUCTOR, IDLE, STEP, Activity, Watchdog
from galampi.errors import UserError
from galampi.job import EnvironmentSettings

pytestmark = pytest.mark.timeout(DEADLOCK_S)


def make(name, num_cores=1, num_envs=3, **settings):
    environment = EnvironmentSettings(id=f"support.lab_envs:{name}", num_envs=num_envs, **settings)
    return closing(make_simulators(environment, seed=3, num_threads=num_cores, life_ends_return=False))


def hanging(folder, where, **settings):
    kwargs = {"number": "{simulator}", "folder": str(folder), "where": where}
    return make("Hangs", kwargs=kwargs, **{"step_timeout_s": 1.0} | settings)


def play(simulators, num_steps):
    simulators.reset()
    return [simulators.step(np.zeros(simulators.num_envs, np.int64)) for _ in range(num_steps)]


def is_running(pid):
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


def wait_until(condition):
    while not condition():
        threading.Event().wait(0.02)


@pytest.mark.parametrize(
    ("num_cores", "settings", "expected"),
    [
        (1, {"kwargs": {"wait_s": 0.02}}, 3),
        (1, {"kwargs": {"wait_s": 0.02}, "vectorization": "async"}, 3),
        (1, {"kwargs": {"wait_s": 0.02}, "vectorization": "sync"}, 1),
        (2, {"kwargs": {"wait_s": 0.02}, "num_workers": -1}, 2),
        (1, {"kwargs": {"compute_s": 0.01}}, 1),
        (2, {"kwargs": {"compute_s": 0.01}}, 2),
        (1, {"num_workers": 2}, 2),
        (1, {"num_workers": 9}, 3),
    ],
)
def test_number_of_workers(num_cores, settings, expected):
    with make("Walk", num_cores, **settings) as simulators:
        assert simulators.description["num_processes"] == expected


WITHOUT_TORCH = """
import numpy as np, torch
from galampi.environments import make_simulators
from galampi.job import EnvironmentSettings

def make(name):
    environment = EnvironmentSettings(id=f"support.lab_envs:{name}", num_envs=1, num_workers=1)
    return make_simulators(environment, seed=3, num_threads=1, life_ends_return=False)

simulators = make("Walk")
simulators.reset()
print([simulators.step(np.zeros(1, int)) for _ in range(5)][-1].numbers[0]["has_torch"])
torch.manual_seed(int(np.random.SeedSequence([3]).generate_state(3)[2]))
print(make("DrawsFromTorch").reset()[0, 2] == float(torch.rand(1)))
"""


@pytest.mark.slow
def test_workers_import_torch_only_if_needed_and_then_seed_it():
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT_TORCH], capture_output=True, text=True, env=environment, check=False
    )
    assert done.stdout.split() == ["0.0", "True"], done.stderr


@pytest.mark.more
@pytest.mark.parametrize(
    ("where", "t", "place"),
    [
        ("step, with programs", 1, "simulator 1, step 2 of episode 1: the step"),
        ("step, in the interpreter", 1, "simulator 1, step 2 of episode 1: the step"),
        ("reset", 5, "simulator 1: the reset"),
    ],
)
def test_hung_simulator_is_a_failure_and_restarts(tmp_path, where, t, place):
    with hanging(tmp_path, where, num_workers=2) as simulators:
        simulators.set_job_env_steps(70)
        steps = play(simulators, t + 3)
        assert not any(is_running(int(pid)) for pid in (tmp_path / "hung").read_text().split())
    assert [len(step.failures) for step in steps] == [0] * t + [1, 0, 0]
    (failure,) = steps[t].failures
    assert failure.error == f"support.lab_envs:Hangs, {place} has not returned after 1 s (environment.step_timeout_s)"
    assert failure.simulator == 1 and "in hang" in failure.traceback
    # Simulator 0 shares the worker; simulator 2 goes on.
    assert steps[t].truncated.tolist() == [True, True, False] and list(steps[t].failed) == [0, 1]
    assert steps[t + 1].observations[:, :2].tolist() == [[0, 70], [0, 70], [(t + 2) % 6, 70]]
    assert steps[t + 1].observations[1, 2] not in steps[0].observations[:, 2]


def test_time_limit_alone_moves_simulators_to_a_worker(tmp_path):
    with hanging(tmp_path, "step") as simulators:
        assert [len(step.failures) for step in play(simulators, 3)] == [0, 1, 0]


def test_first_reset_that_hangs_ends_the_job(tmp_path):
    message = "simulator 1: the reset has not returned after 1 s"
    with hanging(tmp_path, "first reset", num_workers=1) as simulators, pytest.raises(UserError, match=message):
        simulators.reset()


def test_hang_in_the_own_process_names_the_simulator_and_the_setting(tmp_path, caplog):
    class Interrupted(BaseException):
        pass

    def interrupt(*_):
        raise Interrupted

    before, thread = signal.signal(signal.SIGUSR1, interrupt), threading.get_ident()
    with hanging(tmp_path, "step", vectorization="sync") as simulators, pytest.raises(Interrupted):
        simulators.watchdog.on_overdue = lambda _: (
            simulators.watchdog.stop(),
            signal.pthread_kill(thread, signal.SIGUSR1),
        )
        play(simulators, 2)
    signal.signal(signal.SIGUSR1, before)
    assert "simulator 1, step 2 of episode 1: the step has not returned after 1 s; still waiting" in caplog.text
    assert "environment.step_timeout_s restarts a simulator that hangs, unless it runs in the rank's own" in caplog.text


ORPHANED = """
import sys, numpy as np
from galampi.environments import make_simulators
from galampi.job import EnvironmentSettings
kwargs = {"number": 1, "folder": sys.argv[1], "where": "step, with programs"}
environment = EnvironmentSettings(id="support.lab_envs:Hangs", num_envs=1, num_workers=1, kwargs=kwargs)
simulators = make_simulators(environment, seed=3, num_threads=1, life_ends_return=False)
simulators.reset()
while True:
    simulators.step(np.zeros(1, int))
"""


@pytest.mark.slow
def test_hung_worker_and_its_programs_end_with_a_killed_rank(tmp_path):
    environment, file = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}, tmp_path / "hung"
    with subprocess.Popen([sys.executable, "-c", ORPHANED, tmp_path], env=environment) as rank:
        wait_until(lambda: file.exists() and file.read_text())
        pids = list(map(int, file.read_text().split()))
        assert list(map(is_running, pids)) == [True] * 3
        rank.kill()
    wait_until(lambda: not any(map(is_running, pids)))


def watch(timeout_s):
    """Return an activity, the list of killed calls, and a function that lets the watchdog count half seconds."""
    activities, killed = [Activity()], []
    watchdog = Watchdog(activities, lambda *place: str(place), timeout_s, killed.append)
    watchdog.stop()

    def wait(seconds):
        for _ in range(2 * seconds):
            watchdog.check()

    return activities[0], killed, wait


def test_default_only_warns_and_learns_how_slow_a_simulator_is(caplog):
    activity, killed, wait = watch(0.0)
    activity.call = STEP
    for step, seconds in enumerate([9, 80, 700, 10_000]):
        activity.step = step
        wait(seconds)
    assert not killed
    (message,) = caplog.messages
    assert message.startswith("(0, 0, 3): the step has not returned after 6995 s; still waiting; environment.step_time")


def test_time_limit_counts_each_call_and_no_constructor():
    activity, killed, wait = watch(4.0)
    for call, step, seconds in [(CONSTRUCTOR, 0, 100), (STEP, 1, 4), (STEP, 2, 4), (IDLE, 2, 100)]:
        activity.call, activity.step = call, step
        wait(seconds)
    assert not killed
    activity.call = STEP
    wait(5)
    assert killed[0].error.startswith("(0, 0, 2): the step has not returned after 4 s")


def test_workers_send_results_that_cannot_be_pickled():
    played = []
    for settings in ({"vectorization": "sync"}, {"num_workers": 2}):
        with make("Unpicklable", **settings) as simulators:
            played.append(
                [(step.observations.tolist(), step.rewards.tolist(), step.numbers) for step in play(simulators, 6)]
            )
    assert played[0] == played[1] and played[0][4][2][0] == {"won": 1}


@pytest.mark.parametrize(("draws", "expected"), [("own", 3), ("numpy", 1)])
def test_repeatable_job_chooses_workers_by_speed_only_if_that_changes_no_episode(caplog, draws, expected):
    environment = EnvironmentSettings(
        id="support.solver_envs:Tank", num_envs=3, kwargs={"draws": draws, "wait_s": 0.02}
    )
    with closing(
        make_simulators(environment, seed=3, num_threads=1, life_ends_return=False, is_repeatable=True)
    ) as made:
        assert made.description["num_processes"] == expected
    assert ("set environment.num_workers" in caplog.text) == (expected == 1)


@pytest.mark.more
def test_workers_start_under_a_long_tmpdir(tmp_path):
    (folder := tmp_path / ("long" * 30)).mkdir()
    program = ORPHANED.partition("while True")[0] + "import tempfile; print(tempfile.gettempdir())"
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "TMPDIR": str(folder)}
    assert (
        subprocess.check_output([sys.executable, "-c", program, tmp_path], env=environment, text=True) == f"{folder}\n"
    )
