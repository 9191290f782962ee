"""A stored policy as a function of observations, outside training."""

import gymnasium as gym
import numpy as np
import pytest

import galampi
from galampi.errors import UserError
from galampi.policies.evaluation import evaluate
from galampi.policies.stored_policy import find_policy


def test_loaded_policy_repeats_an_evaluation(store, tmp_path):
    run = store("CartPole-v1")
    played = evaluate(find_policy(run), tmp_path / "evaluation.h5", num_episodes=2, ways=["greedy"])
    policy, env = galampi.load_policy(run), gym.make("CartPole-v1")
    for episode in played.episodes["greedy"]:
        observation, _ = env.reset(seed=episode.seed)
        taken, has_ended = [], False
        while not has_ended:
            taken.append(policy(observation))
            observation, _, terminated, truncated, _ = env.step(taken[-1])
            has_ended = terminated or truncated
        assert taken == episode.taken.tolist()
    actions = policy(np.stack([observation, -observation]))
    assert actions.shape == (2,) and actions[0] == policy(observation)


def test_recurrent_state_lasts_until_reset(store):
    policy = galampi.load_policy(store("Pendulum-v1", settings={"network.recurrent": "gru"}), autoreset_mode="SameStep")
    observations = np.random.default_rng(0).normal(size=(4, 3)).astype(np.float32)
    first = [policy(each).tolist() for each in observations]
    assert policy(observations[0]).tolist() != first[0]
    policy.reset()
    assert [policy(each).tolist() for each in observations] == first
    # In a batch, only the rows that are reset lose their hidden state.
    pair = policy(np.stack([observations[0]] * 2))
    policy.reset([True, False])
    again = policy(np.stack([observations[0]] * 2))
    np.testing.assert_allclose(again[0], pair[0], rtol=1e-5)
    assert abs(again[1] - pair[1]).max() > 1e-6


def test_observations_may_be_a_dict_with_a_mask(store):
    settings = {"environment.kwargs": '{where = "observation"}', "environment.action_mask": "allowed"}
    policy = galampi.load_policy(store("support.envs:Masked", settings=settings), greedy=False)
    one = {"allowed": np.array([0, 1, 0, 0, 1]), "shown": np.zeros(2, np.float32)}
    assert policy(one).tolist() == [1, 2]
    many = {"allowed": np.array([[0, 1, 0, 0, 1], [1, 0, 1, 0, 0]]), "shown": np.zeros((2, 2), np.float32)}
    assert policy(many).tolist() == [[1, 2], [0, 0]]
    assert policy([one, one]).tolist() == [[1, 2], [1, 2]]
    with pytest.raises(UserError, match=r"does not fit the policy: 'shown' is of shape \(3,\)"):
        policy({**one, "shown": np.zeros(3)})
