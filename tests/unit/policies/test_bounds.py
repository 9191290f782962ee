"""A policy is refused for spaces with the shapes of training and other bounds."""

import json

import numpy as np
import pytest
from gymnasium.spaces import Box, Dict, Discrete, MultiDiscrete
from support.pitfall_envs import Pump

import galampi
from galampi.cli import run
from galampi.environments.spaces.match_policy_spaces import describe_parts, match_parts
from galampi.errors import UserError
from galampi.results.job_file import JobFile

TWO = Discrete(2)
JOB = {"environment.id": "support.pitfall_envs:Pump", "total_env_steps": 50, "learner.learning_rate": 1e-9}


@pytest.mark.parametrize(
    ("trained", "given", "message"),
    [
        (
            (TWO, Box(0, 10)),
            (TWO, Box(0, 20)),
            "action has numbers from 0 to 20; the policy's has numbers from 0 to 10",
        ),
        ((TWO, Box(0, 9)), (TWO, Box(0, 9, dtype=int)), "action has whole numbers from 0 to 9"),
        ((TWO, Dict(a=TWO)), (TWO, Dict(a=Discrete(2, start=1))), "action 'a' counts from 1"),
        ((TWO, TWO), (Discrete(2, start=1), TWO), "observation counts from 1"),
        ((MultiDiscrete([2, 4]), TWO), (MultiDiscrete([4, 2]), TWO), r"observation is a choice among \[4, 2\]"),
        ((Box(0, 5, dtype=int), TWO), (Box(0, 9, dtype=int), TWO), "observation is scaled from 0 to 9"),
        ((Box(0, 255, (9, 9), np.uint8), TWO), (Box(0, 1, (9, 9)), TWO), "observation is taken as it is"),
        ((TWO, Box(0, np.arange(1, 21, dtype="f"))), (TWO, Box(0, np.arange(20, 0, -1, dtype="f"))), "checksum"),
    ],
)
def test_other_bounds_are_refused(trained, given, message):
    match_parts(describe_parts(*trained), *trained)
    with pytest.raises(UserError, match=message):
        match_parts(describe_parts(*trained), *given)


def test_unused_bounds_and_precision_may_differ():
    match_parts(describe_parts(Box(0, 1), Box(0, 0.1)), Box(-5, 5), Box(0, 0.1, dtype=np.float64))


@pytest.mark.more
@pytest.mark.parametrize("is_recorded", [True, False])
def test_policy_is_not_played_with_other_bounds_but_may_learn_on(tmp_path, is_recorded):
    out, _ = galampi.train(galampi.load_job(None, JOB), tmp_path / "run", quiet=True)
    if not is_recorded:
        parts = json.loads(galampi.open_run(out).attributes["environment_parts"])
        parts.pop("bounds", None)
        JobFile.set_status(out, "finished", environment_parts=json.dumps(parts))
    assert galampi.load_policy(out, env=Pump(10))(0) == pytest.approx(5, abs=0.5)
    with pytest.raises(UserError, match="from 0 to 20; the policy's has numbers from 0 to 10"):
        galampi.load_policy(out, env=Pump(20))
    with pytest.raises(UserError, match="from 0 to 20"):
        run(["evaluate", str(out), "--kwargs", "{ most = 20 }"])
    wider = galampi.load_job(None, JOB | {"environment.kwargs": {"most": 20}})
    assert galampi.train(wider, tmp_path / "wider", origin=out, quiet=True)[1].status == "finished"
