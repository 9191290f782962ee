"""Converts a `state_dict` of a user's objective or optimizer to bytes for a checkpoint, and back."""

import io
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_map_only


def to_bytes(state: Any) -> np.ndarray:
    """Return nested tensors and plain values as [C] uint8."""
    file = io.BytesIO()
    # torch would save the whole flat vector for a view of it.
    torch.save(tree_map_only(torch.Tensor, lambda tensor: tensor.detach().clone(), state), file)
    return np.frombuffer(file.getvalue(), np.uint8)


def from_bytes(content: np.ndarray) -> Any:
    """Return the state that `to_bytes` has stored.

    This unpickles, and `weights_only` is reported unsafe before torch 2.10 (CVE-2026-24747). So call it only for a job
    that names a module, which runs code anyway.
    """
    return torch.load(io.BytesIO(content.tobytes()), weights_only=True)


def buffers_of(module: torch.nn.Module) -> dict[str, object]:
    """Return the `state_dict` of a module without its parameters, which lie in the flat vector."""
    parameters = dict(module.named_parameters(remove_duplicate=False))
    return {name: value for name, value in module.state_dict().items() if name not in parameters}
