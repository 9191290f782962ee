"""Learner: loss and gradient against torch, and saved states."""

import gymnasium as gym
import numpy as np
import pytest
import torch
from support.learners import blocks_of, on_policy_learner, seen_by, start_learner

from galampi.algorithms import build
from galampi.algorithms.on_policy.settings import OnPolicySettings
from galampi.environments import make_simulators
from galampi.errors import UserError
from galampi.job import load_job, parse_job, resolve_presets
from galampi.learning.networks import choose_device
from galampi.learning.networks.choose_device import gains_from_gpu, resolve_device, resolve_precision
from galampi.learning.rollouts.collector import RolloutCollector
from galampi.learning.rollouts.rollout import Rollout
from galampi.learning.vectors import lerp

PIXELS = gym.spaces.Box(0, 255, (4, 84, 84), np.uint8)
VECTOR = gym.spaces.Box(-1, 1, (3,), np.float32)
FOUR_ACTIONS = gym.spaces.Discrete(4)
CONTINUOUS = gym.spaces.Box(-2, 2, (2,), np.float32)


def make_job(**settings):
    settings = {"environment__id": "ALE/Pong-v5"} | settings  # Rewards are then clipped, and not normalised.
    return parse_job("", "test", {key.replace("__", "."): str(value) for key, value in settings.items()})


def make_learner(
    observation_space=VECTOR,
    action_space=FOUR_ACTIONS,
    *,
    precision="float32",
    total_simulators=16,
    action_seed=7,
    num_ranks=1,
    **settings,
):
    return on_policy_learner(
        make_job(**settings),
        observation_space,
        action_space,
        total_simulators=total_simulators,
        seed=1,
        action_seed=action_seed,
        device="cpu",
        precision=precision,
        num_ranks=num_ranks,
    )


def make_rollout(learner, seed, num_steps=5, num_envs=4, action_space=FOUR_ACTIONS, pixels=False):
    """Return a random rollout with terminations, truncations and their reset rows."""
    rng = np.random.default_rng(seed)
    activations = learner.policy.trunk.new_activations(num_steps + 1, num_envs)
    shape = (num_steps + 1, num_envs, *((4, 84, 84) if pixels else (3,)))
    observations = rng.integers(0, 256, shape, np.uint8) if pixels else rng.normal(size=shape)
    for each, row in zip(observations, activations[0], strict=True):
        learner.policy.encode(each, row)
    shape = (num_steps, num_envs)
    terminated, truncated, valid = np.zeros(shape, bool), np.zeros(shape, bool), np.ones(shape, bool)
    terminated[1, 0] = truncated[2, 1] = terminated[4, 2] = truncated[4, 3] = True
    valid[2, 0] = valid[3, 1] = valid[0, 2] = False
    discrete = isinstance(action_space, gym.spaces.Discrete)
    return Rollout(
        observations,
        activations,
        rng.integers(0, 4, shape) if discrete else rng.normal(size=(*shape, 2)).astype(np.float32),
        rng.normal(size=shape).astype(np.float32),
        np.zeros((num_steps + 1, num_envs), np.float32),
        terminated,
        truncated,
        valid,
    )


def concatenated(rollouts):
    """Join rollouts along the simulator axis."""
    joined = {
        name: np.concatenate([getattr(r, name) for r in rollouts], axis=1)
        for name in ("observations", "actions", "rewards", "values", "terminated", "truncated", "valid")
    }
    layers = zip(*(r.activations for r in rollouts), strict=True)
    return Rollout(activations=[np.concatenate(layer, axis=1) for layer in layers], **joined)


def gradient_of(learner, rollout):
    losses = learner.compute_gradient(next(learner.minibatches(seen_by(learner, rollout))))
    return learner.gradient[: learner.parameters.size].copy(), losses


def close(found, expected):
    """Assert that two sums are equal up to rounding errors, which scale with the terms rather than the sum."""
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-4 * np.abs(expected).max())


@pytest.mark.parametrize("action_space", [FOUR_ACTIONS, CONTINUOUS])
def test_gradient_matches_the_a2c_loss(action_space):
    """The reference is computed row by row with torch's layers, distributions and autograd."""
    learner = make_learner(action_space=action_space, learner__entropy_coefficient=0.3, network__separate="false")
    rollout = make_rollout(learner, seed=0, action_space=action_space)
    gradient, losses = gradient_of(learner, rollout)

    blocks = [block.requires_grad_() for block in blocks_of(learner.policy)]
    first, first_bias, second, second_bias, policy, policy_bias, critic, critic_bias, log_std = blocks
    features = torch.tanh(
        torch.tanh(torch.tensor(rollout.activations[0]) @ first.T + first_bias) @ second.T + second_bias
    )
    outputs, values = features @ policy.T + policy_bias, (features @ critic.T + critic_bias).squeeze(-1)
    policy_terms, value_terms, entropies = [], [], []
    for t, b in zip(*np.nonzero(rollout.valid), strict=True):
        target, discount = 0.0, 1.0
        for k in range(t, 5):
            target += discount * float(rollout.rewards[k, b].clip(-1, 1))
            discount *= 0.99
            if rollout.terminated[k, b]:
                break
            if rollout.truncated[k, b] or k == 4:
                target += discount * values[k + 1, b].item()
                break
        action = torch.as_tensor(rollout.actions[t, b])
        if action_space is FOUR_ACTIONS:
            distribution = torch.distributions.Categorical(logits=outputs[t, b])
        else:
            normal = torch.distributions.Normal(outputs[t, b], log_std.exp())
            distribution = torch.distributions.Independent(normal, 1)
        policy_terms.append(-distribution.log_prob(action) * (target - values[t, b].item()))
        value_terms.append((target - values[t, b]) ** 2)
        entropies.append(distribution.entropy())
    means = [torch.stack(terms).mean() for terms in (policy_terms, value_terms, entropies)]
    expected = torch.autograd.grad(means[0] + 0.5 * means[1] - 0.3 * means[2], blocks, materialize_grads=True)
    close(gradient, torch.cat([block.flatten() for block in expected]).detach().numpy())
    close(losses[:3], [m.item() for m in means])


@pytest.mark.more
@pytest.mark.parametrize(("num_envs", "precision", "tolerance"), [(4, "float32", 1e-4), (4, "bfloat16", 0.02)])
def test_training_reuses_the_activations_of_acting(num_envs, precision, tolerance):
    """The stored pass, in T batches of B, equals a fresh one over the whole batch."""
    job = make_job(environment__id="ALE/Breakout-v5", environment__num_envs=num_envs)
    simulators = make_simulators(job.environment, seed=1, num_threads=1, life_ends_return=True)
    learner = make_learner(PIXELS, FOUR_ACTIONS, precision=precision, environment__num_envs=num_envs)
    collector = RolloutCollector(job, simulators, learner.policy)
    collector.collect()
    rollout, _ = collector.collect()
    learner.compute_gradient(next(learner.minibatches(rollout)))
    stored = learner.gradient[: learner.parameters.size].copy()
    fresh, _ = gradient_of(learner, rollout)
    assert np.linalg.norm(stored - fresh) <= tolerance * np.linalg.norm(fresh)


@pytest.mark.parametrize("action_space", [FOUR_ACTIONS, CONTINUOUS])
def test_reset_rows_do_not_affect_the_gradient(action_space):
    learner = make_learner(action_space=action_space)
    rollout = make_rollout(learner, seed=0, action_space=action_space)
    expected, losses = gradient_of(learner, rollout)
    changed = make_rollout(learner, seed=0, action_space=action_space)
    others = make_rollout(learner, seed=1, action_space=action_space)
    resets = ~rollout.valid
    changed.rewards[resets] = 1e3
    changed.actions[resets] = others.actions[resets]
    # Row 3 of simulator 1 gives the bootstrap value of a truncation. The inputs of the other reset rows are unused.
    for t, b in ((2, 0), (0, 2)):
        changed.activations[0][t, b] = 5.0
    gradient, changed_losses = gradient_of(learner, changed)
    close(gradient, expected)
    close(changed_losses[:3], losses[:3])


def test_gradient_is_divided_by_the_number_of_valid_rows():
    learner = make_learner()
    rollout = make_rollout(learner, seed=0)
    expected, _ = gradient_of(learner, rollout)
    nothing = make_rollout(learner, seed=1)
    nothing.valid[:] = False
    gradient, _ = gradient_of(learner, concatenated([rollout, nothing]))
    close(gradient, expected)


def test_rollout_without_valid_rows_has_no_gradient():
    learner = make_learner()
    nothing = make_rollout(learner, seed=1)
    nothing.valid[:] = False
    gradient, losses = gradient_of(learner, nothing)
    assert not gradient.any() and np.isnan(losses[:3]).all()


def test_gradient_of_a_joint_batch_is_the_mean_gradient():
    """An allreduce of gradients relies on this property."""
    learner = make_learner()
    rollouts = [make_rollout(learner, seed) for seed in range(3)]
    gradients = [gradient_of(learner, rollout)[0] for rollout in rollouts]
    joint, _ = gradient_of(learner, concatenated(rollouts))
    close(joint, np.mean(gradients, axis=0))


@pytest.mark.promise
def test_bfloat16_gradient_equals_float32_to_rounding():
    gradients = []
    for precision in ("float32", "bfloat16"):
        learner = make_learner(PIXELS, precision=precision)
        gradient, _ = gradient_of(learner, make_rollout(learner, seed=0, num_envs=16, pixels=True))
        gradients.append(gradient)
        assert learner.z.dtype == learner.gradient.dtype == np.float32
    # Noise images give sums of many cancelling terms, the worst case for bfloat16's 8 bits.
    assert np.linalg.norm(gradients[1] - gradients[0]) < 0.1 * np.linalg.norm(gradients[0])


@pytest.mark.parametrize(("gradient", "clipped"), [([3, 4], [0.3, 0.4]), ([0.1, 0.2], [0.1, 0.2])])
def test_clip_by_norm(gradient, clipped):
    learner = make_learner(learner__max_grad_norm=0.5, learner__optimizer="rmsprop", learner__rmsprop_momentum=0.9)
    learner.gradient[:] = 0
    learner.gradient[:2] = gradient
    assert learner.apply_gradient(0.1) == pytest.approx(np.linalg.norm(gradient))
    np.testing.assert_allclose(learner.state()["average"][:2], 0.1 * np.array(clipped), rtol=1e-6)


def test_infinite_gradient_raises():
    learner = make_learner()
    z = learner.z.copy()
    learner.gradient[3] = np.nan
    with pytest.raises(UserError, match="gradient is nan: training has diverged"):
        learner.apply_gradient(0.1)
    np.testing.assert_array_equal(learner.z, z)


@pytest.mark.parametrize(
    ("scaling", "schedule", "progress", "expected"),
    [
        ("sqrt", "constant", 0.5, 7e-4 * 2),
        ("none", "constant", 0.5, 7e-4),
        ("sqrt", "linear", 0.25, 7e-4 * 2 * 0.75),
        ("none", "linear", 1.0, 0.0),
    ],
)
def test_learning_rate_rules(scaling, schedule, progress, expected):
    learner = make_learner(
        total_simulators=64, learner__learning_rate_scaling=scaling, learner__learning_rate_schedule=schedule
    )
    assert learner.learning_rate(progress) == pytest.approx(expected)


def train(learner, collector, num_updates):
    for _ in range(num_updates):
        rollout, _ = collector.collect()
        learner.compute_gradient(next(learner.minibatches(rollout)))
        learner.apply_gradient(1e-3)
        learner.refresh()


def start(environment_id, precision="float32", action_seed=7, **settings):
    job = make_job(environment__id=environment_id, environment__num_envs=2, **settings)
    simulators = make_simulators(job.environment, seed=1, num_threads=1, life_ends_return="auto")
    learner = make_learner(
        simulators.single_observation_space,
        simulators.single_action_space,
        precision=precision,
        action_seed=action_seed,
        environment__id=environment_id,
        **settings,
    )
    return learner, RolloutCollector(job, simulators, learner.policy)


@pytest.mark.more
@pytest.mark.parametrize(
    ("environment_id", "precision", "num_updates"),
    [("ALE/Breakout-v5", "bfloat16", 8), ("CartPole-v1", "float32", 50), ("Pendulum-v1", "float32", 50)],
)
def test_learner_is_reproducible_by_seed(environment_id, precision, num_updates):
    results = []
    for action_seed in ((1, 0), (1, 0), (1, 1)):
        learner, collector = start(environment_id, precision, action_seed)
        initial = learner.z.tobytes()
        train(learner, collector, num_updates)
        results.append((initial, learner.z.tobytes()))
    assert results[0] == results[1]
    assert results[0][0] == results[2][0] and results[0][1] != results[2][1]


@pytest.mark.parametrize(("schedule", "expected"), [("constant", 0.3), ("linear", 0.3 * 0.75)])
def test_entropy_coefficient_can_decay(schedule, expected):
    settings = {"learner__entropy_coefficient": 0.3, "learner__entropy_coefficient_schedule": schedule}
    learner, constant = make_learner(**settings), make_learner(learner__entropy_coefficient=expected)
    learner.compute_gradient(next(learner.minibatches(make_rollout(learner, seed=0))), fraction_done=0.25)
    constant.compute_gradient(next(constant.minibatches(make_rollout(constant, seed=0))), fraction_done=0.25)
    close(learner.gradient, constant.gradient)
    if schedule == "linear":
        assert OnPolicySettings(entropy_coefficient_schedule=schedule).scheduled_entropy_coefficient(1.0) == 0


@pytest.mark.parametrize("optimizer", ["rmsprop", "rmsprop-tf", "adam"])
def test_loaded_state_continues_like_the_saved_learner(optimizer):
    saved = make_learner(learner__optimizer=optimizer)
    loaded = make_learner(learner__optimizer=optimizer, action_seed=99)
    saved.policy.sampler.begin(3, 1)
    for seed in range(3):
        saved.compute_gradient(next(saved.minibatches(make_rollout(saved, seed))))
        saved.apply_gradient(1e-2)
        saved.refresh()
    loaded.load_state(saved.state())
    ends = []
    for learner in (saved, loaded):
        for seed in range(3, 6):
            learner.compute_gradient(next(learner.minibatches(make_rollout(learner, seed))))
            learner.apply_gradient(1e-2)
            learner.refresh()
        drawn = torch.rand(8, generator=learner.policy.generator).numpy()
        ends.append((learner.z.tobytes(), learner.state()["square_avg"].tobytes(), drawn.tobytes()))
    assert ends[0] == ends[1]


def test_learner_state_is_a_copy():
    learner = make_learner()
    state = learner.state()
    before = state["z"].copy()
    learner.z += 1
    np.testing.assert_array_equal(state["z"], before)


def test_state_of_another_network_is_refused():
    small = make_learner(network__hidden_sizes="[4]")
    with pytest.raises(UserError, match=r"the checkpoint holds \d+ parameters and statistics; this job needs \d+"):
        make_learner().load_state(small.state())


def test_missing_gpu_is_refused_in_one_line(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert resolve_device("auto") == resolve_device("cpu") == "cpu"
    with pytest.raises(UserError, match="device is 'cuda'"):
        resolve_device("cuda")


def test_ranks_use_gpus_in_turn(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "init", lambda: None)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch, "ones", lambda size, device: torch.zeros(size))
    assert [resolve_device("auto", local_rank=i) for i in range(3)] == ["cuda:0", "cuda:1", "cuda:0"]


def test_auto_precision_depends_on_the_processor(monkeypatch):
    for fast, expected in ((True, "bfloat16"), (False, "float32")):
        monkeypatch.setattr(choose_device, "has_fast_bfloat16", lambda fast=fast: fast)
        assert resolve_precision("auto", "cpu", convolutions=True) == expected
        assert resolve_precision("float32", "cpu", convolutions=True) == "float32"
        # bfloat16 is no faster without convolutions.
        assert resolve_precision("auto", "cpu", convolutions=False) == "float32"
        assert resolve_precision("bfloat16", "cpu", convolutions=False) == "bfloat16"


def test_learner_solves_cartpole():
    job = make_job(
        environment__id="CartPole-v1",
        learner__rollout_length=32,
        learner__gae_lambda=0.95,
        learner__learning_rate=2e-3,
        learner__entropy_coefficient=0,
        learner__reward_scale=0.02,
    )
    learner, collector = start_learner(job)
    returns = []
    for _ in range(140):
        rollout, episodes = collector.collect()
        returns += [episode.episodic_return for episode in episodes]
        learner.compute_gradient(next(learner.minibatches(rollout)))
        learner.apply_gradient(learner.learning_rate(0))
        learner.refresh()
    assert np.mean(returns[:50]) < 40
    assert np.convolve(returns, np.full(50, 1 / 50)).max() > 150


@pytest.mark.parametrize("num_ranks", [1, 4])
@pytest.mark.parametrize(
    ("settings", "decay"), [({}, 0.9), ({"learner__optimizer": "rmsprop", "learner__rmsprop_momentum": 0}, 0.0)]
)
def test_momentum_spreads_a_gradient_over_later_steps_also_after_a_resume(num_ranks, settings, decay):
    saved, resumed = (make_learner(num_ranks=num_ranks, **settings) for _ in range(2))
    saved.z[0], saved.gradient[0] = 0, 0.1
    saved.apply_gradient(1e-3)
    resumed.load_state(saved.state())
    resumed.apply_gradient(1e-3)
    # The second gradient is 0, so the mean square falls by rmsprop_alpha.
    assert resumed.z[0] / saved.z[0] == pytest.approx(1 + decay / 0.99**0.5, rel=1e-4)


@pytest.mark.parametrize(("num_ranks", "num_epochs", "has_moments"), [(1, 2, False), (4, 1, False), (4, 2, True)])
def test_message_of_ppo_holds_both_moments_if_steps_match_allreduce(num_ranks, num_epochs, has_moments):
    learner = make_learner(num_ranks=num_ranks, learner__num_epochs=num_epochs)
    learner.message[:] = 7
    state = learner.state()
    assert (state["z"] == 7).all() and (state["advantage_moments"] == 7).all()
    assert [(state[name] == 7).all() for name in ("average", "square_avg")] == [has_moments] * 2
    assert learner.message.size - learner.num_exact == learner.parameters.size


def test_gradient_that_only_another_rank_has_seen_gives_no_huge_step():
    sender, receiver = (make_learner(num_ranks=4, learner__preset="ppo") for _ in range(2))
    sender.gradient[0] = 0.1
    sender.apply_gradient(1e-3)
    lerp(receiver.message, sender.message, 0.5)
    before = receiver.z[0]
    receiver.apply_gradient(1e-3)
    # Adam's first step is the learning rate over r = 1 / 2.
    assert 0 < before - receiver.z[0] < 2e-3


def test_checkpoint_without_momentum_continues_with_none():
    state = make_learner(learner__optimizer="rmsprop", learner__rmsprop_momentum=0).state()
    del state["advantage_moments"]
    learner = make_learner()
    learner.load_state(state | {"square_avg": state["square_avg"] + 1})
    assert not learner.state()["average"].any() and (learner.state()["square_avg"] > 1).all()


@pytest.mark.parametrize(
    ("space", "settings", "unmoved"),
    [
        (PIXELS, {"learner__centralize_gradients": "auto"}, [0, 2, 4, 6]),
        (PIXELS, {"learner__centralize_gradients": "auto", "learner__optimizer": "adam"}, []),
        (VECTOR, {"learner__centralize_gradients": "auto"}, []),
        (VECTOR, {"learner__centralize_gradients": "true"}, [0, 2, 4, 6]),
    ],
)
def test_centralized_gradient_does_not_move_all_weights_of_a_unit_together(space, settings, unmoved):
    learner = make_learner(space, learner__center_steps="false", **settings)
    before = blocks_of(learner.policy)
    for view in learner.policy.vector.gradients.values():
        # One gradient for all weights of a unit, and another for the next unit.
        view.movedim(0, -1)[:] = 1 + torch.arange(len(view)) % 2
    learner.apply_gradient(1e-3)
    pairs = enumerate(zip(before, blocks_of(learner.policy), strict=True))
    assert [k for k, (old, new) in pairs if old.numel() and torch.equal(old, new)] == unmoved


@pytest.mark.parametrize("num_ranks", [1, 4])
def test_weights_without_a_gradient_do_not_drift(num_ranks):
    learner = make_learner(PIXELS, num_ranks=num_ranks, learner__center_steps="false")
    before = learner.parameters.copy()
    has_gradient = np.arange(before.size) % 2 == 0
    learner.gradient[: before.size] = has_gradient
    learner.apply_gradient(1e-3)
    np.testing.assert_array_equal(learner.parameters != before, has_gradient)


@pytest.mark.parametrize(
    ("settings", "value", "limit"),
    [
        ({"learner__clip_rewards": "true"}, 150, None),
        ({"learner__clip_rewards": "true"}, -2000, 100),
        ({"learner__normalize_returns": "true"}, 20000, None),
        ({"learner__normalize_returns": "true"}, 200000, 10000),
        ({"learner__normalize_returns": "false", "learner__clip_rewards": "false"}, 1e9, None),
        ({"learner__clip_rewards": "true", "learner__gamma": 1}, 1e9, None),
    ],
)
def test_value_that_no_rewards_explain_gives_one_warning(caplog, settings, value, limit):
    learner = make_learner(**settings)
    rollout = make_rollout(learner, 0)
    rollout.values[0, 0] = value
    for _ in range(2):
        next(learner.minibatches(rollout))
        learner.statistics()
    assert [f"cannot exceed {limit};" in message for message in caplog.messages] == ([True] if limit else [])


@pytest.mark.parametrize(
    ("space", "settings", "expected"),
    [
        (VECTOR, {}, "cpu"),
        (VECTOR, {"device": "cuda"}, "cuda:0"),
        (VECTOR, {"network__hidden_sizes": "[1024, 1024]"}, "cuda:0"),
        (VECTOR, {"network__hidden_sizes": "[1024, 1024]", "environment__num_envs": 1}, "cpu"),
        (VECTOR, {"network__recurrent": "gru"}, "cpu"),
        (PIXELS, {}, "cuda:0"),
    ],
)
def test_small_network_stays_on_the_processor(monkeypatch, space, settings, expected):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "init", lambda: None)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(choose_device, "explain_unusable_gpu", lambda rank: "")
    job = make_job(**settings)
    assert resolve_device(job.device, 0, lambda: gains_from_gpu(job, (space, gym.spaces.Discrete(2)))) == expected


def test_recurrent_layers_of_an_own_network_allow_the_backward_pass_of_cudnn():
    trunk = make_learner(network__kind="support.networks:Scans").policy.network.trunks[0]
    assert (trunk.training, trunk.cell.training, trunk.cell.dropout) == (False, True, 0)


def test_default_messages_of_an_atari_game_have_at_most_10_mb_in_an_update():
    job = resolve_presets(load_job("pong-machado"), has_large_images=True, num_simulators=64)
    spaces = gym.spaces.Box(0, 255, (4, 84, 84), np.uint8), gym.spaces.Discrete(18)
    learner = build.make_learner(job, spaces, num_ranks=16)
    num_rounds = job.gossip.count_rounds(16, learner.max_rounds)
    assert num_rounds == 5 and learner.message.nbytes + 4 * learner.parameters.nbytes <= 10e6
