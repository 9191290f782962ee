"""A policy that corrects `environment.controller`: in simulators, by `load_policy`, and exported."""

import json
import re
from contextlib import closing
from dataclasses import replace

import gymnasium as gym
import numpy as np
import pytest
import torch
from gymnasium.utils.env_checker import data_equivalence
from support.controlled_envs import NestedPi, Pi, Tank

from galampi.environments import make_simulators
from galampi.environments.controller import Findings
from galampi.errors import UserError
from galampi.job import parse_job
from galampi.learning.policy import TrainablePolicy, make_network
from galampi.policies.actor import Actor, make_policy
from galampi.policies.export import export_onnx, export_policy
from galampi.policies.load_policy import Policy
from galampi.policies.stored_policy import StoredPolicy

MODULE = "support.controlled_envs"
FORMS = {
    "box": ("Pi", {}, {}),
    "tuple, memory": ("Pi", {"observation": "tuple"}, {"network.recurrent": "gru"}),
    "critic's keys": ("Pi", {"observation": "dict"}, {"network.critic_keys": ["leak"]}),
    "nested, unscaled": ("NestedPi", {"is_nested": True}, {"environment.scale_actions": False}),
}


def job_of(controller, kwargs=None, settings=None):
    given = {"environment.id": f"{MODULE}:Tank", "environment.kwargs": kwargs or {}, "environment.num_envs": 2}
    return parse_job("", "test", given | {"environment.controller": f"{MODULE}:{controller}"} | (settings or {}))


def simulators_of(job):
    simulators = make_simulators(job.environment, seed=0, num_threads=1, life_ends_return=False)
    simulators.report_infos(["inflow"])
    return closing(simulators)


def store_policy(job, noise):
    """Return the policy before any learning, with noise on its parameters."""
    with simulators_of(job) as simulators:
        policy = TrainablePolicy(job, make_network(job, *simulators.spaces(), 0))
    parameters = policy.vector.values("policy")
    parameters += noise * np.random.default_rng(0).standard_normal(parameters.size, np.float32)
    return StoredPolicy(job, policy.z.copy(), "mean", (0,), 0, parts=simulators.parts)


def play(env, act, seed=0):
    """Return the actions of an episode."""
    (observation, info), actions = env.reset(seed=seed), []
    for _ in range(6):
        actions.append(act(observation, info))
        observation, *_, info = env.step(actions[-1])
    return actions


@pytest.mark.parametrize(
    ("controller", "authority", "inflows"),
    [("count", 0.25, [[0.5, 2], [1.5, 3]]), ("count", 1, [[0, 5], [0, 6]]), ("far_too_much", 0.25, [[7.5, 8]] * 2)],
)
def test_simulator_gets_the_clipped_sum_of_action_and_limited_correction(controller, authority, inflows):
    with simulators_of(job_of(controller, settings={"environment.controller_authority": authority})) as simulators:
        simulators.reset()
        assert [simulators.step(np.float32([[-0.5], [3]])).infos.ravel().tolist() for _ in inflows] == inflows


@pytest.mark.parametrize("controller", ["Constant", "constant"])
def test_controller_gets_its_arguments(controller):
    with simulators_of(job_of(controller, settings={"environment.controller_kwargs.inflows": [1, 2]})) as simulators:
        assert simulators.reset()[:, 1].tolist() == [3, 3]


@pytest.mark.parametrize(
    "settings",
    [
        {},
        pytest.param({"environment.num_workers": 1}, marks=pytest.mark.more),
        pytest.param({"environment.own_process": True}, marks=pytest.mark.more),
    ],
)
def test_policy_sees_the_action_of_a_new_controller_in_each_episode_and_simulator(settings):
    with simulators_of(job_of("count", settings=settings)) as simulators:
        seen = [simulators.reset(), *(simulators.step(np.zeros((2, 1), np.float32)).observations for _ in range(8))]
    assert np.array(seen)[..., 1].T.tolist() == [[1, 2, 3, 4, 5, 6, 7, 1, 2]] * 2


@pytest.mark.parametrize(("first_number", "num_lines"), [(0, 1), (2, 0)])
def test_only_the_process_of_simulator_0_reports_shared_state(monkeypatch, caplog, first_number, num_lines):
    monkeypatch.setattr(Findings, "by_controller", {})
    settings = {"seed": 0, "num_threads": 1, "life_ends_return": False, "first_number": first_number}
    with closing(make_simulators(job_of("count").environment, **settings)) as simulators:
        assert simulators.reset()[:, 1].tolist() == [1, 1]
    assert caplog.text.count("keeps state between episodes") == num_lines


@pytest.mark.parametrize(
    ("controller", "failed_steps", "message"),
    [
        ("RaisesInStep3", [3, 7], "step 3 of episode 1: .*RaisesInStep3'.* raises RuntimeError: infeasible"),
        ("NanInStep3", [3, 7], "NanInStep3': its action is nan; must lie in Box"),
        ("none_in_step_1", [1, 3, 5, 7], "none_in_step_1': its action is None"),
        ("RaisesAfterTheEnd", [], ""),
    ],
)
def test_step_without_an_action_of_the_controller_fails(controller, failed_steps, message):
    with simulators_of(job_of(controller)) as simulators:
        simulators.reset()
        steps = [simulators.step(np.zeros((2, 1), np.float32)) for _ in range(7)]
    assert [number for number, step in enumerate(steps, 1) if step.failed] == failed_steps
    if failed_steps:
        assert re.search(message, steps[failed_steps[0] - 1].failures[0].error)


@pytest.mark.parametrize(("controller", "kwargs", "settings"), FORMS.values(), ids=FORMS)
def test_greedy_policy_is_exactly_the_controller_before_learning(controller, kwargs, settings):
    env, own = Tank(**kwargs), {"Pi": Pi, "NestedPi": NestedPi}[controller]()
    policy = Policy(store_policy(job_of(controller, kwargs, settings), 0), env, greedy=True, seed=0)

    def alone(observation, info):
        action = own(observation, info)
        if env.is_nested:
            return {"heat": np.float64([[-1, 0], [1, 3]]), "inflow": np.float32([action["inflow"]])}
        return np.float32([action])

    assert data_equivalence(play(env, policy), play(env, alone), exact=True)


@pytest.mark.parametrize(("controller", "kwargs", "settings"), FORMS.values(), ids=FORMS)
def test_loaded_policy_gives_the_whole_actions_of_training(controller, kwargs, settings):
    job, env = job_of(controller, kwargs, settings), Tank(**kwargs)
    stored, expected = store_policy(job, 0.1), []
    with simulators_of(job) as simulators:
        actor = Actor(make_policy(stored, *simulators.spaces(), 0), 2, is_greedy=True)
        observations = simulators.reset()
        for _ in range(6):
            step = simulators.step(corrections := actor(observations))
            observations, expected = step.observations, [*expected, step.infos[:, 0]]
    assert abs(corrections).max() > 0.01
    policy = Policy(stored, env, greedy=True, seed=0)
    for seed in (0, 1):
        policy.reset()
        inflows = [(each["inflow"] if env.is_nested else each)[0] for each in play(env, policy, seed)]
        np.testing.assert_allclose(inflows, np.array(expected)[:, seed], rtol=1e-5)


@pytest.mark.parametrize(("mode", "expected"), [("NextStep", [6, 6, 1, 2]), ("SameStep", [6, 1, 2, 3])])
def test_loaded_policy_has_a_controller_for_each_episode_of_a_vector_environment(mode, expected):
    envs = gym.vector.SyncVectorEnv([Tank] * 2, autoreset_mode=mode)
    policy = Policy(store_policy(job_of("count"), 0), envs, greedy=True, seed=0)
    (observations, infos), taken = envs.reset(seed=0), []
    for _ in range(9):
        taken.append(policy(observations, info=infos))
        observations, _, terminated, truncated, infos = envs.step(taken[-1])
        policy.reset(terminated | truncated)
    assert np.array(taken)[5:, :, 0].T.tolist() == [expected] * 2


def test_drawn_actions_have_the_slow_noise_of_the_model_learner():
    job = job_of("Pi", settings={"learner.preset": "model"})
    with simulators_of(job) as simulators:
        actor = Actor(make_policy(store_policy(job, 0), *simulators.spaces(), 0), 500, is_greedy=False)
        observations = simulators.reset()[[0] * 500]
    first, second = (actor(observations).ravel() for _ in range(2))
    # Of normal noise with one size, the median magnitude is 0.67 standard deviations.
    assert np.corrcoef(first, second)[0, 1] > 0.7 and np.median(abs(first)) < 0.4 * first.std()


class Offset(torch.nn.Module):
    """A distribution whose most probable action is 0.5 if the network gives 0."""

    def __init__(self, action_space):
        super().__init__()
        self.num_outputs = 1

    def forward(self, outputs, masks=None):
        return torch.distributions.Independent(torch.distributions.Normal(outputs + 0.5, 1.0), 1)


def test_controller_alone_is_refused_if_the_distribution_would_correct_it():
    stored = store_policy(job_of("Pi", settings={"network.distribution": f"{__name__}:Offset"}), 0)
    with pytest.raises(UserError, match="corrects it even if the network gives 0"):
        Policy(replace(stored, is_controller=True), Tank(), greedy=True, seed=0)


def test_loaded_policy_raises_the_error_of_its_controller_and_goes_on():
    policy = Policy(store_policy(job_of("RaisesInStep3"), 0), Tank(), greedy=True, seed=0)
    assert policy([4.0]) == policy([4.0]) == 1
    with pytest.raises(UserError, match="raises RuntimeError: infeasible"):
        policy([4.0])
    assert policy([4.0]) == 1


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"environment.id": "CartPole-v1"}, r"action of CartPole-v1 is Discrete\(2\); must be continuous"),
        pytest.param({"environment.id": "ALE/Pong-v5"}, r"is Discrete\(6\); must be", marks=pytest.mark.more),
        ({"environment.kwargs": {"max_inflow": np.inf, "is_nested": True}}, "action 'inflow' of .* finite bounds"),
        ({"environment.id": "gymnasium.envs.classic_control.cartpole:CartPoleVectorEnv"}, "is a vector environment"),
        ({"environment.controller": f"{MODULE}:Pid"}, "has no such class or function"),
        ({"environment.controller": "", "environment.controller_authority": 1.0}, "environment.controller is not set"),
        ({"environment.controller": "", "environment.controller_kwargs.gain": 1}, "environment.controller is not set"),
        ({"environment.controller_kwargs.gain": 1}, "cannot be made with the arguments gain: TypeError"),
    ],
)
def test_unsuitable_jobs_are_refused(settings, message):
    with pytest.raises(UserError, match=message), simulators_of(job_of("Pi", settings=settings)) as simulators:
        simulators.reset()


def test_exported_parameters_name_the_controller(tmp_path, caplog):
    safetensors = pytest.importorskip("safetensors")
    export_policy(store_policy(job_of("Pi"), 0.1), tmp_path / "policy.safetensors")
    with safetensors.safe_open(tmp_path / "policy.safetensors", "pt") as file:
        about = json.loads(file.metadata()["galampi"])
    assert [part[0] for part in about["parts"]] == ["observation", "controller_action"]
    assert [about[key] for key in ("middle", "half_range", "low", "high")] == [[0], [1], [-1], [1]]
    assert [about["controller"][key] for key in ("name", "low", "high")] == [f"{MODULE}:Pi", [0], [8]]
    assert "pass its action as the input controller_action" in caplog.text


@pytest.mark.more
@pytest.mark.parametrize("form", ["box", "critic's keys", "nested, unscaled"])
def test_graph_takes_the_action_of_the_controller_and_gives_the_whole_action(tmp_path, form):
    onnxruntime = pytest.importorskip("onnxruntime")
    stored, env = store_policy(job_of(*FORMS[form]), 0.1), Tank(**FORMS[form][1])
    export_onnx(stored, tmp_path / "policy.onnx", is_raw=True)
    session, level = onnxruntime.InferenceSession(tmp_path / "policy.onnx"), np.float32([[5], [-20], [30]])
    proposed, has_keys = 1.2 * (6 - level), form == "critic's keys"
    inputs = {"observation.level" if has_keys else "observation": level}
    policy = Policy(stored, env, greedy=True, seed=0)
    expected = policy({"level": level} if has_keys else level, {"target": [6.0] * 3})
    if env.is_nested:
        inputs |= {"controller_action.inflow": proposed, "controller_action.heat": np.float64([[[-9, 0], [1, 9]]] * 3)}
        expected = {f"action.{key}": value for key, value in expected.items()}
    else:
        inputs, expected = inputs | {"controller_action": proposed}, {"action": expected}
    for actual, wanted in zip(session.run(list(expected), inputs), expected.values(), strict=True):
        np.testing.assert_allclose(actual, wanted, atol=1e-5)
