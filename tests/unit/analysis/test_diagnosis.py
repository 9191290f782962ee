"""Reasons why a run does not learn."""

import re

import numpy as np
import pytest
from support.runs import make_run

from galampi import train
from galampi.analysis.diagnosis import diagnose, summarize
from galampi.job import load_job, parse_job
from galampi.job.learner_settings import Symptoms
from galampi.results import open_run

DISCRETE = {"clipped_actions": np.nan}


def ask_learner(job, columns, episodes, **flags):
    return job.learner.diagnose(job, Symptoms(*summarize(columns), episodes, True, True, **flags))


@pytest.mark.parametrize(("num_updates", "slope"), [(0, 1.0), (5, -1.0), (200, 1.0)])
def test_short_or_successful_runs_have_no_diagnosis(tmp_path, num_updates, slope) -> None:
    run = open_run(make_run(tmp_path / "run", num_updates=num_updates, slope=slope))
    assert diagnose(run, parse_job(run.job_toml, "test")) == ""


@pytest.mark.parametrize(
    ("last", "settings", "reason"),
    [
        ({"clipped_actions": 0.95}, {}, "95% of actions lie at the bounds"),
        ({**DISCRETE, "entropy": 0.001}, {}, r"hardly tries other actions \(entropy 0.001, at first 1\)"),
        ({**DISCRETE, "entropy": 1.0}, {}, r"as random as at the start \(entropy 1\).*preset = ppo-1.0$"),
        ({**DISCRETE, "value_loss": 4000.0}, {"learner.reward_scale": 0.1}, "2,000 times .*normalize_returns = true$"),
        ({**DISCRETE, "value_loss": 4000.0}, {"network.separate": False}, "2,000 times .*network.separate = true$"),
        # A separate network for the value cannot disturb the policy.
        ({**DISCRETE, "value_loss": 4000.0}, {}, "^$"),
        ({**DISCRETE}, {}, "^$"),
    ],
)
def test_symptom_leads_to_a_setting(last, settings, reason) -> None:
    usual = {"policy_loss": 1.0, "value_loss": 1.0, "entropy": 0.5, "clipped_actions": 0.1}
    first = {**usual, **last, "entropy": 1.0}
    columns = {name: np.repeat([first[name], {**usual, **last}[name]], 100) for name in usual}
    job = load_job(None, {"environment.id": "CartPole-v1", **settings})
    assert re.search(reason, ask_learner(job, columns, {}, is_stuck=True, is_explained=True))


@pytest.mark.parametrize(
    ("last_length", "time_limit", "reward", "num_terminated", "preset", "is_named"),
    [
        (150, 1000, 2, 5, "ppo-soap", True),
        (150, 1000, 2, 5, "ppo-1.0", False),
        (900, 1000, 2, 5, "ppo-soap", False),
        (150, 100, 2, 5, "ppo-soap", False),
        (150, 1000, -2, 5, "ppo-soap", False),
        (150, 1000, 0, 5, "ppo-soap", False),
        (150, 1000, 2, 0, "ppo-soap", False),
    ],
)
def test_policy_that_falls_early_names_the_preset_that_looks_ahead(
    last_length, time_limit, reward, num_terminated, preset, is_named
) -> None:
    lengths = np.linspace(20, last_length, 100).clip(max=time_limit)
    job = load_job(None, {"environment.id": "Pendulum-v1", "learner.preset": preset})
    columns = {"num_terminated": np.full(50, num_terminated), "noise_share": np.zeros(50)}
    text = ask_learner(
        job, columns, {"length": lengths, "return": reward * lengths}, is_stuck=False, is_explained=False
    )
    assert re.search(r"after about 144 env steps.*ppo-1\.0" if is_named else "^$", text)


@pytest.mark.slow
def test_policy_that_learns_to_do_nothing_names_the_preset_that_explores(tmp_path) -> None:
    job = load_job(None, {"environment.id": "MountainCarContinuous-v0", "total_env_steps": 100_000})
    run = open_run(train(job, tmp_path / "run", quiet=True)[0])
    assert re.search(r"noise around 0.*preset = ppo-1\.0$", diagnose(run, parse_job(run.job_toml, "test")))
