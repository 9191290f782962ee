"""The replay learner on one rank: what it learns, stores, takes from other runs, and refuses."""

import logging

import numpy as np
import pytest
from support.commands import run_here
from support.replay_envs import Aim, Design, aim_job, aiming_error, greedy_actions

import galampi
from galampi.algorithms.build import make_learner
from galampi.errors import UserError
from galampi.job import dump_job, parse_job, resolve_presets
from galampi.policies.stored_policy import find_policy
from galampi.results.checkpoint import load_checkpoint


def train(out, settings, **arguments):
    return galampi.train(galampi.load_job(None, settings), out, quiet=True, **arguments)[0]


def last_update(out, column):
    return galampi.open_run(out).ranks[0].updates[column][-1]


def actions_of(out, **units):
    return greedy_actions(galampi.load_policy(out, greedy=True), **units)


def error_of(out):
    return aiming_error(galampi.load_policy(out, greedy=True))


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    return train(tmp_path_factory.mktemp("replay") / "run", aim_job(total_env_steps=400))


@pytest.mark.promise
def test_policy_learns_from_few_env_steps(trained):
    assert error_of(trained) < 0.3


def test_design_is_optimised_with_a_constant_observation(tmp_path):
    # With this rate, the last bias alone could cover less than half of the way.
    small = {"learner__learning_rate": 0.002, "network__hidden_sizes": [64], "total_env_steps": 300}
    out = train(tmp_path, aim_job(environment__id="support.replay_envs:Design", **small))
    np.testing.assert_allclose(galampi.load_policy(out)(np.float32([3])), Design.BEST, atol=0.15)


def test_stored_transitions_are_what_the_environment_saw(trained):
    rows = galampi.open_run(trained).transitions()
    assert rows["transition"].tolist() == list(range(1, last_update(trained, "env_steps") + 1))
    best = 4 + 2 * rows["observation"][:, 0]
    np.testing.assert_allclose(rows["reward"], -np.abs(rows["action"][:, 0] - best), atol=1e-5)
    for episode in np.unique(rows["episode"])[:-2]:
        own = {name: values[rows["episode"] == episode] for name, values in rows.items()}
        np.testing.assert_array_equal(own["observation"][1:], own["next_observation"][:-1])
        assert own["truncated"][-1] and not own["truncated"][:-1].any() and np.ptp(own["simulator"]) == 0


@pytest.mark.parametrize(("ratio", "num_envs", "length"), [(0.25, 1, 5), (0.5, 3, 1), (2, 4, 5)])
def test_optimizer_steps_per_env_step_are_the_setting(tmp_path, ratio, num_envs, length):
    sizes = {"environment__num_envs": num_envs, "environment__max_episode_steps": length}
    out = train(tmp_path, aim_job(learner__replay_ratio=ratio, learner__learning_starts=1, total_env_steps=24, **sizes))
    learner = load_checkpoint(out / "checkpoint/rank-0000.h5")["learner"]
    # The first 8 minibatches only measure the moments.
    assert learner["num_measured"] == int(ratio * last_update(out, "env_steps"))
    assert learner["num_steps"] == max(learner["num_measured"] - 8, 0)


NO_STEP = "no optimizer step has changed the policy"


@pytest.mark.parametrize("kwargs", [{}, {"fails_at": 12}])
def test_buffer_below_learning_starts_learns_once_it_is_full(tmp_path, caplog, kwargs):
    one = {"environment__num_envs": 1, "environment__max_episode_steps": 1000}
    with caplog.at_level(logging.INFO):
        train(tmp_path, aim_job(kwargs=kwargs, learner__buffer_size=20, learner__learning_starts=256, **one))
    assert last_update(tmp_path, "replayed_minibatches") == 21 - 8
    assert "learning starts when the buffer is full" in caplog.text and NO_STEP not in caplog.text


@pytest.mark.parametrize("changes", [{"learner__learning_starts": 100}, {"learner__replay_ratio": 0.25}])
def test_run_without_an_optimizer_step_says_so_at_its_start_and_end(tmp_path, caplog, changes):
    with caplog.at_level(logging.INFO):
        train(tmp_path, aim_job(**changes))
    assert "nothing is learnt" in caplog.text
    assert f"{NO_STEP}; allow more env steps, lower learner.learning_starts" in caplog.text


@pytest.mark.more
def test_resume_counts_the_steps_that_are_left_and_says_if_it_took_none(tmp_path, caplog):
    train(tmp_path, aim_job())
    with caplog.at_level(logging.INFO):
        train(tmp_path, aim_job(total_env_steps=50), resume="yes")
        assert "left on new env steps about 10\n" in caplog.text and NO_STEP not in caplog.text
        train(tmp_path, aim_job(total_env_steps=60, learner__learning_starts=100), resume="yes")
    assert f"{NO_STEP} since the resume" in caplog.text


def test_ppo_says_if_its_learning_rate_was_0_at_every_step(tmp_path, caplog):
    ppo = {key: value for key, value in aim_job().items() if not key.startswith("learner.")}
    train(tmp_path, ppo | {"learner.learning_rate_schedule": "linear"})
    assert NO_STEP in caplog.text


@pytest.mark.more
@pytest.mark.parametrize("kwargs", [{"unit": 1e-4, "zero": 1e-2}, {"unit": 1e5}, {"factor": 1e-5}, {"constant": 100}])
def test_units_change_nothing(tmp_path, kwargs):
    units = {name: kwargs[name] for name in kwargs.keys() & {"unit", "zero"}}
    # Rounding errors grow once SOAP has chosen its first bases, after 20 steps.
    short = {"total_env_steps": 38, "learner__learning_rate_schedule": "constant"}
    changed = actions_of(train(tmp_path / "changed", aim_job(kwargs=kwargs, **short)), **units)
    plain = actions_of(train(tmp_path / "plain", aim_job(**short)))
    np.testing.assert_allclose(changed - 4, plain - 4, atol=0.05 * np.abs(plain - 4).max())
    assert np.abs(plain - 4).max() > 0.05


def test_failures_are_stored_and_their_blow_ups_are_not_learnt(tmp_path):
    one = {"environment__num_envs": 1, "environment__max_episode_steps": 1000}
    out = train(tmp_path, aim_job(kwargs={"fails_at": 30}, total_env_steps=60, **one))
    rows = galampi.open_run(out).transitions()
    assert rows["failed"].sum() == 2 and rows["reward"].min() < -1e8
    assert last_update(out, "buffer_transitions") == 60 - 2 * 3
    train(out, aim_job(kwargs={"fails_at": 30}, total_env_steps=61, **one), resume="yes")
    assert last_update(out, "buffer_transitions") == 61 - 2 * 3


@pytest.mark.more
def test_new_run_learns_from_the_transitions_of_another(trained, tmp_path, caplog):
    caplog.set_level(logging.INFO)
    settings = aim_job(learner__transitions_from=str(trained), total_env_steps=1, seed=2)
    # The first start is stopped halfway through the taken transitions.
    train(tmp_path, settings, callback=lambda progress: progress.update >= 100 and progress.stop())
    assert last_update(tmp_path, "env_steps") == 0
    train(tmp_path, settings, resume="yes")
    assert [f"learning first from {num} stored" in caplog.text for num in (400, 200)] == [True, True]
    ranks = galampi.open_run(tmp_path).transitions()["rank"]
    assert (ranks == -1).sum() == last_update(trained, "env_steps") and (ranks == 0).sum() == 2
    assert last_update(tmp_path, "update") == 1 + np.ceil((ranks == -1).sum() / 2) and error_of(tmp_path) < 0.3


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"kwargs": {"factor": 2.0}}, "its environment.kwargs.factor is None, and this job's is 2.0"),
        ({"environment__id": "support.replay_envs:Privileged"}, "its environment.id is"),
        ({"environment__wrappers": ["gymnasium.wrappers:RecordEpisodeStatistics"]}, "its environment.wrappers is"),
        ({"learner__transitions_from": "/nowhere"}, "no run here"),
    ],
)
def test_transitions_of_another_task_are_refused(trained, tmp_path, changes, message):
    with pytest.raises(UserError, match=f"learner.transitions_from: .*{message}"):
        train(tmp_path / "run", aim_job(**{"learner__transitions_from": str(trained)} | changes))
    assert not (tmp_path / "run").exists()


def test_new_start_moves_the_old_transitions_aside(tmp_path):
    train(tmp_path, aim_job(total_env_steps=10))
    train(tmp_path, aim_job(total_env_steps=4), resume="anew")
    lengths = [len(galampi.open_run(each).transitions()["rank"]) for each in (tmp_path / "before-1", tmp_path)]
    assert lengths[0] >= 10 > lengths[1]


@pytest.mark.more
@pytest.mark.parametrize("preset", ["auto", "ppo-1.0"])
def test_each_learner_starts_from_the_policy_of_the_other(trained, tmp_path, preset):
    ppo = {key: value for key, value in aim_job().items() if not key.startswith("learner.")}
    ppo |= {"learner.preset": preset, "learner.learning_rate": 1e-6}
    assert error_of(train(tmp_path / "a", ppo, origin=trained)) < 0.5
    first = train(tmp_path / "b", ppo)
    second = train(tmp_path / "c", aim_job(learner__learning_rate=1e-6), origin=first)
    np.testing.assert_allclose(find_policy(second).z[:60], find_policy(first).z[:60], atol=1e-3)


@pytest.mark.more
def test_policy_does_not_need_the_keys_of_the_critics(tmp_path):
    job = aim_job(environment__id="support.replay_envs:Privileged", network__critic_keys=["truth"], total_env_steps=400)
    policy = galampi.load_policy(train(tmp_path, job), greedy=True)
    low, high = (policy({"probe": np.float32([x])})[0] for x in (-0.8, 0.8))
    assert high - low == pytest.approx(3.2, abs=1)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"environment__id": "CartPole-v1"}, "CartPole-v1 has discrete actions, which"),
        ({"environment__id": "support.replay_envs:Camera"}, "has images in its observations, which"),
        ({"network__recurrent": "gru"}, "network.recurrent is 'gru', which"),
        ({"network__separate": False}, "network.separate is False, which"),
        ({"learner__objective": "losses:Own"}, "learner.objective does nothing"),
        ({"learner__clip_range": 0.2}, "learner.clip_range does nothing"),
        ({"learner__rollout_length": 5}, "learner.rollout_length does nothing"),
        ({"learner__entropy_coefficient": 0.1}, "learner.entropy_coefficient does nothing"),
    ],
)
def test_refusal_is_one_line_that_names_ppo(tmp_path, changes, message):
    with pytest.raises(UserError, match=f"^[^\n]*{message}.*PPO[^\n]*$"):
        train(tmp_path / "run", aim_job(**changes))


@pytest.mark.parametrize(("method", "num_rows"), [("push-sum", 64), ("none", 64), ("allreduce", 16)])
def test_only_allreduce_splits_the_minibatch_among_the_ranks(method, num_rows):
    job = galampi.load_job(None, aim_job(gossip__method=method))
    env = Aim()
    job, spaces = resolve_presets(job, num_simulators=8), (env.observation_space, env.action_space)
    experience = make_learner(job, spaces, num_ranks=4).experience
    rows = np.zeros(20, experience.transition_type)
    experience.buffer.add({name: rows[name] for name in rows.dtype.names})
    assert next(experience.catch_up()).num_valid == num_rows


@pytest.mark.more
@pytest.mark.parametrize(
    ("name", "value"),
    {
        **{"num_critics": 3, "target_rate": 0.5, "return_lambda": 0.0, "max_return_steps": 2, "trace_rates": [0.5]},
        **{"prediction_coefficient": 0, "last_action_std_share": 1, "small_actions_coefficient": 0},
        **{"few_transitions": 0, "bounds_coefficient": 0, "weight_decay": 0, "moments_window": 8},
    }.items(),
)
def test_each_setting_of_the_update_changes_the_policy(tmp_path, name, value):
    # The high rate drives mean actions beyond their bounds.
    short = {"total_env_steps": 40, "learner__learning_rate": 1.0, "learner__learning_rate_schedule": "constant"}
    plain = find_policy(train(tmp_path / "plain", aim_job(**short)))
    changed = find_policy(train(tmp_path / "changed", aim_job(**short, **{f"learner__{name}": value})))
    assert not np.array_equal(plain.z, changed.z)


def test_printed_job_of_ppo_can_take_the_replay_learner():
    sizes = {"has_large_images": False, "num_simulators": 16, "is_continuous": True}
    printed = dump_job(resolve_presets(galampi.load_job(None, {"environment.id": "Pendulum-v1"}), **sizes))
    job = resolve_presets(parse_job(printed, "job.toml", {"learner.preset": "replay"}), **sizes)
    assert not job.rollouts.is_reused and job.rollout_length_after(10**6, 1) == 1


@pytest.mark.more
def test_commands_take_a_run_of_the_replay_learner(trained, tmp_path):
    assert "zero" in run_here("evaluate", trained, "--greedy", "--episodes", 3, "--against", "zero")
    run_here("report", trained, "--out", tmp_path / "report")
    run_here("export", trained, "--policy", tmp_path / "policy.safetensors")
    assert (tmp_path / "report/index.html").exists() and (tmp_path / "policy.safetensors").exists()
