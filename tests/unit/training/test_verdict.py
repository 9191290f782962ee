"""Whole runs that say whether to use the controller or the policy."""

import json
import shutil

import numpy as np
import pytest
from support.commands import run_here

from galampi import load_job, load_policy, open_run, train
from galampi.analysis.controller_verdict import summarize_verdict
from galampi.errors import UserError
from galampi.policies.stored_policy import find_policy
from galampi.training.output.final_summary import describe_outcome

pytestmark = pytest.mark.more


def run(out, name="Weather", *, gain, evaluation=None, total_env_steps=320, settings=(), **options):
    environment = {"id": f"support.judged_envs:{name}", "controller": "support.long_run_envs:idle", "num_envs": 4}
    environment |= {"kwargs": {"gain": gain, "noise": 0.1}, "vectorization": "sync"}
    learner = {"preset": "ppo", "rollout_length": 8}
    job = {"environment": environment, "learner": learner, "evaluation": evaluation or {}, **dict(settings)}
    _, outcome = train(load_job(None, job | {"total_env_steps": total_env_steps}), out, quiet=True, **options)
    return describe_outcome(out, outcome)


def logged(path, **settings):
    return {"every_env_steps": 10_000, "kwargs": {"log": path}, **settings}


@pytest.fixture(scope="module")
def better(tmp_path_factory):
    out = tmp_path_factory.mktemp("better") / "run"
    return out, run(out, gain=1000, evaluation=logged(out.with_name("log")), total_env_steps=640)


def test_better_policy_is_recommended_with_the_cost_of_all_evaluations(better):
    out, text = better
    env_steps = len(out.with_name("log").read_text().splitlines())
    assert f"evaluation cost   {env_steps} env steps" in text and "verdict           Use the best policy" in text
    assert 'actions = "greedy"' in open_run(out).job_toml and load_policy(out, checkpoint="best")([0.0], {}) > 0
    assert run_here("report", out).startswith("Verdict: Use the best policy")
    page = (out / "report/index.html").read_text()
    assert page.index(f"The evaluations cost {env_steps} env steps") < page.index("<table>")
    (summary,) = json.loads((out / "report/summary.json").read_text())["jobs"][0]["runs"]
    assert (summary["verdict"]["use"], summary["evaluation_env_steps"]) == ("policy", env_steps)
    assert summary["verdict"]["gain"] == pytest.approx(1000, abs=1)


def test_controller_stays_best_in_a_run_from_a_harmful_policy_and_can_be_used(better, tmp_path):
    out = tmp_path / "run"
    text = run(out, gain=-1000, evaluation={"every_env_steps": 10_000}, total_env_steps=32, origin=better[0])
    assert "Keep your controller" in text and "None of the 2 evaluated policies" in text
    newest = load_policy(out, checkpoint="newest")([0.3], {})
    assert load_policy(out)([0.3], {}) == 0 != newest == load_policy(out, rank=0)([0.3], {})
    assert "is your controller" in run_here("export", out, "--policy", tmp_path / "policy")
    for options in ([], ["--checkpoint", "newest"], ["--rank", 0]):
        text = run_here("evaluate", out, "--greedy", "--episodes", 2, *options)
        assert ("is your controller" in text) != bool(options)
    assert {each.stem for each in out.glob("eval*")} == {"evaluation", "evaluation-newest", "evaluation-rank-0"}
    run_here("verify", out)
    for checkpoint, updates in ((None, 0), ("newest", open_run(out).ranks[0].updates["update"][-1])):
        new = tmp_path / str(checkpoint)
        assert "None yet" in run(new, gain=0, total_env_steps=32, origin=out, origin_checkpoint=checkpoint)
        assert open_run(new).attributes["origin_updates"] == updates
    (out / "kept/best/rank-0000.h5").write_bytes(b"damaged")
    with pytest.raises(UserError, match="kept/best"):
        load_policy(out)


def test_verdict_outlasts_a_resume_without_evaluations(better, tmp_path):
    out = shutil.copytree(better[0], tmp_path / "run")
    before = find_policy(out).updates
    text = run(out, gain=1000, evaluation={"every_env_steps": 0}, total_env_steps=960, resume="yes")
    assert "Use the best policy" in text and "--greedy --checkpoint newest` does that" in text
    assert find_policy(out).updates == before < find_policy(out, update="newest").updates


def test_run_without_evaluations_names_the_command_and_gets_a_verdict_after_a_resume(tmp_path):
    out, command = tmp_path / "run", f"galampi evaluate {tmp_path / 'run'} --greedy"
    assert command in run(out, gain=1000, total_env_steps=640) and command in run_here("report", out)
    assert load_policy(out, checkpoint="best")([0.3], {}) == 0 < load_policy(out)([0.3], {})
    run_here("evaluate", out, "--greedy")
    assert run_here("report", out).startswith("The newest policy is better than")
    text = run(out, gain=1000, evaluation=logged(tmp_path / "log"), total_env_steps=672, resume="yes")
    # The stored job draws its actions, but the policy must win without that noise.
    assert 'actions = "sample"' in open_run(out).job_toml and "Use the best policy" in text
    assert summarize_verdict(open_run(out))["gain"] == pytest.approx(1000, abs=1)


def test_fresh_episodes_are_later_days_if_the_seed_does_not_choose_the_day(better, tmp_path):
    evaluation = logged(tmp_path / "log", num_episodes=7)
    run(tmp_path / "run", "Calendar", gain=1000, evaluation=evaluation, total_env_steps=32, origin=better[0])
    days, actions = np.loadtxt(tmp_path / "log").T
    assert set(range(1, 15)) <= set(days[actions == 0]) & set(days[actions > 0])


def test_policy_that_reaches_the_goal_is_confirmed_before_the_run_stops(tmp_path):
    settings = {"evaluation": {"every_env_steps": 64}, "total_env_steps": 10**9, "settings": {"stop_at_return": 800}}
    assert "Use the best policy" in run(tmp_path, gain=1000, **settings)
    assert not find_policy(tmp_path, update="best").is_controller
