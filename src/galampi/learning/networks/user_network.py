"""Creates and checks the torch modules of a user, named `module:Name` in a job, and keeps their state."""

import io
from collections.abc import Mapping
from typing import Any

import gymnasium as gym
import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from galampi.environments.spaces.observation_encoding import Encoding
from galampi.errors import USER_CODE_ERRORS, UserError
from galampi.job import NetworkSettings, tuples_to_lists
from galampi.job.user_modules import explain_user_errors, import_object
from galampi.learning.flat_vector import FlatVector, WorkingCopies


def make_module(key: str, reference: str, argument: object, kwargs: Mapping[str, Any]) -> nn.Module:
    """Call the class that the setting `key` names; raise UserError unless that gives a module of float32 parameters."""
    subject = f"{key} is {reference!r}"
    make = import_object(reference, subject)
    with explain_user_errors(f"{subject}, and building it raises"):
        module = make(argument, **tuples_to_lists(kwargs))
    if not isinstance(module, nn.Module):
        raise UserError(f"{subject}, which returns a {type(module).__name__}; must return a torch.nn.Module")
    for name, parameter in module.named_parameters():
        if parameter.dtype != torch.float32:
            raise UserError(f"{subject}: parameter {name!r} has dtype {parameter.dtype}; must be torch.float32")
    return module


def make_user_trunk(network: NetworkSettings, encoding: Encoding) -> nn.Module:
    """Create `network.kind`; raise UserError unless it maps observations [N, *shape] to features [N, width].

    The module stays in evaluation mode, so that it computes the same function for acting and for training.
    """
    subject = f"network.kind is {network.kind!r}"
    module = make_module("network.kind", network.kind, encoding, network.kwargs).eval()
    for layer in module.modules():
        if isinstance(layer, nn.RNNBase):
            # cuDNN has no backward pass in evaluation mode, which differs from training mode only by the dropout.
            layer.train().dropout = 0.0
    _check_buffers(module, subject)
    with torch.random.fork_rng(devices=[]):
        _check_features(module, encoding, subject)
        _check_repeatability(module, encoding, subject)
    return module


def make_user_distribution(network: NetworkSettings, space: gym.Space[Any]) -> nn.Module:
    """Create `network.distribution`; raise UserError if it does not say how many outputs it takes."""
    subject = f"network.distribution is {network.distribution!r}"
    module = make_module("network.distribution", network.distribution, space, network.distribution_kwargs).eval()
    _check_buffers(module, subject)
    if not isinstance(size := getattr(module, "num_outputs", None), int | np.integer) or size < 1:
        raise UserError(f"{subject}, whose num_outputs is {size!r}; must be the number of outputs of the policy head")
    return module


def move_buffers(module: nn.Module, device: torch.device, precision: torch.dtype) -> None:
    """Move buffers to a device, and cast the real ones. `Module.to` would also cast complex buffers to real ones."""
    for part in module.modules():
        for name, buffer in part.named_buffers(recurse=False):
            # `Constants.load` cannot write to a buffer that shares its memory.
            setattr(part, name, _copy(buffer.to(device, precision if buffer.is_floating_point() else buffer.dtype)))


class Constants:
    """Buffers of a module in their original precision. They may be random, so checkpoints hold them."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._originals = [_copy(buffer.detach().cpu()) for buffer in self._buffers()]

    def _buffers(self) -> list[Tensor]:
        return [buffer for _, buffer in self._module.named_buffers(remove_duplicate=False)]

    def to_bytes(self) -> np.ndarray:
        """Return all buffers as [C] uint8."""
        return np.concatenate([np.zeros(0, np.uint8), *(_bytes(each).numpy() for each in self._originals)])

    def load(self, content: np.ndarray) -> None:
        """Take the result of `to_bytes` for another module; raise UserError if its size differs."""
        if len(content) != (size := sum(each.nbytes for each in self._originals)):
            raise UserError(
                f"network.kind: the constants (buffers) of the network take {size} bytes; the stored ones take "
                f"{len(content)}"
            )
        rest = torch.from_numpy(np.array(content))
        for original, buffer in zip(self._originals, self._buffers(), strict=True):
            _bytes(original).copy_(rest[: original.nbytes])
            buffer.copy_(original)
            rest = rest[original.nbytes :]


def _bytes(tensor: Tensor) -> Tensor:
    return tensor.view(-1).view(torch.uint8)


def _copy(tensor: Tensor) -> Tensor:
    return tensor.clone(memory_format=torch.contiguous_format)


def to_bytes(state: Any) -> np.ndarray:
    """Return a `state_dict`, or other nested tensors and plain values, as [C] uint8 for a checkpoint."""
    file = io.BytesIO()
    # torch would save the whole flat vector for a view of it.
    torch.save(tree_map_only(torch.Tensor, lambda tensor: tensor.detach().clone(), state), file)
    return np.frombuffer(file.getvalue(), np.uint8)


def from_bytes(content: np.ndarray) -> Any:
    """Return the state that `to_bytes` has stored.

    This unpickles, and `weights_only` has had holes (CVE-2026-24747). So call it only for a job that names a module,
    which runs code anyway.
    """
    return torch.load(io.BytesIO(content.tobytes()), weights_only=True)


def buffers_of(module: nn.Module) -> dict[str, object]:
    """Return the `state_dict` of a module without its parameters, which lie in the flat vector."""
    parameters = dict(module.named_parameters(remove_duplicate=False))
    return {name: value for name, value in module.state_dict().items() if name not in parameters}


class Attachments:
    """Keeps parameters in the flat vector, despite `parameter.data = ...`, or `flatten_parameters()` on a GPU."""

    def __init__(self, vector: FlatVector) -> None:
        self._vector = vector
        self._watched: list[tuple[str, nn.Module, str, nn.Parameter, Tensor]] = []

    def watch(self, subject: str, module: nn.Module, copies: WorkingCopies | None = None) -> None:
        """Watch the attached parameters of a module; `subject` begins its errors."""
        for owner in module.modules():
            for name, parameter in owner.named_parameters(recurse=False):
                if (view := self._vector.views.get(parameter)) is None:
                    raise _replaced(subject, name)
                self._watched.append((subject, owner, name, parameter, copies.of(view) if copies else view))

    def restore(self) -> None:
        """Move assigned values into the vector, before that changes; raise UserError if a parameter was replaced."""
        for subject, owner, name, parameter, memory in self._watched:
            if owner._parameters.get(name) is not parameter or parameter.shape != memory.shape:
                raise _replaced(subject, name)
            if parameter.data_ptr() != memory.data_ptr():
                view, assigned = self._vector.views[parameter], parameter.detach().to(memory)
                # Values that are unchanged keep the digits that a working copy lacks.
                view.copy_(torch.where((assigned == memory).to(view.device), view, assigned.to(view.device)))
                parameter.data = memory.copy_(assigned)


def _replaced(subject: str, name: str) -> UserError:
    return UserError(f"{subject}, which replaces its parameter {name!r}; must change its values in place")


def _check_buffers(module: nn.Module, subject: str) -> None:
    """Raise UserError for buffers that gossip and checkpoints would not carry."""
    for name, buffer in module.named_buffers():
        if buffer.layout != torch.strided:
            raise UserError(
                f"{subject}: buffer {name!r} has layout {buffer.layout}; must be a dense tensor, which forward() may "
                "convert to a sparse one"
            )
    if saved := sorted(buffers_of(module)):
        raise UserError(
            f"{subject}: buffer {saved[0]!r} would be neither averaged nor saved; make it a parameter if it changes, "
            "or register it with persistent=False if it is constant"
        )


def _check_features(module: nn.Module, encoding: Encoding, subject: str) -> None:
    """Raise UserError unless two all-zero observations give features [2, width] with a gradient."""
    observations = torch.zeros(2, *encoding.shape)
    subject = f"{subject}: for observations of shape {list(observations.shape)} the network"
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    with torch.enable_grad():
        with explain_user_errors(f"{subject} raises"):
            features = module(observations)
        if not isinstance(features, torch.Tensor) or features.ndim != 2 or len(features) != 2 or not features.numel():
            shape = list(features.shape) if isinstance(features, torch.Tensor) else type(features).__name__
            raise UserError(f"{subject} returns {shape}; must be [2, width]")
        if trained and not features.requires_grad:
            raise UserError(
                f"{subject} returns features without a gradient, as after detach(), so its parameters would not learn; "
                "to freeze them, call requires_grad_(False)"
            )
        if trained:
            with explain_user_errors(f"{subject} runs, but its backward pass raises"):
                torch.autograd.grad(features.sum(), trained, allow_unused=True)


def _check_repeatability(module: nn.Module, encoding: Encoding, subject: str) -> None:
    """Raise UserError if the features of an observation depend on other rows, on chance or on earlier calls."""
    observations = torch.from_numpy(np.random.default_rng(0).random((3, *encoding.shape), np.float32))
    with torch.no_grad():
        try:
            features = module(observations)
        except USER_CODE_ERRORS:
            return  # The network may not accept random observations.
        if not features.isfinite().all():
            return
        with explain_user_errors(f"{subject}: for a batch of one observation the network raises"):
            alone = torch.cat([module(observation[None]) for observation in observations])
    # Rounding depends on the number of rows.
    tolerance = 1e-4 * float(features.abs().max())
    if features.shape != alone.shape or not torch.allclose(features, alone, rtol=1e-3, atol=tolerance):
        raise UserError(
            f"{subject}: the features of an observation depend on the rest of its batch, on chance or on earlier "
            "calls; they must not, because training repeats the forward pass of acting with other batches"
        )
