"""Chooses between each definition and its fast path.

A fast path is taken only where it computes the same. Networks are recognised by their modules. Distribution,
objective and optimizer step are compared with their fast paths on random numbers, which takes a few milliseconds. So
a changed or patched definition takes effect.
"""

import logging
from collections.abc import Callable, Sequence
from itertools import zip_longest
from pkgutil import resolve_name

import numpy as np
import torch
from torch import Tensor, nn

from galampi.fast_paths.layers import LayerPass
from galampi.fast_paths.optimizer_step import take_step
from galampi.fast_paths.sampler import CompiledSampler, masked
from galampi.fast_paths.small_dense import SmallDense, Weights
from galampi.learning.actions.distributions import ActionDistribution
from galampi.learning.actions.sampler import Sampler
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.networks.architectures import FlattenChannelsLast, Layers
from galampi.learning.networks.trunk_pass import TrunkPass
from galampi.learning.optimizers import optimizer
from galampi.learning.policy import Backend

log = logging.getLogger(__name__)

NUM_ROWS = 256


class FastPaths(Backend):
    """Takes each fast path that computes the same as the plain code."""

    def trunk_pass(self, network: ActorCritic) -> type[TrunkPass]:
        """Return the class that runs the trunks: `LayerPass` if it has a layer for each of their modules."""
        return LayerPass if all(map(_has_known_layers, network.trunks)) else TrunkPass

    def head(self, module: nn.Linear) -> Callable[[np.ndarray], np.ndarray]:
        """Return a function that applies a head: `SmallDense` for a plain linear layer."""
        if type(module) is not nn.Linear or not is_plain(module):
            return super().head(module)
        weight, bias = module.weight.detach(), module.bias.detach()
        return SmallDense(Weights(weight, bias, torch.empty(0), torch.empty(0)), has_tanh=False)

    @torch.no_grad()
    def sampler(self, network: ActorCritic) -> type[Sampler]:
        """Return `CompiledSampler` if it has the distribution's mode and probabilities, and else `Sampler`."""
        module = network.distribution
        if type(module) is not ActionDistribution or module._forward_pre_hooks or module._forward_hooks:
            return Sampler
        compiled = CompiledSampler(network, torch.Generator().manual_seed(0))
        outputs, masks, samples = random_choices(network, compiled)
        distribution = network.distribution_of(
            torch.from_numpy(outputs), None if masks is None else torch.tensor(masks)
        )
        found = compiled.mode(outputs, masks), compiled.likelihood(masked(outputs, masks), samples)[0]
        expected = distribution.mode, distribution.log_prob(torch.from_numpy(samples))
        return CompiledSampler if agree("distribution", found, expected) else Sampler

    def optimizer_step(self) -> Callable[..., float]:
        """Return the function that takes a step of the built-in optimizers."""
        results = []
        steps: list[Callable[..., float]] = [take_step, optimizer.take_step]
        for step in steps:
            arrays = np.random.default_rng(0).standard_normal((4, NUM_ROWS), np.float32)
            arrays[3] **= 2
            step_norm = step(*arrays, 0.7, 0.9, 0.8, 0.3, 0.2, 0.1)
            results.append([arrays[0], *arrays[2:], np.asarray(step_norm)])
        agrees = agree("optimizer", results[0], [*map(torch.from_numpy, results[1])])
        return take_step if agrees else optimizer.take_step

    def of_learner[T](self, definition: T, fast_path: str) -> T:
        """Return a learner's own fast path if it agrees with the definition.

        Its method `compare` returns an instance, its results and the expected ones; None if it does not apply.
        """
        trial = resolve_name(fast_path).compare(definition)
        return trial[0] if trial and agree("objective", *trial[1:]) else definition


def _has_known_layers(trunk: nn.Module) -> bool:
    """Return whether a built-in trunk has any convolutions with ReLUs, a flattening, and activated linear layers."""
    if type(trunk) is not Layers or not all(is_plain(module, is_first=k == 0) for k, module in enumerate(trunk)):
        return False
    kinds: list[type] = [type(module) for module in trunk]
    flattenings: set[type] = {nn.Flatten, FlattenChannelsLast}
    while kinds[:2] == [nn.Conv2d, nn.ReLU]:
        kinds, flattenings = kinds[2:], {FlattenChannelsLast}
    dense = set(zip_longest(kinds[1::2], kinds[2::2]))
    return bool(dense) and kinds[0] in flattenings and dense <= {(nn.Linear, nn.ReLU), (nn.Linear, nn.Tanh)}


def is_plain(module: nn.Module, *, is_first: bool = False) -> bool:
    """Return whether a module is trained, has no hook, and has a form that the fast paths know."""
    if isinstance(module, nn.Conv2d):
        (kernel, _), (stride, _) = module.kernel_size, module.stride
        form = module.kernel_size, module.stride, module.padding, module.dilation, module.groups
        has_patches = not is_first or (stride in (1, 2, 4) and kernel % stride == 0)
        if form != ((kernel, kernel), (stride, stride), (0, 0), (1, 1), 1) or not has_patches:
            return False
    is_trained = all(each.requires_grad for each in module.parameters())
    return is_trained and getattr(module, "bias", True) is not None and not module._forward_hooks


def random_choices(network: ActorCritic, compiled: CompiledSampler) -> tuple[np.ndarray, np.ndarray | None, np.ndarray]:
    """Return random outputs of the policy head, masks if actions have choices, and samples."""
    generator = np.random.default_rng(0)
    outputs = 2 * generator.standard_normal((NUM_ROWS, network.policy.out_features), np.float32)
    num_logits = int(network.actuation.sizes.sum())
    masks = (generator.random(outputs.shape) < 0.8) | (np.arange(outputs.shape[1]) >= num_logits)
    compiled.begin(1, NUM_ROWS)
    return outputs, masks if num_logits else None, compiled.draw(0, outputs, masks)


def agree(name: str, found: Sequence[np.ndarray], expected: Sequence[Tensor]) -> bool:
    """Return whether a fast path's results equal the definition's, but for the rounding of sums of terms up to 1."""
    for own, tensor in zip(found, expected, strict=True):
        other = tensor.detach().numpy()
        tolerance = 1e-4 * np.abs(np.nan_to_num(other)).max(initial=0.01 if other.ndim else 1)
        if own.shape != other.shape or not np.allclose(own, other, rtol=0, atol=tolerance, equal_nan=True):
            log.info("the %s differs from its fast path, and runs in plain torch", name)
            return False
    return True
