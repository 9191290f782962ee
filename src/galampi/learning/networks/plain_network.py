"""The network of a policy as standard torch modules, for programs without galampi."""

import copy
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from galampi.job import NetworkSettings
from galampi.learning.networks.actor_critic import Heads
from galampi.learning.networks.layers import BuiltInLayer, Convolution, as_modules
from galampi.learning.networks.modules import ModuleLayer, MultiInput
from galampi.learning.networks.recurrence import Cell, advance
from galampi.learning.networks.trunk import Trunk
from galampi.learning.normalization import CLIP
from galampi.learning.policy import TrainablePolicy
from galampi.learning.torch_switches import with_default_switches


class PlainNetwork(nn.Module):
    """Policy and value with torch's layouts: images `[N, channels, height, width]`, weights `[out, in, height, width]`.

    Separate layers for policy and value become one block-diagonal layer of twice the width, so that the same few lines
    of code can rebuild every exported policy.

    Attributes:
        trunk: Network from observations to features.
        input_scale: Factor by which the caller multiplies encoded observations.
        observation_mean: [*input shape] mean of the observations; None without normalisation.
        observation_std: [*input shape] standard deviation of the observations.
        recurrent: Recurrent cell, or None.
        policy: Policy head: logits of discrete actions, or means of continuous ones.
        value: Value head.
        log_std: [k] log standard deviations of continuous actions; None for discrete ones.
    """

    @with_default_switches
    def __init__(self, policy: TrainablePolicy) -> None:
        """Copy the network of a policy, in float32 on the host."""
        super().__init__()
        mean = std = None
        # Large images of bytes come scaled to [0, 1], whether or not they are centred.
        self.input_scale = policy.encoding.scale if policy.normalization.normalized.images else policy.trunk.input_scale
        if (statistics := policy.normalization.observation_statistics()) is not None:
            mean, std = (torch.from_numpy(policy.trunk.in_input_layout(each) * self.input_scale) for each in statistics)
        self.observation_mean: Tensor | None
        self.observation_std: Tensor | None
        self.register_buffer("observation_mean", mean)
        self.register_buffer("observation_std", std)
        blocks = iter(policy.parameters.blocks())
        self.trunk = _trunk_module(policy.trunk, blocks)
        num_networks = len(policy.trunk.networks)
        # Without a layer, both networks have the observations as features.
        share_input = num_networks == 1 or not policy.trunk.blocks
        self.recurrent = None
        if policy.recurrence is not None:
            self.recurrent = _recurrent_cell(policy.recurrence.cells, blocks, share_input)
            share_input = num_networks == 1
        heads = Heads(*blocks)
        weight = _join([heads.policy_weight, heads.value_weight], share_input)
        self.policy, self.value = (nn.Linear(weight.shape[1], size) for size in (len(heads.policy_bias), 1))
        _fill(self.policy.parameters(), [weight[:-1], heads.policy_bias])
        _fill(self.value.parameters(), [weight[-1:], heads.value_bias])
        self.log_std = nn.Parameter(heads.log_std) if len(heads.log_std) else None

    def forward(self, observations: Tensor, state: Tensor | None = None) -> tuple[Tensor, ...]:
        """Return outputs of the policy head [N, outputs] and values [N, 1] for observations of the trunk.

        A recurrent network takes the hidden states [N, S], and also returns the new ones.
        """
        if self.observation_mean is not None and self.observation_std is not None:
            observations = ((observations - self.observation_mean) / self.observation_std).clamp(-CLIP, CLIP)
        features = self.trunk(observations)
        if self.recurrent is None or state is None:
            return self.policy(features), self.value(features)
        (features,), state = advance([self.recurrent], [features], state)
        return self.policy(features), self.value(features), state


class Parallel(nn.Module):
    """Two networks over the same observations; their features are concatenated."""

    def __init__(self, policy: nn.Module, value: nn.Module) -> None:
        super().__init__()
        self.policy, self.value = policy, value

    def forward(self, observations: Tensor) -> Tensor:
        """Return features [N, width] of observations [N, ...]."""
        return torch.cat([self.policy(observations), self.value(observations)], 1)


def describe_trunk(trunk: nn.Module, network: NetworkSettings) -> Any:
    """Return a JSON description from which the trunk of a `PlainNetwork` can be rebuilt.

    Built-in layers are a list of modules, each with its name in `torch.nn` and its arguments.
    """
    if isinstance(trunk, Parallel):
        return {"policy": describe_trunk(trunk.policy, network), "value": describe_trunk(trunk.value, network)}
    if ":" in network.kind:
        return network.model_dump(include={"kind", "kwargs"})
    if not isinstance(trunk, MultiInput):
        return _describe_layers(trunk.children())
    description: dict[str, Any] = {
        "images": [
            {
                "part": part.name,
                "columns": _start_and_stop(part.columns),
                "shape": part.shape,
                "modules": _describe_layers(each.children()),
            }
            for part, each in zip(trunk.image_parts, trunk.images, strict=True)
        ]
    }
    if trunk.vectors is not None:
        columns = [_start_and_stop(part.columns) for part in trunk.vector_parts]
        description["vectors"] = {"columns": columns, "modules": _describe_layers(trunk.vectors.children())}
    return description


def _describe_layers(modules: Iterable[nn.Module]) -> list[list[Any]]:
    description: list[list[Any]] = []
    for module in modules:
        sizes: list[int] = []
        if isinstance(module, nn.Conv2d):
            sizes = [module.in_channels, module.out_channels, module.kernel_size[0], module.stride[0]]
        elif isinstance(module, nn.Linear):
            sizes = [module.in_features, module.out_features]
        description.append([type(module).__name__, *sizes])
    return description


def _start_and_stop(columns: slice) -> list[int]:
    return [columns.start, columns.stop]


def _trunk_module(trunk: Trunk, blocks: Iterator[Tensor]) -> nn.Module:
    """Return a trunk as one torch module, and consume its parameters from `blocks`."""
    num_networks = len(trunk.networks)
    weights = [list(islice(blocks, len(trunk.blocks) // num_networks)) for _ in trunk.networks]
    modules = [copy.deepcopy(each.module) for own in trunk.networks for each in own if isinstance(each, ModuleLayer)]
    if modules:
        return Parallel(*modules) if num_networks > 1 else modules[0]
    layers = [layer for layer in trunk.networks[0] if isinstance(layer, BuiltInLayer)]
    joined = as_modules(layers, num_networks)
    parts = zip(*(_in_torch_layout(layers, own, trunk.input_order) for own in weights), strict=True)
    _fill(joined.parameters(), [_join(part, k == 0) for k, part in enumerate(parts)])
    return joined


def _recurrent_cell(cells: Sequence[Cell], blocks: Iterator[Tensor], share_input: bool) -> Cell:
    """Merge the recurrent cells of a policy into one, and consume their parameters from `blocks`."""
    num_features = cells[0].input_size if share_input else sum(cell.input_size for cell in cells)
    joined = type(cells[0])(num_features, sum(cell.hidden_size for cell in cells))
    num_gates = cells[0].weight_hh.shape[0] // cells[0].hidden_size
    weights = [list(islice(blocks, 4)) for _ in cells]
    for k, parts in enumerate(zip(*weights, strict=True)):
        # Each gate has the rows of the first cell, then the rows of the second.
        gates = zip(*(part.chunk(num_gates) for part in parts), strict=True)
        _fill([list(joined.parameters())[k]], [torch.cat([_join(gate, share_input and k == 0) for gate in gates])])
    return joined


def _in_torch_layout(layers: Sequence[BuiltInLayer], blocks: Sequence[Tensor], input_order: np.ndarray) -> list[Tensor]:
    values = list(blocks)
    for k, layer in enumerate(layers):
        weight = values[2 * k].view(layer.weight_shape)
        if isinstance(layer, Convolution):
            weight = weight.permute(0, 3, 1, 2)
        elif not k:
            weight = weight[:, torch.from_numpy(input_order)]
        elif isinstance(before := layers[k - 1], Convolution):
            # galampi flattens feature maps with the channels last, torch with the channels first.
            weight = weight.view(-1, *before.output_shape).permute(0, 3, 1, 2).flatten(1)
        values[2 * k] = weight
    return values


def _join(tensors: Sequence[Tensor], share_input: bool) -> Tensor:
    """Merge the weights [out, in, ...] of parallel layers: stacked if they share their input, else block-diagonal.

    Biases [out] are concatenated.
    """
    if share_input or tensors[0].ndim == 1:
        return torch.cat(list(tensors))
    joined: Tensor = torch.block_diag(*(each.flatten(1) for each in tensors))  # type: ignore[no-untyped-call]
    return joined.view(len(joined), -1, *tensors[0].shape[2:])


@torch.no_grad()
def _fill(parameters: Iterable[nn.Parameter], values: Sequence[Tensor]) -> None:
    for parameter, value in zip(parameters, values, strict=True):
        parameter.copy_(value)
