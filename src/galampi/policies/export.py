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
from galampi.environments.action_encoding import ActionPart, Actuation
from galampi.environments.observation_encoding import Encoding
from galampi.environments.part_names import drop_parts
from galampi.errors import USER_CODE_ERRORS, UserError, explain_os_errors, import_extra
from galampi.job.user_modules import describe_error
from galampi.learning.networks.plain_network import PlainNetwork, describe_trunk
from galampi.learning.normalization import CLIP
from galampi.learning.torch_switches import with_default_switches
from galampi.policies.actor import make_learner
from galampi.policies.onnx_raw_inputs import RawNetwork
from galampi.policies.stored_policy import StoredPolicy
from galampi.policies.without_critic import without_critic
from galampi.results.atomic_files import check_suffix_matches

CONSTANT = "constant."
"""Name prefix of non-persistent buffers, which `state_dict` omits."""
_MAX_REASON_LENGTH = 300
_ENCODING_ENTRIES = ("input_shape", "input_scale", "input_low", "input_range", "parts")


def export_policy(stored: StoredPolicy, path: Path) -> None:
    """Write a policy as safetensors, with the settings needed to rebuild it in the metadata entry `galampi`.

    Raise UserError if safetensors is not installed, the environment is unknown, or the file cannot be written.
    """
    safetensors = import_extra("safetensors.torch", "export", "--policy")
    check_suffix_matches(path, ".safetensors")
    network, _, metadata = _prepare_export(stored)
    tensors = {name: tensor.contiguous().clone() for name, tensor in network.state_dict().items()}
    # A user's network may draw constants at random.
    constants = {name: buffer for name, buffer in network.named_buffers() if name not in tensors}
    tensors |= {f"{CONSTANT}{name}": constant.contiguous().clone() for name, constant in constants.items()}
    content = safetensors.save(tensors, {"format": "pt", "galampi": json.dumps(metadata, default=str)})
    with explain_os_errors(path):
        path.write_bytes(content)


def export_onnx(stored: StoredPolicy, path: Path, *, is_raw: bool = False) -> None:
    """Write a policy as an ONNX graph from `observations` to `outputs` and `value`, for any number of rows.

    With `is_raw` the graph takes unencoded observations: `observation`, or `observation.NAME` for each part of a
    Dict or Tuple. The graph of a recurrent policy also takes `state` and returns `next_state`. Raise UserError if onnx
    is not installed, the environment is unknown, or the file cannot be written.
    """
    option = "--onnx-raw" if is_raw else "--onnx"
    import_extra("onnxscript", "export", option)
    check_suffix_matches(path, ".onnx")
    plain, encoding, metadata = _prepare_export(stored)
    zeros = with_default_switches(torch.zeros)
    inputs, outputs = {"observations": zeros(2, *metadata["input_shape"])}, ["outputs", "value"]
    network: torch.nn.Module = plain
    if is_raw:
        network = with_default_switches(RawNetwork)(plain, encoding, metadata["input_shape"], metadata["input_scale"])
        inputs = dict(network.examples)
        # The graph already scales; without these entries no reader scales a second time.
        metadata = {name: value for name, value in metadata.items() if name not in _ENCODING_ENTRIES}
        metadata["inputs"] = {name: part.keys for name, part in zip(inputs, encoding.parts, strict=True)}
    if metadata["state_size"]:
        inputs["state"] = zeros(2, metadata["state_size"])
        outputs.append("next_state")
    shapes = ({0: torch.export.Dim("rows")},) * len(inputs)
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
                dynamic_shapes=(shapes,) if is_raw else shapes,  # `*inputs` counts as one argument.
                dynamo=True,
                verbose=False,
            )
        except USER_CODE_ERRORS as error:
            # The control flow of a user's network may depend on the observations.
            kind, reason = stored.job.network.kind, describe_error(error)[:_MAX_REASON_LENGTH]
            raise UserError(
                f"{option}: {kind!r} cannot be converted to ONNX: {reason}; --policy can still export it"
            ) from error
    assert program is not None
    program.model.metadata_props["galampi"] = json.dumps(metadata, default=str)
    with explain_os_errors(path):
        program.save(path)


def _prepare_export(stored: StoredPolicy) -> tuple[PlainNetwork, Encoding, dict[str, Any]]:
    """Return the network in torch's layouts, the encoding of observations, and the metadata needed to play."""
    environment = stored.job.environment.model_copy(update={"num_envs": 1})
    with closing(make_simulators(environment, seed=0, num_threads=1, life_ends_return="auto")) as simulators:
        simulators.match_parts(stored.parts)
        policy_space = drop_parts(simulators.single_observation_space, stored.job.network.critic_keys)
        actor = without_critic(stored, simulators.single_action_space)
        policy = make_learner(actor, policy_space, simulators.single_action_space, 0).policy
        encoding = Encoding(policy_space)
        is_masked = stored.is_masked  # Fallback if the environment cannot be reset.
        with suppress(UserError):
            simulators.reset()
            is_masked = simulators.masks is not None
    network = PlainNetwork(policy)
    metadata = {
        "trunk": describe_trunk(network.trunk, stored.job.network),
        "input_shape": policy.trunk.input_shape,
        "input_scale": network.input_scale,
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
        metadata["observation_clip"] = CLIP
    bounds = encoding.low_and_range
    if encoding.is_image:
        bounds = [(policy.trunk.in_input_layout(low), policy.trunk.in_input_layout(extent)) for low, extent in bounds]
    scales = [(_to_json(low), _to_json(extent)) for low, extent in bounds]
    if len(scales) > 1:
        # The columns of each part of the observation.
        parts = zip(encoding.parts, scales, strict=True)
        metadata["parts"] = [[part.name, part.kind, part.shape, part.columns.start, *scale] for part, scale in parts]
    else:
        metadata["input_low"], metadata["input_range"] = scales[0]
    return network, encoding, metadata | _describe_actions(simulators.actuation)


def _to_json(values: np.ndarray) -> float | list[Any]:
    """Return values as nested lists; one number if all are equal."""
    nested: list[Any] = values.tolist()
    return float(values.flat[0]) if (values == values.flat[0]).all() else nested


def _describe_actions(actuation: Actuation) -> dict[str, Any]:
    if not actuation.is_nested:
        return _describe_part(actuation.parts[0])
    parts = [
        {"keys": part.keys, "outputs": [part.outputs.start, part.outputs.stop], **_describe_part(part)}
        for part in actuation.parts
    ]
    return {"actions": "parts", "action_parts": parts}


def _describe_part(part: ActionPart) -> dict[str, Any]:
    space = part.space
    if isinstance(space, gym.spaces.Discrete):
        return {"actions": "discrete", "first_action": int(space.start)}
    if not part.is_continuous:
        first, sizes = part.starts.tolist(), part.sizes.tolist()
        return {"actions": "multi-discrete", "sizes": sizes, "first_actions": first, "action_shape": space.shape}
    # JSON has no infinite numbers.
    low, high = ([float(each) if np.isfinite(each) else None for each in bound] for bound in (part.low, part.high))
    return {
        "actions": "gaussian",
        "whole_numbers": space.dtype is not None and space.dtype.kind in "iub",
        "middle": part.middle.tolist(),
        "half_range": part.half_range.tolist(),
        "low": low,
        "high": high,
        "action_shape": space.shape,
    }
