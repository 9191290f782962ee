"""`evaluate --against`, and evaluations with failing simulators."""

import json

import numpy as np
import pytest
from gymnasium.spaces import Box, Dict, Discrete, MultiBinary, MultiDiscrete, Tuple, flatten
from support.commands import run_here

import galampi
from galampi.environments.nan_check import InvalidResultError
from galampi.environments.spaces.action_encoding import Actuation
from galampi.errors import UserError
from galampi.policies.evaluation import evaluate
from galampi.policies.stored_policy import find_policy
from galampi.results.evaluation import load_evaluation

OWN = "support.failing_envs:"


def train(tmp_path, name="Wake", settings=(), **environment):
    defaults = {"id": OWN + name, "num_envs": 2, "max_episode_steps": 4, "own_process": False}
    given = {f"environment.{key}": value for key, value in (defaults | environment).items()}
    job = galampi.load_job(None, {"total_env_steps": 60, "learner.preset": "a2c"} | given | dict(settings))
    return galampi.train(job, tmp_path / "run", quiet=True)[0]


def compare(run, *names, options=()):
    text = run_here("evaluate", run, "--greedy", "--episodes", 4, *(f"--against={name}" for name in names), *options)
    return load_evaluation(run / text.split()[-1]).comparison


@pytest.mark.more
@pytest.mark.parametrize(
    "environment",
    [
        {},
        {"scale_actions": False},
        {"own_process": True},
        {"name": "Wakes", "kwargs": {"mode": "SameStep"}},
        {"name": "Wakes", "kwargs": {"mode": "NextStep"}, "own_process": True},
    ],
)
def test_baselines_play_the_same_seeds_in_the_units_of_the_environment(tmp_path, environment):
    run = train(tmp_path, **environment)
    policy, zero, best, ramp, itself = compare(run, "zero", f"{OWN}best", f"{OWN}Ramp", run)
    assert best.episodes["return"] - zero.episodes["return"] == pytest.approx([4 * 0.49] * 4, abs=1e-5)
    assert best.episodes["return"] - ramp.episodes["return"] == pytest.approx([0.86] * 4, abs=1e-5)
    assert ramp.first_episode["action"] == pytest.approx([0.1, 0.2, 0.3, 0.4])
    assert ramp.first_episode["info: drag"] == pytest.approx(-ramp.first_episode["reward"])
    assert (zero.mean("info: count, mean of steps"), zero.mean("info: count, last step")) == (2.5, 4)
    gains = best.episodes["return"] - policy.episodes["return"]
    assert best.difference == pytest.approx(gains.mean() + np.array([0, -1, 1]) * 3.1824 * gains.std(ddof=1) / 2, 1e-3)
    assert itself.difference == (0, 0, 0)
    run_here("verify", run)


@pytest.mark.more
def test_job_names_its_baselines_and_no_file_loses_one(tmp_path):
    run = train(tmp_path, settings={"evaluation.against": ["random"]})
    assert not compare(run, "none")
    _, random = compare(run)
    assert len(set(random.first_episode["action"])) == 4
    assert [each.name for each in compare(run, "zero")] == ["policy, greedy", "zero"]
    assert load_evaluation(run / "evaluation.h5").comparison[1].name == "random"


@pytest.mark.more
@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("zeros", "must be zero, random, "),
        (f"{OWN}Pid", "no such class"),
        (f"{OWN}two_jets", r"its action is \[0.1, 0.2\]; must lie in Box"),
        (f"{OWN}forgetful", "its action is None"),
        ("math:sqrt", r"called with \(observation, info\), raises TypeError"),
        ("other/run", "does not fit this environment"),
    ],
)
def test_wrong_baseline_costs_no_env_step(tmp_path, monkeypatch, name, message):
    monkeypatch.chdir(tmp_path)
    run = train(tmp_path, "Paid", kwargs={"tally": "tally"}, num_envs=1)
    train(tmp_path / "other", id="CartPole-v1")
    (tmp_path / "tally").unlink()
    with pytest.raises(UserError, match=message):
        compare(run, "zero", name)
    assert not (tmp_path / "tally").exists()


@pytest.mark.more
@pytest.mark.parametrize("own_process", [False, True])
@pytest.mark.parametrize("how", ["raise", "observation", "reset"])
def test_failed_episodes_are_counted_beside_the_others(tmp_path, how, own_process):
    run = train(tmp_path, own_process=own_process)
    policy, zero = compare(run, "zero", options=["--kwargs", f"{{ how = '{how}', bad_seeds = 4 }}"])
    assert policy.num_failed == zero.num_failed == 1 and (policy.episodes["seed"] % 4).all()
    assert np.isfinite(zero.difference).all()
    assert "3 of 3 episodes match" in run_here("verify", run / "evaluation-kwargs.h5")


@pytest.mark.more
def test_evaluation_during_training_counts_failures(tmp_path):
    settings = {"evaluation.every_env_steps": 60, "evaluation.num_episodes": 8, "evaluation.kwargs": {"bad_seeds": 4}}
    table = galampi.open_run(train(tmp_path, settings=settings)).ranks[0].evaluations
    assert (table["num_episodes"].item(), table["num_failed"].item()) == (6, 2) and table["mean_return"].item() < -12


def test_greedy_episodes_are_played_although_all_drawn_ones_fail(tmp_path):
    run = train(tmp_path, kwargs={"max_jet": 1.5}, max_episode_steps=200, max_failures=99)
    run_here("evaluate", run, "--episodes", 2, "--against", "zero")
    assert [each.num_failed for each in load_evaluation(run / "evaluation.h5").comparison] == [0, 2, 0]


@pytest.mark.more
def test_evaluation_takes_no_more_licences_than_the_job(tmp_path):
    run = train(tmp_path, "Licensed", kwargs={"desk": str(tmp_path), "num_seats": 2}, own_process="auto")
    assert len(compare(run, "zero")[0].episodes["seed"]) == 4
    run_here("verify", run)


@pytest.mark.more
def test_ctrl_c_keeps_the_ended_episodes_and_earlier_files(tmp_path):
    run = train(tmp_path)
    for last, file in ((("zero", 3), "evaluation.h5"), (("sample", 3), "evaluation-2.h5")):

        def report(name, episode, last=last):
            if (name, episode.episode) == last:
                raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            evaluate(find_policy(run), run / "evaluation.h5", against=["zero"], report=report)
        run_here("verify", run / file)
    assert [len(each.episodes["seed"]) for each in load_evaluation(run / "evaluation.h5").comparison] == [10, 10, 3]


def test_random_actions_obey_masks(tmp_path):
    _, random = compare(train(tmp_path, id="Taxi-v4", max_episode_steps=30), "random")
    assert random.first_episode["reward"].min() == -1 and len(set(random.first_episode["action"])) > 2


@pytest.mark.more
def test_report_draws_the_baselines(tmp_path):
    run = train(tmp_path)
    *_, failing = compare(run, f"{OWN}full", options=["--kwargs", "{ max_jet = 1.9 }"])
    compare(run, "random", options=["--max-episode-steps", 2, "--out", run / "evaluation-short.h5"])
    _, zero = compare(run, "zero")
    sentences = run_here("report", run).split("\n\n")[0].splitlines()
    assert len(sentences) == 3 and sentences[0].startswith(f"The newest policy fails less often than {OWN}full")
    assert any(" zero: " in each and "on 4 episodes; it takes at least 6 pairs" in each for each in sentences)
    assert any(" zero: " in each and " (run/evaluation.h5, after " in each for each in sentences)
    assert "fails less often" in (run / "report/index.html").read_text().partition("<table>")[0]
    (summary,) = json.loads((run / "report/summary.json").read_text())["jobs"][0]["runs"]
    assert failing.num_failed == 4 and summary["baselines"] == {"zero": zero.mean("return")}
    assert "<!-- zero -->" in (run / "report/figures/return-steps.svg").read_text()
    assert len(list(run.glob("report/figures/job1-episode-*.svg"))) == 4


@pytest.mark.parametrize(
    "space",
    [
        Discrete(3, start=-1),
        Box(-1, 3, (2, 2)),
        Box(-np.inf, np.inf, ()),
        Dict(a=MultiBinary(2), b=Tuple([Box(0, 9, dtype=int), MultiDiscrete([3, 4], start=[-1, 0])])),
    ],
)
def test_actions_reach_the_environment_as_they_are(space):
    actuation = Actuation(space)
    space.seed(0)
    for action in (space.sample() for _ in range(10)):
        assert (flatten(space, actuation(actuation.invert(action))) == flatten(space, action)).all()
    assert set(actuation.by_name(actuation.zero()).values()) == {0}


@pytest.mark.parametrize("space", [Box(1, 2), Discrete(2, start=1)])
def test_space_without_zero_is_refused(space):
    with pytest.raises(InvalidResultError):
        Actuation(space).zero()
