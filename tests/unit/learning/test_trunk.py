"""Custom networks, and networks for observations with several parts."""

import gymnasium as gym
import numpy as np
import pytest
import torch
from support.learners import blocks_of, forward, gradient_of_loss, policy_for

from galampi.environments.spaces.observation_encoding import Encoding
from galampi.errors import UserError
from galampi.fast_paths.layers import LayerPass
from galampi.job import NetworkSettings
from galampi.learning.networks.architectures import has_large_convolutions
from galampi.learning.networks.trunk_pass import TrunkPass
from galampi.policies.onnx_graphs import EncodedGraph
from galampi.policies.safetensors_layout import arrange_tensors

PIXELS = gym.spaces.Box(0, 255, (4, 84, 84), np.uint8)
VECTOR = gym.spaces.Box(-1, 1, (3,), np.float32)
TWO_ACTIONS = gym.spaces.Discrete(2)
SMALL = gym.spaces.Box(0, 1, (10, 10, 6), np.bool_)
JOINED = gym.spaces.Dict(
    {
        "camera": gym.spaces.Box(0, 255, (40, 44, 3), np.uint8),
        "map": gym.spaces.Box(0.0, 1.0, (12, 12), np.float32),
        "arm": gym.spaces.Dict({"joints": gym.spaces.Box(-2, 2, (5,), np.float32)}),
        "gear": gym.spaces.Discrete(4),
    }
)


def make_policy(space, precision="float32", **settings):
    return policy_for(space, TWO_ACTIONS, precision=precision, **{"separate": False} | settings)


def loss_of(outputs, values, free):
    rows = torch.arange(1.0, len(values) + 1)
    return (rows * outputs.square().sum(-1)).sum() + (rows * (values - 1).square()).sum()


def pass_through(policy, observations):
    return *forward(policy, observations), gradient_of_loss(policy, observations, loss_of).numpy()


def observations_of(space, num):
    space.seed(0)
    encoding = Encoding(space)
    return np.concatenate([encoding(space.sample())[None].reshape(1, *encoding.shape) for _ in range(num)])


def test_unregistered_constant_is_refused_in_one_line():
    make_policy(VECTOR, kind="support.networks:Forgets")
    line = r"the network raises RuntimeError: .* in bfloat16 on cpu; if it holds constant tensors, register them"
    with pytest.raises(UserError, match=line) as error:
        make_policy(VECTOR, "bfloat16", kind="support.networks:Forgets")
    assert "\n" not in str(error.value)


@pytest.mark.parametrize(("precision", "tolerance"), [("float32", 1e-5), ("bfloat16", 0.05)])
def test_nature_network_matches_its_module_form(precision, tolerance):
    observations = np.random.default_rng(0).integers(0, 256, (64, 4, 84, 84), np.uint8)
    written = make_policy(PIXELS, precision)
    plain = make_policy(PIXELS, precision, kind="support.networks:nature")
    assert (type(written.trunk), type(plain.trunk)) == (LayerPass, TrunkPass)
    pairs = list(zip(plain.network.parameters(), written.network.parameters(), strict=True))
    for own, other in pairs:
        plain.vector.views[own].copy_(written.vector.views[other])
    plain.refresh()
    results = pass_through(written, observations), pass_through(plain, observations)
    for expected, found in list(zip(*results, strict=True))[:2]:
        torch.testing.assert_close(found, expected, rtol=0, atol=tolerance * expected.abs().max().item())
    # With bfloat16's 8 bits, each gradient is up to 3 % off the float32 gradient in the first layer.
    for own, other in pairs:
        expected = written.vector.gradients[other]
        assert (plain.vector.gradients[own] - expected).norm() <= tolerance * expected.norm()


def test_custom_network_gets_copies_of_its_kwargs():
    kwargs = {"widths": (6, 5), "more": {"widths": (4,)}}
    policy = make_policy(VECTOR, kind="support.networks:Stacked", kwargs=kwargs)
    assert [layer.out_features for layer in policy.network.trunks[0]] == [6, 5, 4]
    assert kwargs == {"widths": (6, 5), "more": {"widths": (4,)}}


@pytest.mark.promise
def test_custom_network_trains_on_the_flat_vector():
    policy = make_policy(VECTOR, kind="support.networks:Trunk", kwargs={"width": 7})
    reference = make_policy(VECTOR, kind="support.networks:Trunk", kwargs={"width": 7})
    observations = observations_of(VECTOR, 5)
    outputs, values, gradient = pass_through(policy, observations)

    module = reference.network.trunks[0]
    head = [block.requires_grad_() for block in blocks_of(reference)[-5:]]
    features = module(torch.from_numpy(observations))
    expected = features @ head[0].T + head[1], (features @ head[2].T + head[3]).squeeze(-1)
    torch.testing.assert_close(outputs, expected[0].detach())
    torch.testing.assert_close(values, expected[1].detach())
    loss_of(*expected, head[4]).backward()
    tensors = [*module.parameters(), *head[:4]]
    wanted = [torch.zeros_like(p) if p.grad is None else p.grad for p in tensors]
    assert [name for name, p in module.named_parameters() if p.grad is None] == [
        "unused",
        "frozen.weight",
        "frozen.bias",
    ]
    torch.testing.assert_close(torch.from_numpy(gradient), torch.cat([p.flatten() for p in wanted]))
    # The module computes with `z`, the vector that ranks average and optimizers change.
    policy.z -= 1e-3 * gradient
    policy.refresh()
    own = torch.cat([p.detach().flatten() for p in policy.network.trunks[0].parameters()])
    np.testing.assert_array_equal(own, policy.z[: own.numel()])
    after = pass_through(policy, observations)
    assert loss_of(*after[:2], None) < loss_of(outputs, values, None)


def test_sparse_and_dense_gradients_are_equal():
    observations = observations_of(VECTOR, 5)
    sparse, dense = (
        pass_through(make_policy(VECTOR, kind="support.networks:Embeds", kwargs={"sparse": sparse}), observations)[2]
        for sparse in (True, False)
    )
    assert np.any(dense[:8])
    np.testing.assert_allclose(sparse, dense, rtol=1e-6)


def test_custom_network_is_initialized_by_seed_only():
    torch.manual_seed(5)
    first = make_policy(VECTOR, kind="support.networks:Trunk").z
    drawn = torch.rand(1)
    torch.manual_seed(6)
    np.testing.assert_array_equal(make_policy(VECTOR, kind="support.networks:Trunk").z, first)
    assert not np.array_equal(make_policy(VECTOR, seed=2, kind="support.networks:Trunk").z, first)
    torch.manual_seed(5)
    assert torch.equal(torch.rand(1), drawn)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("nowhere:Trunk", r"module 'nowhere' cannot be imported"),
        ("support.networks:Absent", r"'support.networks' has no such class or function"),
        ("support.networks:Raises", r"building it raises ValueError: no width"),
        ("support.networks:text", r"returns a str; must return a torch\.nn\.Module"),
        ("support.networks:Counts", r"buffer 'norm\.num_batches_tracked' would be neither averaged nor saved"),
        ("support.networks:Double", r"parameter 'weight' has dtype torch\.float64"),
        ("support.networks:Sparse", r"buffer 'graph' has layout torch\.sparse_coo; must be a dense tensor"),
        ("support.networks:Images", r"of shape \[2, 3\] the network raises RuntimeError"),
        (
            "support.networks:Detached",
            r"returns features without a gradient, as after detach\(\), so its parameters",
        ),
        (
            "support.networks:Centred",
            r"the features of an observation depend on the rest of its batch, on chance or on earlier calls",
        ),
        ("support.networks:Social", r"one observation the network raises ValueError: Expected more than 1 value"),
        (
            "support.networks:Drops",
            r"on chance or on earlier calls; they must not, because training repeats",
        ),
        ("support.networks:Ages", r"on chance or on earlier calls"),
        (
            "support.networks:Overwrites",
            r"its backward pass raises RuntimeError: one of the variables needed",
        ),
        ("support.networks:Unflat", r"of shape \[2, 3\] the network returns \[1, 2, 3\]; must be \[2, width\]"),
    ],
)
def test_invalid_custom_networks_are_refused(name, message):
    with pytest.raises(UserError, match=message) as error:
        make_policy(VECTOR, kind=name)
    assert "\n" not in str(error.value)


@pytest.mark.parametrize(
    "space",
    [
        SMALL,
        gym.spaces.Box(0.0, 1.0, (3, 7, 9), np.float32),
        gym.spaces.Box(0.0, 1.0, (44, 40, 3), np.float32),
        PIXELS,
    ],
)
def test_small_images_get_smaller_convolutions(space):
    policy = make_policy(space)
    channels, height, width = Encoding(space).shape
    is_small = min(height, width) < 36
    expected = 16 * 9 * channels + 16 + 16 * (height - 2) * (width - 2) * 128 + 128 + 3 * 129
    assert (policy.z.size == expected) == is_small
    assert has_large_convolutions(NetworkSettings(), Encoding(space)) != is_small
    observations = observations_of(space, 4)
    outputs, values, _ = pass_through(policy, observations)
    wanted = policy.network(torch.from_numpy(observations).float() * Encoding(space).scale)
    torch.testing.assert_close(outputs, wanted[0].detach(), rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(values, wanted[1].detach().squeeze(-1), rtol=1e-4, atol=1e-5)


def test_observation_parts_have_separate_networks():
    policy = make_policy(JOINED, hidden_sizes=(5,))
    observations = observations_of(JOINED, 4)
    values = pass_through(policy, observations)[1]
    assert policy.network.policy.in_features == 512 + 128 + 5
    for part in Encoding(JOINED).parts:
        changed = observations.copy()
        changed[:, part.columns] += 0.5
        assert not torch.equal(pass_through(policy, changed)[1], values), part
    assert not has_large_convolutions(NetworkSettings(), Encoding(JOINED))
    assert len(list(make_policy(JOINED, kind="mlp").network.trunks.parameters())) == 4
    with pytest.raises(UserError, match="images of 12 x 12 are too small"):
        make_policy(JOINED, kind="cnn")


def test_random_constants_are_stored_with_the_policy():
    """A second module has different constants, from any random generator, until it loads the first module's."""
    np.random.seed(1)
    first, other = (make_policy(VECTOR, kind="support.networks:Drawn") for _ in range(2))
    observations = observations_of(VECTOR, 5)
    seen = [pass_through(policy, observations)[0] for policy in (first, other)]
    assert not torch.equal(*seen)
    assert not np.array_equal(first.constants.to_bytes(), other.constants.to_bytes())
    other.constants.load(first.constants.to_bytes())
    np.testing.assert_array_equal(first.constants.to_bytes(), other.constants.to_bytes())
    assert torch.equal(pass_through(other, observations)[0], seen[0])
    # Constants are stored unchanged at any compute precision, and complex constants stay complex.
    half = make_policy(VECTOR, "bfloat16", kind="support.networks:Drawn")
    half.constants.load(first.constants.to_bytes())
    np.testing.assert_array_equal(half.constants.to_bytes(), first.constants.to_bytes())
    assert half.network.trunks[0].turns.is_complex() and half.network.trunks[0].waves.dtype == torch.bfloat16
    assert half.network.trunks[0].even.tolist() == [True, False]
    assert torch.allclose(half.network.trunks[0].turns, first.network.trunks[0].turns)
    with pytest.raises(UserError, match=r"constants \(buffers\) of the network take 114 bytes; the stored ones take 3"):
        other.constants.load(np.zeros(3, np.uint8))
    # Loading also works if elements of a tensor share memory, or several modules share a constant.
    for precision in ("float32", "bfloat16"):
        shared = make_policy(VECTOR, precision, kind="support.networks:Shares").constants
        kept = shared.to_bytes()
        shared.load(kept + 0)
        np.testing.assert_array_equal(shared.to_bytes(), kept)
    # The built-in networks have no constants.
    assert not len(make_policy(VECTOR).constants.to_bytes())


@pytest.mark.parametrize("shape", [(4, 7, 7, 3), (7, 7, 3), (3, 7, 7), (2, 3, 7, 7)])
def test_flat_custom_network_gets_images_in_the_layout_of_the_space(shape):
    """A user without galampi can then pass the environment's observations to the network in their own layout."""
    space = gym.spaces.Box(0, 255, shape, np.uint8)
    policy = make_policy(space, kind="mlp")
    images = np.random.default_rng(0).integers(0, 256, (2, *shape), np.uint8)
    outputs = pass_through(policy, np.stack([Encoding(space)(image) for image in images]))[0]
    expected = EncodedGraph(policy)(torch.from_numpy(images.reshape(2, -1)) / 255)[0]
    tensors, x = arrange_tensors(policy.network), torch.from_numpy(images.reshape(2, -1)) / 255
    for name in ("trunk.1", "trunk.3"):
        x = torch.tanh(x @ tensors[f"{name}.weight"].T + tensors[f"{name}.bias"])
    torch.testing.assert_close(outputs, x @ tensors["policy.weight"].T, rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(outputs, expected.detach(), rtol=1e-4, atol=1e-5)


def test_hidden_sizes_need_an_mlp() -> None:
    both = gym.spaces.Dict({name: gym.spaces.Box(0, 255, (4, 84, 84), np.uint8) for name in "ab"})
    with pytest.raises(UserError, match=r"^network\.hidden_sizes does nothing: observations are images"):
        make_policy(both, kind="cnn", hidden_sizes=(32,))
    with_row = gym.spaces.Dict({**both.spaces, "row": VECTOR})
    assert make_policy(with_row, kind="cnn", hidden_sizes=(32,)).network.policy.in_features == 2 * 512 + 32
    images = gym.spaces.Box(0, 255, (4, 84, 84), np.uint8)
    with pytest.raises(UserError, match=r"^network\.hidden_sizes does nothing: observations are images"):
        make_policy(images, hidden_sizes=(32,))
    make_policy(images, kind="mlp", hidden_sizes=(32,))
