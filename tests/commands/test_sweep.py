"""Sweeps on this machine: interrupted, continued and reported."""

import json
import re
import signal

import psutil
import pytest
from support.commands import FOREVER, assert_sound, has_trained, wait_for

from galampi.results import open_run
from galampi.results.checkpoint import load_checkpoint

pytestmark = pytest.mark.more


def shorten(sweep, env_steps) -> None:
    """Lower the budget of the runs of a sweep."""
    for path in (sweep / "jobs").iterdir():
        path.write_text(re.sub(r"(?m)^total_env_steps = .*", f"total_env_steps = {env_steps}", path.read_text()))


def states(galampi, sweep, code) -> list[str]:
    """Return the state that `status` prints for each run."""
    returned, output, errors = galampi("status", sweep, ranks=None).finish()
    assert returned == code, output + errors
    return [line.split()[1] for line in output.splitlines()[:-1]]


def env_steps_saved(run) -> int:
    return sum(load_checkpoint(path)["counters"]["env_steps"] for path in (run / "checkpoint").glob("rank-*.h5"))


@pytest.fixture
def endless(galampi, small_job, tmp_path):
    """Start a sweep of two endless runs; return its folder and command while the first one trains."""
    command = galampi(
        *("sweep", tmp_path / "sweep", small_job, "--array-seeds", 2, "--total_env_steps", FOREVER), ranks=None
    )
    wait_for(lambda: has_trained(tmp_path / "sweep/seed-1"))
    return tmp_path / "sweep", command


@pytest.mark.one_mpi
@pytest.mark.slow
def test_sweep_stops_on_a_signal_and_continues(galampi, endless) -> None:
    sweep, command = endless
    assert states(galampi, sweep, 4) == ["running", "missing"]
    command.process.send_signal(signal.SIGINT)
    code, output, errors = command.finish()
    assert code == 3, output + errors
    assert open_run(sweep / "seed-1").status == "stopped"
    assert states(galampi, sweep, 4) == ["stopped", "missing"]
    saved = env_steps_saved(sweep / "seed-1")
    shorten(sweep, saved + 4000)
    code, output, errors = galampi("sweep", sweep, "--at-once", 2, ranks=None).finish()
    assert code == 0, output + errors
    assert "seed-1: stopped before, continues" in output
    assert output.endswith("2 runs: 2 done\n")
    for run in (sweep / "seed-1", sweep / "seed-2"):
        assert_sound(run, num_ranks=2, status="finished")
        assert env_steps_saved(run) >= saved + 4000
    assert [len(open_run(sweep / run).ranks[0].restarts["update"]) for run in ("seed-1", "seed-2")] == [1, 0]
    # No run is left to train, locally or on Slurm.
    assert galampi("sweep", sweep, ranks=None).finish()[0] == 0
    assert galampi("submit", sweep, ranks=None).finish()[1].endswith("nothing to submit\n")


@pytest.mark.slow
def test_sweep_adopts_runs_of_a_killed_command(galampi, endless) -> None:
    sweep, command = endless
    (launcher,) = psutil.Process(command.process.pid).children()
    command.process.kill()
    command.process.communicate()
    try:
        assert states(galampi, sweep, 4) == ["running", "missing"]
        shorten(sweep, 1000)
        command = galampi("sweep", sweep, ranks=None)
        assert "seed-1: continues, started by an earlier command" in command.process.stdout.readline()
        # The ranks keep the lock of the run folder for a moment after their launcher dies.
        launcher.kill()
        code, output, errors = command.finish()
    finally:
        if launcher.is_running():
            launcher.kill()
    assert code == 0, output + errors
    events = re.findall(r"  (seed-.*?)(?:;.*)?\n", output)
    # seed-2 waits until the old ranks of seed-1 release the run folder.
    # Ranks save when their launcher dies ("stopped"), unless they die with it ("lost").
    assert events[0] in ("seed-1: stopped", "seed-1: lost")
    assert set(events[1:]) == {"seed-1: done", f"{events[0]} before, continues", "seed-2: begins", "seed-2: done"}
    assert len(events) == 5


@pytest.mark.one_mpi
@pytest.mark.slow
def test_sweep_continues_after_a_failed_run(galampi, small_job, tmp_path) -> None:
    sweep = tmp_path / "sweep"
    words = ("sweep", sweep, small_job, "--total_env_steps", 1000, "--ranks", 1)
    code, output, errors = galampi(*words, "--sweep", "environment.id=CartPole-v1,None-v7", ranks=None).finish()
    assert code == 1, output + errors
    assert [line.split()[1] for line in output.splitlines()[-3:-1]] == ["done", "failed"]
    assert f"its log: {sweep}/logs/1.log" in output
    assert "None-v7" in (sweep / "logs/1.log").read_text()
    # `submit` requests as many ranks as the local sweep used.
    dry = galampi("submit", sweep, "--dry-run", ranks=None).finish()[1]
    assert "--array=1 --nodes=1 --ntasks-per-node=1 " in dry
    assert json.loads((sweep / "options.json").read_text())["resources"]["ntasks_per_node"] == 1
    # The same command continues the sweep; a different command is refused.
    code, output, _ = galampi(*words, "--sweep", "environment.id=CartPole-v1,None-v7", ranks=None).finish()
    assert (code, output.count("begins")) == (1, 0)
    code, _, errors = galampi(*words, "--sweep", "environment.id=CartPole-v1,None-v8", ranks=None).finish()
    assert code == 2
    assert f"galampi: {sweep}: holds another sweep, in which None-v8 differs" in errors
