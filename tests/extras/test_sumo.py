"""The shipped traffic jobs, with the real SUMO."""

import sys
from contextlib import closing
from itertools import groupby
from xml.etree import ElementTree

import numpy as np
import pytest
from support.commands import FOREVER, Command, has_trained, run_here, wait_for

from galampi import load_job, open_run
from galampi.environments.make_env import make_environment
from galampi.job import import_modules

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.mark.parametrize("is_jammed", [False, True])
def test_return_is_the_delay_that_sumo_records(tmp_path, is_jammed):
    trips = tmp_path / "trips.xml"
    options = f"--tripinfo-output {trips} --tripinfo-output.write-unfinished --tripinfo-output.write-undeparted"
    job = load_job("traffic-light").with_environment_kwargs({"sumo_options": options, "num_seconds": 900})
    import_modules(job)
    with closing(make_environment(job.environment)) as env:
        env.reset(seed=1)
        total = sum(env.step(0 if is_jammed else t // 4 % 3)[1] for t in range(180))
    vehicles = [each.attrib for each in ElementTree.parse(trips).getroot()]
    assert not is_jammed or sum(float(each["depart"]) < 0 for each in vehicles) > 10
    delays_s = [float(each["timeLoss"]) + float(each["departDelay"]) for each in vehicles]
    # Of some 400 vehicles, one may be due at the very end.
    assert -total == pytest.approx(np.mean(delays_s), rel=0.005)


def test_fixed_plan_has_the_nearest_possible_greens():
    job = load_job("traffic-light")
    import_modules(job)
    plan, phases = sys.modules["traffic"].FixedPlan(), []
    with closing(make_environment(job.environment)) as env:
        observation, info = env.reset(seed=1)
        (light,) = env.unwrapped.city.traffic_signals.values()
        for _ in range(36):
            observation, *_, info = env.step(plan(observation, info))
            phases.append(light.green_phase)
    # The junction's own greens last 38, 6 and 37 s. Each change begins with 3 s of yellow.
    assert [5 * len(list(steps)) - 3 for _, steps in groupby(phases)][3:] == [37, 7, 37]


@pytest.mark.parametrize(("name", "own_process"), [("traffic-light", "auto"), ("traffic-corridor", "true")])
def test_job_is_killed_resumed_and_evaluated(tmp_path, name, own_process):
    options = "--environment.kwargs", "{num_seconds = 200}", "--environment.own_process", own_process
    length = "--total_env_steps", FOREVER, "--checkpoint.every_updates", 1
    command = Command("train", name, *options, *length, "--out", tmp_path)
    wait_for(lambda: has_trained(tmp_path) or command.process.poll() is not None)
    command.kill()
    code, _, errors = Command("train", "--out", tmp_path, "--resume", "--total_env_steps", 5000).finish()
    assert code == 0, errors
    run = open_run(tmp_path)
    assert run.attributes["num_restarts"] == 1 and "own_process = true" in run.job_toml
    for rank in run.ranks:
        assert set(rank.episodes["length"]) == {40} and not rank.failures.num_rows
    assert "traffic:FixedPlan  traffic:MaxPressure" in run_here("evaluate", tmp_path, "--episodes", 6, "--greedy")
    run_here("verify", tmp_path)
