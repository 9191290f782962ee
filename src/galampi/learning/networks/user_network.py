"""Creates and checks a user-defined network, `network.kind = "module:Name"`."""

import numpy as np
import torch
from torch import nn

from galampi.environments.observation_encoding import Encoding
from galampi.errors import USER_CODE_ERRORS, UserError
from galampi.job import NetworkSettings, tuples_to_lists
from galampi.job.user_modules import explain_user_errors, import_object


def make_user_module(network: NetworkSettings, encoding: Encoding) -> nn.Module:
    """Create the module that a job names, by calling it with the encoding and `network.kwargs`.

    Raise UserError if that fails, or the module does not map observations [N, *shape] to features [N, width].
    """
    subject = f"network.kind is {network.kind!r}"
    make = import_object(network.kind, subject)
    with explain_user_errors(f"{subject}, and building it raises"):
        module = make(encoding, **tuples_to_lists(network.kwargs))
    if not isinstance(module, nn.Module):
        raise UserError(f"{subject}, which returns a {type(module).__name__}; must return a torch.nn.Module")
    _check_state(module, subject)
    _check_features(module.eval(), encoding, subject)
    _check_repeatability(module, encoding, subject)
    return module


def _check_state(module: nn.Module, subject: str) -> None:
    """Raise UserError for parameters and buffers that gossip and checkpoints would not carry."""
    for name, parameter in module.named_parameters():
        if parameter.dtype != torch.float32:
            raise UserError(f"{subject}: parameter {name!r} has dtype {parameter.dtype}; must be torch.float32")
    for name, buffer in module.named_buffers():
        if buffer.layout != torch.strided:
            raise UserError(
                f"{subject}: buffer {name!r} has layout {buffer.layout}; must be a dense tensor, which forward() may "
                "convert to a sparse one"
            )
    saved = sorted(set(module.state_dict()) - {name for name, _ in module.named_parameters(remove_duplicate=False)})
    if saved:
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
    """Raise UserError if the features of an observation depend on other rows or earlier calls."""
    observations = torch.from_numpy(np.random.default_rng(0).random((3, *encoding.shape), np.float32))
    with torch.no_grad(), torch.random.fork_rng(devices=[]):
        try:
            features, again = module(observations), module(observations)
        except USER_CODE_ERRORS:
            return  # The network may not accept random observations.
        if not features.isfinite().all():
            return
        with explain_user_errors(f"{subject}: for a batch of one observation the network raises"):
            alone = torch.cat([module(observation[None]) for observation in observations])
    if not _are_close(features, again):
        raise UserError(
            f"{subject}: two calls with the same observations return different features; in evaluation mode the "
            "network must be deterministic and keep no state, because training repeats the forward pass of acting"
        )
    if not _are_close(features, alone):
        raise UserError(
            f"{subject}: the features of an observation depend on the rest of its batch; the network must not use "
            "batch statistics, because acting and training use different batches"
        )


def _are_close(features: torch.Tensor, others: torch.Tensor) -> bool:
    """Return whether features are equal except for rounding, which depends on the number of rows."""
    return features.shape == others.shape and bool(
        torch.allclose(features, others, rtol=1e-3, atol=1e-4 * float(features.abs().max()))
    )
