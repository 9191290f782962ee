"""A stored policy meets an environment: parts by name, masks, and the ends of episodes."""

from contextlib import closing
from dataclasses import replace

import gymnasium as gym
import numpy as np
import pytest
from support.nested_envs import Drive, Drives, Reach

import galampi
from galampi.environments import make_simulators
from galampi.environments.spaces.match_policy_spaces import describe_parts
from galampi.errors import UserError
from galampi.job import EnvironmentSettings
from galampi.policies.evaluation import evaluate
from galampi.policies.stored_policy import find_policy
from galampi.policies.verify import verify
from galampi.results.job_file import JobFile

REACH, DRIVE = "support.nested_envs:Reach", "support.nested_envs:Drive"


def record(run, env, masked=0):
    """Add the attributes that runs of earlier releases lack."""
    parts = describe_parts(env.observation_space, env.action_space)
    JobFile.set_status(run, "finished", environment_parts=parts, environment_masked=masked)
    return run


def with_kwargs(stored, **kwargs):
    environment = stored.job.environment.model_copy(update={"kwargs": kwargs})
    return replace(stored, job=stored.job.model_copy(update={"environment": environment}))


@pytest.mark.parametrize("is_recorded", [True, False])
@pytest.mark.parametrize("order", [0, 1])
def test_loaded_policy_matches_keys_by_name(store, order, is_recorded):
    run, shown = store(REACH, settings={"environment.kwargs": {"order": order}}), Reach().shown
    expected = galampi.load_policy(run)(shown)
    if is_recorded:
        record(run, Reach(order))
    policy = galampi.load_policy(run, env=Reach(order + 1))
    assert policy(shown) == expected != policy({"arm": shown["goal"], "goal": shown["arm"]})


def test_evaluation_matches_keys_by_name(store, tmp_path):
    stored = find_policy(record(store(REACH), Reach()))
    first, second = (
        evaluate(with_kwargs(stored, order=order), tmp_path / f"{order}.h5", num_episodes=1, ways=["greedy"])
        for order in (0, 1)
    )
    assert first.returns("greedy") == second.returns("greedy")


@pytest.mark.parametrize(
    ("env", "message"),
    [
        (Reach(goal="target"), "observation has 'arm', 'target'; the policy's has 'arm', 'goal'"),
        (Reach(size=2), "observation 'goal' is a vector of 2; the policy's is a vector of 1"),
        (Drive(), "action has 'cab.0', 'gear', 'throttle'; the policy's has no parts"),
    ],
)
def test_other_parts_are_refused(store, env, message):
    with pytest.raises(UserError) as error:
        galampi.load_policy(record(store(REACH), Reach()), env=env)
    assert str(error.value) == f"the environment's {message}"


@pytest.mark.parametrize("vectorization", ["sync", "async"])
def test_simulators_agree_on_the_order_of_keys(vectorization):
    environment = EnvironmentSettings(
        id=REACH, num_envs=2, kwargs={"order": "{simulator}"}, vectorization=vectorization
    )
    with closing(make_simulators(environment, seed=0, num_threads=2, life_ends_return=False)) as simulators:
        assert simulators.reset().tolist() == [[-0.5, 0.5]] * 2
        simulators.match_parts(describe_parts(Reach(1).observation_space, Reach.action_space))
        assert simulators.reset().tolist() == [[0.5, -0.5]] * 2


def test_nested_actions_are_evaluated_and_verified(store, tmp_path):
    stored = find_policy(store(DRIVE, settings={"environment.kwargs": {"mask": "flat", "order": "{simulator}"}}))
    played = evaluate(stored, tmp_path / "evaluation.h5", num_episodes=3)
    for replayed in verify(tmp_path / "evaluation.h5"):
        assert not replayed.mismatches and replayed.mean_return == played.returns(replayed.actions).mean()


@pytest.mark.parametrize("mask", ["named", "flat"])
@pytest.mark.parametrize("make", [Drive, lambda **settings: Drives(3, **settings)])
def test_loaded_policy_gives_nested_actions(store, make, mask):
    env = make(mask=mask, order=1)
    policy = galampi.load_policy(record(store(DRIVE), Drive()), env=env, greedy=False)
    observation, info = env.reset(seed=1)
    for _ in range(4):
        action = policy(observation, info["action_mask"])
        assert env.action_space.contains(action) and np.all(action["gear"] == observation)
        observation, *_, info = env.step(action)


@pytest.mark.parametrize("is_recorded", [True, False])
def test_missing_mask_is_refused(store, is_recorded):
    run = store(DRIVE, settings={"environment.kwargs": {"mask": "named"}})
    policy = galampi.load_policy(record(run, Drive(), masked=1) if is_recorded else run)
    with pytest.raises(UserError, match="trained with action masks"):
        policy(0)
    assert policy(0, {"gear": [1, 0]})["gear"] == 0


def test_mask_is_found_among_the_observations(store):
    run = store("support.nested_envs:MaskInObservation")
    JobFile.set_status(run, "finished", environment_masked=1)
    policy = galampi.load_policy(run, greedy=False)
    assert policy({"action_mask": np.eye(3, dtype=np.int8), "x": np.zeros((3, 1))}).tolist() == [0, 1, 2]
    with pytest.raises(UserError, match="has no 'action_mask'"):
        policy({"x": np.zeros(1)})


@pytest.mark.parametrize(("mode", "told"), [("NextStep", "env"), ("SameStep", "env"), ("SameStep", "autoreset_mode")])
def test_memory_begins_with_the_first_observation_of_an_episode(store, mode, told):
    run = store(REACH, settings={"network.recurrent": "gru"})
    envs = gym.vector.SyncVectorEnv([Reach] * 2, autoreset_mode=mode)
    policy = galampi.load_policy(run, **{told: envs if told == "env" else mode})
    policy.reset([True, True])
    (observations, _), rewards = envs.reset(), []
    for _ in range(7):
        observations, reward, terminated, truncated, _ = envs.step(policy(observations))
        policy.reset(terminated | truncated)
        rewards += [reward[0]] if reward[0] else []
    assert rewards[3:6] == rewards[:3] and len(set(rewards)) == 3
    untold = galampi.load_policy(run)
    untold(observations)
    with pytest.raises(UserError, match="must know when episodes begin"):
        untold.reset([True, False])
    with pytest.raises(UserError, match=r"must be \(2,\)"):
        policy.reset([True] * 3)
