"""Arranges the tensors of a network as docs/format.md describes the file of `export --policy`.

The file has torch's own layouts. Separate layers for policy and value become one block-diagonal layer of twice the
width, so that the same few lines of code can rebuild every built-in network.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from galampi.job import NetworkSettings
from galampi.learning.actions.distributions import ActionDistribution
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.networks.architectures import FlattenChannelsLast, Layers, MultiInput

CONSTANT = "constant."
"""Name prefix of non-persistent buffers, which `state_dict` omits."""
_FLATTENS = nn.Flatten, FlattenChannelsLast


@torch.no_grad()
def arrange_tensors(network: ActorCritic) -> dict[str, Tensor]:
    """Return the parameters and constants of a network by their names in the file."""
    trunks, tensors = list(network.trunks), dict[str, Tensor]()
    if isinstance(trunks[0], Layers):
        tensors |= {f"trunk.{name}": each for name, each in _merge_layers(network).items()}
    else:
        for prefix, trunk in zip(("trunk.policy", "trunk.value") if trunks[1:] else ("trunk",), trunks, strict=True):
            tensors |= _named_tensors(trunk, prefix)
    # Without a layer, both trunks have the observations as features.
    share_input = len(trunks) == 1 or not list(trunks[0].parameters())
    if network.recurrence is not None:
        cells = network.recurrence.cells
        num_gates = 4 if isinstance(cells[0], nn.LSTMCell) else 3
        for name, _ in cells[0].named_parameters():
            # Each gate has the rows of the first cell, then the rows of the second.
            gates = zip(*(cell.get_parameter(name).chunk(num_gates) for cell in cells), strict=True)
            tensors[f"recurrent.{name}"] = torch.cat([_join(each, share_input and "_ih" in name) for each in gates])
        share_input = len(trunks) == 1
    heads = _join([network.policy.weight, network.value.weight], share_input)
    tensors |= {"policy.weight": heads[:-1], "policy.bias": network.policy.bias}
    tensors |= {"value.weight": heads[-1:], "value.bias": network.value.bias}
    is_default = type(network.distribution) is ActionDistribution
    tensors |= _named_tensors(network.distribution, "" if is_default else "distribution")
    return {
        name: each.detach().contiguous().clone() for name, each in tensors.items() if name != "log_std" or len(each)
    }


def _named_tensors(module: nn.Module, prefix: str) -> dict[str, Tensor]:
    constants = {CONSTANT + name: each for name, each in module.named_buffers(prefix)}
    return dict(module.named_parameters(prefix, remove_duplicate=False)) | constants


def _merge_layers(network: ActorCritic) -> dict[str, Tensor]:
    """Return the parameters of built-in trunks as those of one `nn.Sequential` that flattens by `nn.Flatten`."""
    tensors: dict[str, Tensor] = {}
    # Each value is its own index in the file's order: that of the observation space, or of torch's feature maps.
    indices = torch.from_numpy(network.encoding.indices[None].copy())
    for position, layers in enumerate(zip(*(trunk.children() for trunk in network.trunks), strict=True)):
        if not isinstance(layer := layers[0], nn.Conv2d | nn.Linear):
            indices = layer(indices) if isinstance(layer, _FLATTENS) else indices
            continue
        weights = [each.get_parameter("weight") for each in layers]
        if isinstance(layer, nn.Linear):
            weights = [each[:, indices[0].argsort()] for each in weights]
        tensors[f"{position}.weight"] = _join(weights, not tensors)
        tensors[f"{position}.bias"] = torch.cat([each.get_parameter("bias") for each in layers])
        shape = layer(torch.zeros(indices.shape)).shape
        indices = torch.arange(shape.numel()).view(shape)
    return tensors


def _join(tensors: Sequence[Tensor], share_input: bool) -> Tensor:
    """Merge the weights [out, in, ...] of parallel layers: stacked if they share their input, else block-diagonal.

    Biases [out] are concatenated.
    """
    if share_input or tensors[0].ndim == 1:
        return torch.cat(list(tensors))
    joined: Tensor = torch.block_diag(*(each.flatten(1) for each in tensors))  # type: ignore[no-untyped-call]
    return joined.view(len(joined), -1, *tensors[0].shape[2:])


def describe_trunks(trunks: Sequence[nn.Module], network: NetworkSettings) -> Any:
    """Return a JSON description from which the trunk in the file can be rebuilt.

    Built-in layers are a list of modules, each with its name in `torch.nn` and its arguments.
    """
    trunk = trunks[0]
    if isinstance(trunk, Layers):
        return _describe_layers(trunk, len(trunks))
    if len(trunks) > 1:
        return {"policy": describe_trunks(trunks[:1], network), "value": describe_trunks(trunks[1:], network)}
    if ":" in network.kind or not isinstance(trunk, MultiInput):
        return network.model_dump(include={"kind", "kwargs"})
    description: dict[str, Any] = {
        "images": [
            {
                "part": part.name,
                "columns": [part.columns.start, part.columns.stop],
                "shape": part.shape,
                "modules": _describe_layers(each.children()),
            }
            for part, each in zip(trunk.image_parts, trunk.images, strict=True)
        ]
    }
    if trunk.vectors is not None:
        columns = [[part.columns.start, part.columns.stop] for part in trunk.vector_parts]
        description["vectors"] = {"columns": columns, "modules": _describe_layers(trunk.vectors)}
    return description


def _describe_layers(modules: Iterable[nn.Module], num_copies: int = 1) -> list[list[Any]]:
    """Describe modules that are `num_copies` times as wide; the first keeps its number of inputs."""
    description: list[list[Any]] = []
    input_copies = 1
    for module in modules:
        sizes: list[int] = []
        if isinstance(module, nn.Conv2d | nn.Linear):
            num_outputs, num_inputs = module.weight.shape[:2]
            sizes, input_copies = [num_inputs * input_copies, num_outputs * num_copies], num_copies
        if isinstance(module, nn.Conv2d):
            sizes += [module.kernel_size[0], module.stride[0]]
        description.append(["Flatten" if isinstance(module, _FLATTENS) else type(module).__name__, *sizes])
    return description
