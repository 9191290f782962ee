"""Actions that are a Dict or Tuple, with discrete and continuous parts together."""

from contextlib import closing

import numpy as np
import pytest
import torch
from gymnasium.spaces import Box, Dict, Discrete, MultiBinary, MultiDiscrete, Text, Tuple
from gymnasium.vector.utils import batch_space
from support.learners import draw, sampler_for, start_learner
from torch.distributions import Categorical, Normal

from galampi.environments import make_simulators
from galampi.environments.nan_check import InvalidResultError
from galampi.environments.spaces.action_encoding import Actuation
from galampi.errors import UserError
from galampi.job import EnvironmentSettings, parse_job

MIXED = Dict(throttle=Box(0, 1, (2,)), gear=Discrete(3, start=-1), cab=Tuple([Box(-1, 1, (1,)), Discrete(2)]))


@pytest.mark.parametrize(
    "space",
    [
        MIXED,
        Dict(only=Discrete(2, start=10**9)),
        Tuple([MultiBinary((2, 2)), MultiDiscrete([[2, 3]], start=[[4, -4]])]),
        Tuple([Box(0, 5, (2, 2), np.int32), Box(-1, 1, (0,)), Dict(), Box(2, 3, (1,), np.float64)]),
    ],
)
@pytest.mark.parametrize("is_fast", [False, True])
def test_drawn_actions_lie_in_their_space(space, is_fast):
    actuation, (sampler, network) = Actuation(space), sampler_for(space, is_fast=is_fast)
    drawn = sampler.to_actions(draw(sampler, np.zeros(network.distribution.num_outputs), 6))
    actuation.check(drawn)
    assert drawn.dtype == actuation.dtype
    assert all(map(space.contains, [*actuation.each(drawn), actuation(drawn[0])]))
    assert batch_space(space, 6).contains(actuation(drawn))


def test_mixed_likelihood_and_its_gradients_match_torch():
    rng = np.random.default_rng(0)
    outputs, free = rng.standard_normal((6, 8), np.float32), rng.standard_normal(3, np.float32)
    sampler, _ = sampler_for(MIXED, scale_actions=False, log_std=free)
    drawn = draw(sampler, outputs, 6)
    x = torch.tensor(np.hstack([outputs, np.tile(free, (6, 1))]), requires_grad=True)
    parts = [Categorical(logits=x[:, :2]), Categorical(logits=x[:, 2:5])]
    parts += [Normal(x[:, 5 + k], x[:, 8 + k].exp()) for k in range(3)]
    log_prob = sum(part.log_prob(number) for part, number in zip(parts, torch.from_numpy(drawn).T, strict=True))
    entropy = sum(part.entropy() for part in parts)
    gradients = (torch.autograd.grad(each.sum(), x, retain_graph=True)[0] for each in (log_prob, entropy))
    for found, wanted in zip(sampler.likelihood(outputs, drawn), (log_prob, entropy, *gradients), strict=True):
        torch.testing.assert_close(torch.from_numpy(found), wanted)


@pytest.mark.parametrize(
    "mask",
    [
        {"gear": [0, 0, 1], "cab": (None, np.array([0, 1])), "throttle": None},
        np.array([0, 0, 1, 0, 1]),
        ([0, 0, 1], [0, 1]),
    ],
)
def test_masks_go_by_name_or_by_the_order_of_the_space(mask):
    actuation = Actuation(MIXED)
    (action,) = actuation.each(actuation.examples(1, actuation.read_mask(mask)[None]))
    assert (action["gear"], action["cab"][1], action["throttle"].tolist()) == (1, 1, [0.5, 0.5])


def test_unfit_masks_actions_and_spaces_are_refused():
    actuation = Actuation(MIXED)
    with pytest.raises(InvalidResultError, match="has 'gears'; must have keys of the action"):
        actuation.read_mask({"gears": [1, 1, 1]})
    with pytest.raises(InvalidResultError, match="a number for each of 5 choices"):
        actuation.read_mask([1, 1])
    for gear in (3, 0.5):
        with pytest.raises(ValueError, match="must be whole numbers"):
            actuation.check(np.float32([[0, gear, 0, 0, 0]]))
    with pytest.raises(UserError, match=r"action 'say\.0' is a Text"):
        Actuation(Dict(say=Tuple([Text(3)])))


def test_only_continuous_numbers_count_as_clipped():
    assert Actuation(MIXED).clipped_share(np.float32([[1, 2, 0, 0, 1.5]])) == pytest.approx(1 / 3)


@pytest.mark.parametrize("mask", ["named", "flat"])
@pytest.mark.parametrize(("name", "order"), [("Drive", "{simulator}"), ("Drives", 0)])
def test_simulators_give_masks_whatever_the_order_of_their_keys(name, order, mask):
    environment = EnvironmentSettings(
        id=f"support.nested_envs:{name}", num_envs=2, kwargs={"mask": mask, "order": order}
    )
    with closing(make_simulators(environment, seed=0, num_threads=1, life_ends_return=False)) as simulators:
        simulators.reset()
        for _ in range(12):
            assert not simulators.step(simulators.actuation.examples(2, simulators.masks)).failures


@pytest.mark.parametrize("mask", ["", "named"])
def test_ppo_learns_both_kinds_of_action(mask):
    settings = {"id": "support.nested_envs:Drive", "num_envs": 4, "kwargs": {"mask": mask}}
    learning = {"preset": "ppo", "gamma": 0.0, "learning_rate": 0.003}
    learner, collector = start_learner(parse_job("", "test", {"environment": settings, "learner": learning}))
    for _ in range(12):
        rollout, episodes = collector.collect()
        assert not collector.failures
        for batch in learner.minibatches(rollout):
            learner.compute_gradient(batch)
            learner.apply_gradient(learner.learning_rate(0))
            learner.refresh()
    # The right gear with a random throttle earns 5 (1 - 0.39).
    assert np.mean([episode.episodic_return for episode in episodes]) > 3.7
