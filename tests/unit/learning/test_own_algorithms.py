"""Objectives, optimizers and distributions of a user."""

import numpy as np
import pytest
import torch
from support import algorithms
from support.algorithms import ALL_OWN
from support.learners import learn, rewards_for, start_learner
from torch import distributions

from galampi.errors import UserError
from galampi.job import load_job
from galampi.learning.actions.distributions import entropy_of, inside_support, mode_of
from galampi.learning.vectors import lerp
from galampi.policies.actor import Actor

PPO = {"learner.preset": "ppo", "learner.num_epochs": 2, "learner.num_minibatches": 2}
A2C = {"learner.preset": "a2c", "learner.normalize_observations": False}
IMAGES = {"environment.id": "support.image_envs:Corners"}
PENDULUM = {"environment.id": "Pendulum-v1"}
SPY = {"learner.objective": "support.algorithms:Spy", "learner.normalize_returns": False}


@pytest.fixture
def seen():
    yield algorithms.SEEN
    algorithms.SEEN.clear()


def start(settings, **arguments):
    defaults = {"environment.id": "CartPole-v1", "environment.num_envs": 3, "learner.rollout_length": 20}
    return start_learner(load_job(None, defaults | settings), **arguments)


def change_by(settings, **arguments):
    learner, collector = start(settings, **arguments)
    before = learner.parameters.copy()
    learn(learner, collector)
    return learner.parameters - before


def assert_close(found, expected):
    assert np.linalg.norm(found - expected) < 1e-3 * np.linalg.norm(expected)


def faulty(fault):
    return {"learner.objective": "support.algorithms:Faulty", "learner.objective_kwargs": {"fault": fault}}


def other(name):
    return {"network.distribution": "support.algorithms:Other", "network.distribution_kwargs": {"name": name}}


@pytest.mark.parametrize("learner", [A2C, PPO], ids=["a2c", "ppo"])
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("Same", {}),
        ("Same", {"environment.id": "Taxi-v4", "network.recurrent": "gru"}),
        ("Twice", {}),
        ("Twice", IMAGES | {"learner.center_images": False}),
        ("Twice", {"network.kind": "support.networks:Trunk"}),
    ],
)
def test_objective_equal_to_the_default_learns_the_same(name, settings, learner):
    own = change_by(learner | settings | {"learner.objective": f"support.algorithms:{name}"})
    assert_close(own, change_by(learner | settings))


@pytest.mark.parametrize("learner", [A2C, {"learner.num_epochs": 2}], ids=["a2c", "ppo"])
@pytest.mark.parametrize("mode", ["NextStep", "SameStep"])
def test_objective_gets_env_steps_with_their_true_successors(mode, learner, seen):
    """An observation counts the steps of its episode."""
    environment = {"environment.id": "support.vector_envs:Counters", "environment.kwargs": {"mode": mode}}
    learner, collector = start(SPY | environment | learner)
    rollout, _ = collector.collect()
    batches, num_valid = learner.minibatches(rollout), rollout.num_valid
    for batch in batches:
        learner.compute_gradient(batch)
    assert len(seen) == 1 + learner.num_steps and (num_valid < 60) == (mode == "NextStep")
    for steps in seen:
        assert len(steps.actions) == num_valid
        assert ((steps.next_observations - steps.observations).sum(1) == 1).all()


def test_batch_encodes_observations_as_the_network_gets_them(seen):
    learner, collector = start(SPY | PPO)
    learn(learner, collector, 2)
    batch, statistics = seen[-1], learner.policy.normalization.statistics
    raw = batch.observations.numpy() * statistics.std + statistics.mean
    for given in (raw, list(raw)):
        torch.testing.assert_close(batch.encode(given), batch.observations, atol=1e-4, rtol=0)


def test_bonus_changes_the_rewards_of_the_learner_and_no_return():
    learner, collector = start(SPY | A2C | {"learner.objective_kwargs": {"amount": 2.0}, "learner.rollout_length": 60})
    rollout, episodes = collector.collect()
    expected = (1 + 2 * rollout.observations[1:, :, 0]) * rollout.valid
    np.testing.assert_allclose(rewards_for(learner, rollout), expected, atol=1e-6)
    assert collector.terms == {"bonus": pytest.approx(expected[rollout.valid].mean() - 1, abs=1e-6)}
    assert episodes and all(episode.episodic_return == episode.length for episode in episodes)


def test_parameters_of_an_objective_are_optimised_and_averaged_apart_from_the_policy():
    settings = PPO | {"learner.objective": "support.algorithms:Curious"}
    (sender, collector), (receiver, _) = (start(settings, num_ranks=2) for _ in range(2))
    first = receiver.objective.model.weight.detach().clone()
    assert set(learn(sender, collector)[-1].terms) == {"error", "num_calls", "loss"}
    assert not torch.equal(sender.objective.model.weight, first)
    lerp(receiver.message, sender.message, 0.5)
    torch.testing.assert_close(receiver.objective.model.weight, (first + sender.objective.model.weight) / 2)
    assert sender.z.size == start(PPO)[0].z.size and sender.message.size - sender.num_exact == sender.parameters.size


@pytest.mark.parametrize(
    "settings", [ALL_OWN, ALL_OWN | IMAGES | {"learner.optimizer": "support.algorithms:Rebinding"}]
)
def test_loaded_state_continues_like_the_saved_learner(settings):
    (saved, collector), (loaded, _) = (start(PPO | settings) for _ in range(2))
    learn(saved, collector)
    batch = next(saved.minibatches(collector.collect()[0]))
    loaded.load_state(saved.state())
    for learner in (saved, loaded):
        assert learner.compute_gradient(batch).terms["num_calls"] == 5
        learner.apply_gradient(1e-3)
    np.testing.assert_array_equal(loaded.parameters, saved.parameters)


@pytest.mark.parametrize("num_ranks", [1, 4])
@pytest.mark.parametrize("settings", [{}, IMAGES])
def test_adam_of_torch_takes_the_steps_of_the_built_in_one(settings, num_ranks):
    own = {"learner.optimizer": "torch.optim:Adam", "learner.optimizer_kwargs": {"eps": 1e-5}}
    assert_close(change_by(PPO | settings | own, num_ranks=num_ranks), change_by(PPO | settings, num_ranks=num_ranks))


def test_sgd_and_weight_decay_take_the_same_step_on_any_number_of_ranks():
    settings = {"learner.optimizer": "torch.optim:SGD", "learner.optimizer_kwargs": {"weight_decay": 0.5}}
    settings |= A2C | {"learner.max_grad_norm": 1e6}
    assert_close(change_by(settings, num_ranks=4), change_by(settings))


def test_optimizer_gets_named_parameters_with_their_true_shapes(seen):
    start(IMAGES | {"learner.optimizer": "support.algorithms:spy_optimizer"})
    shapes = {name: tuple(parameter.shape) for name, parameter in seen[-1]}
    assert (shapes["trunks.0.2.weight"], shapes["value.bias"]) == ((64, 32, 4, 4), (1,))


@pytest.mark.parametrize(("name", "num_moments"), [("torch.optim:Adam", 2), ("support.algorithms:Rebinding", 1)])
@pytest.mark.parametrize("learner", [A2C, PPO], ids=["a2c", "ppo"])
def test_state_of_an_optimizer_travels_where_the_moments_of_ppo_do(learner, name, num_moments):
    (sender, collector), (receiver, other_collector) = (
        start(learner | {"learner.optimizer": name}, num_ranks=2, action_seed=seed) for seed in range(2)
    )
    learn(sender, collector)
    learn(receiver, other_collector)
    lerp(receiver.message, sender.message, 1.0)
    assert sender.message.size // sender.parameters.size == 1 + num_moments * (learner is PPO)
    for each in (sender, receiver):
        each.gradient[:] = 0
        each.apply_gradient(1e-3)
    assert np.allclose(sender.parameters, receiver.parameters, rtol=0, atol=1e-7) == (learner is PPO)


@pytest.mark.parametrize(
    "settings",
    [
        PENDULUM | other("beta"),
        PENDULUM | other("squashed"),
        other("bernoulli"),
        {"environment.id": "support.nested_envs:Drive", "environment.kwargs": {"mask": "named"}} | ALL_OWN,
    ],
)
def test_own_distribution_covers_the_actions_and_draws_from_the_policy_s_generator(settings):
    learner, collector = start(PPO | settings)
    state = torch.get_rng_state()
    rollout, _ = collector.collect()
    assert torch.equal(torch.get_rng_state(), state) and not collector.failures
    np.testing.assert_array_equal(rollout.actions, start(PPO | settings)[1].collect()[0].actions)
    if settings.items() >= PENDULUM.items():
        actions = learner.policy.sampler.to_actions(rollout.actions.reshape(-1, 1))
        assert -1 < actions.min() < -0.5 < 0.5 < actions.max() < 1 and collector.clipped_actions == 0
    assert learner.compute_gradient(next(learner.minibatches(rollout))).approx_kl == pytest.approx(0, abs=1e-6)
    greedy = Actor(learner.policy, 3, is_greedy=True)(rollout.observations[0])
    learner.policy.network.actuation.check(greedy)


@pytest.mark.parametrize("has_rsample", [False, True])
def test_entropy_without_a_formula_is_estimated_with_its_gradient(has_rsample):
    torch.manual_seed(0)
    log_std = torch.tensor(0.5, requires_grad=True)
    normal = torch.distributions.Normal(torch.zeros(100_000), log_std.exp())
    unknown = torch.distributions.TransformedDistribution(normal, [])
    normal.has_rsample = has_rsample
    entropy = entropy_of(unknown).mean()
    assert entropy.item() == pytest.approx(normal.entropy()[0].item(), abs=0.01)
    assert torch.autograd.grad(entropy, log_std)[0].item() == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"learner.objective": "support.algorithms:Absent"}, "objective is .*Absent'; module .* has no such class"),
        (faulty("constructor"), "objective is .*Faulty', and building it raises KeyError: 'width'"),
        (faulty("shape"), r"objective is .*Faulty', which returns shape \[\d+\]; must return one number"),
        (faulty("float"), "objective is .*Faulty', which returns a float"),
        (faulty("detached"), "objective is .*Faulty', which returns a loss without a gradient"),
        (faulty("nan"), "objective is .*Faulty', which returns the loss nan"),
        (faulty("raises"), "objective is .*Faulty', which raises AttributeError: .* 'prizes'"),
        (faulty("derivative"), "gradient is nan: learner.objective .*Faulty' may have a derivative that is not finite"),
        (faulty("backward"), "objective is .*Faulty': the backward pass raises RuntimeError"),
        (faulty("bonus-shape"), r"Faulty', whose bonus returns shape \[\d+, 1\]; must return a tensor \[\d+\]"),
        (faulty("bonus-nan"), "Faulty', whose bonus returns nan"),
        (faulty("bonus-array"), "Faulty', whose bonus returns a ndarray"),
        ({"learner.optimizer": "torch.optim:Muon"}, "optimizer is 'torch.optim:Muon'"),
        ({"learner.optimizer": "torch.optim:LBFGS"}, "optimizer is 'torch.optim:LBFGS', whose step raises TypeError"),
        ({"learner.optimizer": "support.algorithms:not_an_optimizer"}, "not_an_optimizer', which returns a str"),
        (
            {"learner.optimizer": "support.algorithms:Rebinding", "learner.optimizer_kwargs": {"factor": np.nan}},
            "Rebinding': the norm of its step is nan",
        ),
        (other("no-size"), "distribution is .*Other', whose num_outputs is None"),
        (other("absent"), "distribution is .*Other', which raises KeyError"),
        (other("tensor"), "distribution is .*Other': .* it returns a Tensor; must return a torch.distributions"),
        (other("one-row"), r"Other': .* it returns a batch shape \[1\]"),
        (other("wide"), r"Other': a sample has shape \[2\]; must be \[\], for actions of Discrete\(2\)"),
        (other("normal"), "Other': it chose .*; must be 0 to 1"),
        (other("nan") | PENDULUM, "Other': the log probability of a sample is not finite"),
        (other("unmasked") | {"environment.id": "Taxi-v4"}, "Other': it chose an action that its `masks` forbid"),
    ],
)
def test_mistake_in_a_module_is_one_line_that_names_it(settings, message):
    with pytest.raises(UserError, match=message) as error:
        learn(*start(PPO | settings))
    assert "\n" not in str(error.value)


def test_loss_that_misses_the_policy_gets_one_warning(caplog):
    learn(*start(PPO | faulty("no-policy")))
    (message,) = caplog.messages
    assert message == "learner.objective is 'support.algorithms:Faulty': its first loss gives no gradient to the policy"


@pytest.mark.parametrize("kind", ["trunk", "distribution", "objective"])
def test_assignment_to_data_acts_in_place_and_a_new_parameter_is_refused(kind):
    key = {"trunk": "network.kind", "distribution": "network.distribution", "objective": "learner.objective"}[kind]

    def train(way):
        kwargs = {f"{key}_kwargs".replace("kind_", ""): {"way": way}}
        learner, collector = start(PPO | PENDULUM | {key: f"support.algorithms:clamped_{kind}"} | kwargs)
        learn(learner, collector, 2, learning_rate=0.05)
        return learner.parameters

    np.testing.assert_allclose(train("assigned"), train("in place"), atol=1e-4)
    with pytest.raises(UserError, match=f"^{key} is .* replaces its parameter"):
        train("replaced")


@pytest.mark.parametrize("milestone", [1, 3])
def test_scheduler_of_torch_is_refused(milestone):
    settings = {
        "learner.optimizer": "support.algorithms:scheduled_adam",
        "learner.optimizer_kwargs": {"milestone": milestone},
    }
    with pytest.raises(UserError, match=r"as by a scheduler; .* use learner\.learning_rate_schedule"):
        learn(*start(PPO | settings))


def test_rprop_follows_the_schedule():
    norms = []
    for last_rate in (1e-3, 1e-4):
        learner, collector = start(A2C | {"learner.optimizer": "torch.optim:Rprop"})
        for rate in (1e-3, last_rate):
            learn(learner, collector, learning_rate=rate)
        norms.append(learner.step_norm)
    assert norms[1] == pytest.approx(norms[0] / 10, rel=1e-3)


def test_missing_mode_becomes_the_median():
    a, b = torch.tensor([2.0, 0.5]), torch.tensor([3.0, 4.0])
    found = mode_of(distributions.Independent(distributions.Kumaraswamy(a, b), 1))
    torch.testing.assert_close(found, (1 - 0.5 ** (1 / b)) ** (1 / a))


@pytest.mark.parametrize("squash", [distributions.TanhTransform(), distributions.SigmoidTransform()])
@pytest.mark.parametrize(("shift", "scale"), [(0.0, 2.0), (30.0, -0.5), (torch.ones(2), torch.tensor([0.4, 3.0]))])
def test_saturated_samples_of_a_stretched_distribution_have_a_finite_gradient(squash, shift, scale):
    mean, transforms = (
        torch.tensor([-40.0, 40.0], requires_grad=True),
        [squash, distributions.AffineTransform(shift, scale)],
    )
    for given in (transforms, distributions.ComposeTransform(transforms)):
        distribution = distributions.TransformedDistribution(distributions.Normal(mean, 1.0), given)
        loss = distribution.log_prob(inside_support(distribution, distribution.sample())) + entropy_of(distribution)
        assert torch.autograd.grad(loss.sum(), mean)[0].isfinite().all()


@pytest.mark.parametrize(
    "environment",
    [
        {"id": "support.lab_envs:Timed"},
        {"id": "support.lab_envs:Timed", "num_workers": 2},
        {"id": "support.lab_envs:Vector", "kwargs": {"name": "Timed", "mode": "SameStep"}},
        {"id": "support.lab_envs:Vector", "kwargs": {"name": "Timed", "mode": "SameStep"}, "own_process": True},
    ],
)
def test_objective_sees_what_the_environment_gave(environment, seen, caplog):
    learn(*start(PPO | {"environment": environment, "learner.objective": "support.algorithms:Asking"}), 2)
    assert len(seen) == 10 and caplog.text.count("info_keys has") == caplog.text.count("'typo'") == 1
    for steps in seen[5:]:
        times = steps.infos["time"]
        assert torch.equal(steps.raw_next_observations[:, 0], times) and torch.equal(
            steps.raw_observations[:, 0], times - 1
        )
        assert torch.equal(steps.terminated, times == 5) and (steps.rewards == 1).all()
        assert not steps.truncated.any() and not steps.infos["typo"].any()


def test_job_without_modules_unpickles_nothing():
    learner, _ = start(PPO)
    damaged, state = np.frombuffer(b"no pickle", np.uint8), learner.state()
    learner.load_state(state | {"objective_buffers": damaged, "optimizer_state": damaged})
    np.testing.assert_array_equal(learner.z, state["z"])
