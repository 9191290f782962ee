"""The mean image and its factor."""

import gymnasium as gym
import numpy as np
import pytest
from support.learners import learn, on_policy_learner, start_learner

from galampi.errors import UserError
from galampi.job import dump_job, load_job, parse_job, resolve_presets
from galampi.learning.normalization.observation_moments import CLIP
from galampi.learning.vectors import lerp

IMAGE = gym.spaces.Box(0, 255, (1, 36, 36), np.uint8)
OWN_NETWORK = {"network.kind": "support.image_envs:Pixels"}


def make_learner(space=IMAGE, precision="float32", **settings):
    job = load_job(None, {"network.kind": "mlp"} | settings)
    arguments = {"total_simulators": 1, "seed": 1, "action_seed": 1, "device": "cpu", "precision": precision}
    return on_policy_learner(job, space, gym.spaces.Discrete(2), **arguments)


def observe(learner, observations):
    """Add one rollout of encoded observations to the statistics."""
    normalization = learner.policy.normalization
    if not normalization.is_initialized:
        normalization.initialize(observations)
    normalization.accumulate(observations)
    normalization.write_gradient()
    normalization.step(1.0)
    normalization.refresh()
    return learner


def network_input(learner, observations):
    out = learner.policy.trunk.new_activations(len(observations))[0]
    learner.policy.encode(observations, out)
    return out.float().numpy().reshape(len(observations), -1)


def blinking_images(num_images, height=10, seed=0):
    """Return a texture whose first `height` rows take random values."""
    rng = np.random.default_rng(seed)
    images = np.tile(np.random.default_rng(0).integers(0, 256, IMAGE.shape, np.uint8), (num_images, 1, 1, 1))
    images[:, :, :height] = rng.integers(0, 256, images[:, :, :height].shape)
    return images


def centered(images):
    """Return images minus their mean, with a root mean square of 0.25, as rows."""
    rows = (images - images.mean(axis=0)).reshape(len(images), -1)
    return 0.25 * rows / np.sqrt(np.mean(rows**2))


@pytest.mark.parametrize("dtype", [np.uint8, np.float32])
@pytest.mark.parametrize(("precision", "tolerance"), [("float32", 1e-5), ("bfloat16", 4e-3)])
def test_network_sees_the_difference_from_the_mean_image(dtype, precision, tolerance):
    images = blinking_images(20)
    learner = make_learner(gym.spaces.Box(0, 255, IMAGE.shape, dtype), precision)
    encoded = learner.policy.network.encoding.batch(images.astype(dtype))
    np.testing.assert_allclose(network_input(observe(learner, encoded), encoded), centered(images), atol=tolerance)


def test_convolutions_see_the_same_numbers_in_their_own_layout():
    images = blinking_images(20)
    learner = observe(make_learner(**{"network.kind": "cnn"}), images)
    expected = learner.policy.trunk.arrange(centered(images).astype(np.float32))
    assert not np.allclose(expected, centered(images))
    np.testing.assert_allclose(network_input(learner, images), expected, atol=1e-5)


def test_each_image_of_a_dict_has_its_own_factor():
    space = gym.spaces.Dict(a=IMAGE, b=gym.spaces.Box(-np.inf, np.inf, (1,)), c=IMAGE, d=gym.spaces.Discrete(2))
    learner = make_learner(space, **{"learner.normalize_observations": "auto"})
    parts = {"a": blinking_images(20), "b": 1e3 * np.arange(20.0)[:, None], "c": blinking_images(20, height=30)}
    encoded = learner.policy.network.encoding.stacked(parts | {"d": np.ones(20, int)}, 20)
    numbers = (parts["b"] - parts["b"].mean()) / parts["b"].std()
    expected = np.hstack([centered(parts["a"]), numbers, centered(parts["c"]), np.tile([0, 1], (20, 1))])
    np.testing.assert_allclose(network_input(observe(learner, encoded), encoded), expected, atol=1e-5)


def test_averaged_messages_have_the_statistics_of_both_ranks():
    """The ranks see different backgrounds, so a mean of their deviations would be too small."""
    own, other = blinking_images(20), 255 - blinking_images(20, seed=1)
    receiver, sender = make_learner(), make_learner()
    for learner, images in ((receiver, own), (sender, other)):
        learner.policy.normalization.initialize(own)
        observe(learner, images)
    lerp(receiver.message, sender.message, 0.5)
    receiver.policy.normalization.refresh()
    both = np.concatenate([own, other])
    np.testing.assert_allclose(network_input(receiver, both), centered(both), atol=1e-5)


def test_mean_image_does_not_travel_in_every_round():
    learner = make_learner()
    assert learner.message.size - learner.num_rare == learner.parameters.size < learner.z.size


def test_network_gets_next_to_nothing_before_the_mean_image_is_known():
    """The first observations may be far from the mean image."""
    images, learner = blinking_images(20), make_learner()
    learner.policy.normalization.initialize(np.zeros_like(images))
    assert np.abs(network_input(learner, images)).max() < 0.004


@pytest.mark.parametrize(
    ("settings", "padding"),
    [
        ({}, "first"),
        ({"environment.frame_padding": "zeros"}, "zeros"),
        ({"learner.center_images": False}, "zeros"),
        ({"network.kind": "support.image_envs:Pixels"}, "zeros"),
    ],
)
def test_only_centered_games_begin_without_black_frames(settings, padding):
    job = load_job(None, {"environment.id": "ALE/Pong-v5"} | settings)
    assert job.environment.frame_padding == parse_job(dump_job(job), "job.h5").environment.frame_padding == padding


def test_rare_bright_pixels_keep_their_order():
    images = np.zeros((100, *IMAGE.shape), np.uint8)
    images[:2, 0, 0, 0] = 200, 240
    seen = network_input(observe(make_learner(), images), images)
    assert 5 < seen[0, 0] < seen[1, 0] < CLIP


@pytest.mark.parametrize(
    ("settings", "is_centered"),
    [
        ({}, True),
        ({"learner.center_images": False}, False),
        (OWN_NETWORK, False),
        (OWN_NETWORK | {"learner.center_images": True}, True),
    ],
)
def test_own_networks_get_plain_pixels_unless_the_job_asks(settings, is_centered):
    images = blinking_images(20)
    expected = centered(images) if is_centered else images.reshape(20, -1)
    np.testing.assert_allclose(network_input(observe(make_learner(**settings), images), images), expected, atol=1e-5)


@pytest.mark.parametrize("shape", [(3,), (1, 35, 35)])
def test_center_images_needs_a_large_image(shape):
    with pytest.raises(UserError, match=r"^learner.center_images does nothing: observations of .* have no image of 36"):
        make_learner(gym.spaces.Box(0, 255, shape, np.uint8), **{"learner.center_images": True})


def train_on_corners(kwargs, num_env_steps, **settings):
    """Return the returns of all episodes; random play has 2.5, and the best 10."""
    job = load_job(None, {"environment.id": "support.image_envs:Corners", "environment.kwargs": kwargs} | settings)
    job = resolve_presets(job, has_large_images=True, num_simulators=16)
    learner, collector = start_learner(job)
    returns = []
    for _ in range(num_env_steps // (16 * job.learner.rollout_length)):
        rollout, episodes = collector.collect()
        returns += [episode.episodic_return for episode in episodes]
        for batch in learner.minibatches(rollout):
            learner.compute_gradient(batch)
            learner.apply_gradient(job.learner.learning_rate)
            learner.refresh()
    return np.array(returns)


@pytest.mark.more
@pytest.mark.parametrize("preset", ["a2c", "ppo"])
def test_image_that_never_changes_is_learnt_from(preset):
    assert train_on_corners({"has_square": False}, 4000, **{"learner.preset": preset})[-48:].mean() > 7


@pytest.mark.more
@pytest.mark.parametrize(
    ("kwargs", "num_env_steps", "settings"),
    [
        ({"background": "still"}, 5000, {}),
        ({"background": "still", "in_dict": True}, 5000, {"network.recurrent": "gru", "learner.gae_lambda": 0.5}),
        pytest.param({"background": "level"}, 14000, {}, marks=pytest.mark.slow),
        pytest.param({"background": "scrolling"}, 8000, {}, marks=pytest.mark.slow),
        pytest.param({"background": "flashing"}, 10000, {}, marks=pytest.mark.slow),
        pytest.param({"background": "noise"}, 16000, {}, marks=pytest.mark.slow),
    ],
)
def test_centered_images_are_learnt_sooner_than_plain_ones(kwargs, num_env_steps, settings):
    plain = train_on_corners(kwargs, num_env_steps, **settings, **{"learner.center_images": False})
    returns = train_on_corners(kwargs, num_env_steps, **settings)
    # The whole curves are compared, because both may end near the best return.
    assert returns.mean() > plain.mean()
    assert returns[-48:].mean() > 5


def with_block(background, contrast, dtype=np.uint8):
    """Return 16 plain images, half of which show a small block."""
    images = np.full((16, *IMAGE.shape), background, dtype)
    images[::2, :, :8, :8] += contrast
    return images


def test_mean_image_starts_anew_after_a_change_of_the_background():
    learner, night, day = make_learner(**{"learner.rollout_length": 32}), with_block(10, 80), with_block(170, 80)
    for images in [night] * 30 + [day] * 2:
        observe(learner, images)
    np.testing.assert_allclose(network_input(learner, day), centered(day), atol=1e-3)


def test_background_that_only_one_rank_sees_is_no_change():
    learners = [make_learner(**{"learner.rollout_length": 32}) for _ in range(2)]
    images = with_block(10, 80), with_block(170, 80)
    for learner in learners:
        learner.policy.normalization.initialize(images[0])
    for _ in range(40):
        learners[0].message[:] = learners[1].message[:] = (learners[0].message + learners[1].message) / 2
        for learner, own in zip(learners, images, strict=True):
            observe(learner, own)
    both = np.concatenate(images)
    np.testing.assert_allclose(network_input(learners[0], both), centered(both), atol=0.01)


@pytest.mark.parametrize(("high", "dtype"), [(65535, np.uint16), (10**7, np.int32), (1e5, np.float32)])
def test_wide_bounds_do_not_hide_the_contrast_except_in_stored_runs(high, dtype):
    def seen(high, **settings):
        learner = make_learner(gym.spaces.Box(0, high, IMAGE.shape, dtype), **settings)
        encoded = learner.policy.network.encoding.batch(with_block(800, 10, dtype))
        return network_input(observe(learner, encoded), encoded)

    np.testing.assert_allclose(seen(high), seen(1000), atol=1e-4)
    assert np.ptp(seen(high, **{"learner.amplify_faint_images": False})) == pytest.approx(100 / high, rel=0.01)


@pytest.mark.more
def test_policy_of_another_background_takes_no_step_until_its_images_are_centered():
    def start(gray):
        job = load_job(None, {"environment.id": "support.image_envs:Sky", "environment.kwargs.gray": gray})
        return start_learner(resolve_presets(job, has_large_images=True, num_simulators=16))

    night, (learner, collector) = start(0), start(150)
    learn(*night, 3)
    learner.load_state({"z": night[0].z})
    learn(learner, collector, 2)
    np.testing.assert_array_equal(learner.parameters, night[0].parameters)
    learn(learner, collector)
    assert learner.step_norm > 0
