"""Writes a stored policy as files for other programs: safetensors and ONNX."""

import io
import json
import logging
import warnings
from contextlib import closing, redirect_stderr, suppress
from pathlib import Path
from typing import Any

import gymnasium as gym
import numpy as np
import torch

from galampi import __version__
from galampi.environments import make_simulators
from galampi.environments.action_encoding import Actuation
from galampi.errors import USER_CODE_ERRORS, UserError, explain_os_errors, import_extra
from galampi.job.user_modules import describe_error
from galampi.learning.networks.plain_network import PlainNetwork, describe_trunk
from galampi.learning.normalization import CLIP
from galampi.learning.torch_switches import with_default_switches
from galampi.policies.load_policy import make_learner
from galampi.policies.stored_policy import StoredPolicy
from galampi.results.atomic_files import check_suffix_matches

CONSTANT = "constant."
"""Prefix of the names of buffers that torch keeps in no state_dict."""
_MAX_REASON = 300


def export_policy(stored: StoredPolicy, path: Path) -> None:
    """Write a policy as safetensors, with the settings needed to rebuild it in the metadata entry `galampi`.

    Raise UserError if safetensors is not installed, the environment is unknown, or the file cannot be written.
    """
    safetensors = import_extra("safetensors.torch", "export", "--policy")
    check_suffix_matches(path, ".safetensors")
    network, about = _plain(stored)
    tensors = {name: tensor.contiguous().clone() for name, tensor in network.state_dict().items()}
    # A user's network may draw constants at random.
    constants = {name: buffer for name, buffer in network.named_buffers() if name not in tensors}
    tensors |= {f"{CONSTANT}{name}": constant.contiguous().clone() for name, constant in constants.items()}
    content = safetensors.save(tensors, {"format": "pt", "galampi": json.dumps(about)})
    with explain_os_errors(path):
        path.write_bytes(content)


def export_onnx(stored: StoredPolicy, path: Path) -> None:
    """Write a policy as an ONNX graph from `observations` to `outputs` and `value`, for any number of rows.

    The graph of a recurrent policy also takes `state` and returns `next_state`. Raise UserError if onnx is not
    installed, the environment is unknown, or the file cannot be written.
    """
    import_extra("onnxscript", "export", "--onnx")
    check_suffix_matches(path, ".onnx")
    network, about = _plain(stored)
    zeros = with_default_switches(torch.zeros)
    inputs, outputs = {"observations": zeros(2, *about["input_shape"])}, ["outputs", "value"]
    if about["state_size"]:
        inputs["state"] = zeros(2, about["state_size"])
        outputs.append("next_state")
    for name, level in (("torch.onnx", logging.ERROR), ("torch.export", logging.CRITICAL)):
        logging.getLogger(name).setLevel(level)
    with warnings.catch_warnings(), redirect_stderr(io.StringIO()):
        # The exporter warns about its own code, and prints the operations it cannot convert.
        warnings.simplefilter("ignore")
        try:
            program = with_default_switches(torch.onnx.export)(
                network.eval(),
                tuple(inputs.values()),
                input_names=list(inputs),
                output_names=outputs,
                dynamic_shapes=({0: torch.export.Dim("rows")},) * len(inputs),
                dynamo=True,
                verbose=False,
            )
        except USER_CODE_ERRORS as error:
            # The control flow of a user's network may depend on the observations.
            reason = describe_error(error)[:_MAX_REASON]
            raise UserError(
                f"--onnx: {stored.job.network.kind!r} cannot be made a graph: {reason}; --policy writes it all the same"
            ) from error
    assert program is not None
    program.model.metadata_props["galampi"] = json.dumps(about)
    with explain_os_errors(path):
        program.save(path)


def _plain(stored: StoredPolicy) -> tuple[PlainNetwork, dict[str, Any]]:
    """Return the network in torch's layouts, and the metadata that a program needs to play with it."""
    environment = stored.job.environment.model_copy(update={"num_envs": 1})
    with closing(make_simulators(environment, seed=0, num_threads=1, life_ends_return="auto")) as simulators:
        learner = make_learner(stored, simulators.single_observation_space, simulators.single_action_space, 0)
        policy = learner.policy
        space, encoding = simulators.single_action_space, simulators.encoding
        is_masked = None  # Unknown if the environment cannot be reset.
        with suppress(UserError):
            simulators.reset()
            is_masked = simulators.masks is not None
    network = PlainNetwork(policy)
    about = {
        "trunk": describe_trunk(network.trunk, stored.job.network),
        "input_shape": policy.trunk.input_shape,
        "input_scale": policy.trunk.input_scale,
        "recurrent": stored.job.network.recurrent,
        "state_size": policy.recurrence.state_size if policy.recurrence is not None else 0,
        "masked": is_masked,
        "environment": environment.model_dump(mode="json", exclude={"num_envs"}),
        "policy": stored.source,
        "updates": stored.updates,
        "env_steps": stored.env_steps,
        "galampi_version": __version__,
    }
    if network.observation_mean is not None:
        about["observation_clip"] = CLIP
    bounds = encoding.low_and_range
    if encoding.is_image:
        bounds = [(policy.trunk.in_input_layout(low), policy.trunk.in_input_layout(extent)) for low, extent in bounds]
    scales = [(_to_json(low), _to_json(extent)) for low, extent in bounds]
    if len(scales) > 1:
        # The columns of each part of the observation.
        parts = zip(encoding.parts, scales, strict=True)
        about["parts"] = [[part.name, part.kind, part.shape, part.columns.start, *scale] for part, scale in parts]
    else:
        about["input_low"], about["input_range"] = scales[0]
    return network, about | _about_actions(simulators.actuation, space)


def _to_json(values: np.ndarray) -> float | list[Any]:
    """Return values as JSON holds them; one number if all are equal."""
    nested: list[Any] = values.tolist()
    return float(values.flat[0]) if (values == values.flat[0]).all() else nested


def _about_actions(actuation: Actuation, space: gym.Space[Any]) -> dict[str, Any]:
    if isinstance(space, gym.spaces.Discrete):
        return {"actions": "discrete", "first_action": int(space.start)}
    if not isinstance(space, gym.spaces.Box):
        starts = space.start if isinstance(space, gym.spaces.MultiDiscrete) else actuation.min_values
        first, sizes = starts.ravel().tolist(), actuation.sizes.tolist()
        return {"actions": "multi-discrete", "sizes": sizes, "first_actions": first, "action_shape": space.shape}
    # JSON has no infinite numbers.
    low, high = (
        [float(each) if np.isfinite(each) else None for each in own] for own in (actuation.low, actuation.high)
    )
    return {
        "actions": "gaussian",
        "whole_numbers": space.dtype is not None and space.dtype.kind in "iub",
        "middle": actuation.middle.tolist(),
        "half_range": actuation.half_range.tolist(),
        "low": low,
        "high": high,
        "action_shape": space.shape,
    }
