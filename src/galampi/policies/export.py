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
from galampi.environments.observe_task import space_with_task
from galampi.environments.residual_action import CONTROLLER_KEY, Correction
from galampi.environments.spaces.action_encoding import ActionPart, Actuation
from galampi.environments.spaces.match_policy_spaces import drop_parts, match_parts
from galampi.errors import USER_CODE_ERRORS, UserError, explain_os_errors, import_extra
from galampi.job.hide_private import Hider
from galampi.job.user_modules import describe_error
from galampi.learning.normalization.observation_moments import CLIP
from galampi.learning.policy import TrainablePolicy
from galampi.learning.torch_switches import with_default_switches
from galampi.policies.actor import make_policy, without_critic
from galampi.policies.onnx_graphs import EncodedGraph, RawGraph
from galampi.policies.safetensors_layout import arrange_tensors, describe_trunks
from galampi.policies.stored_policy import StoredPolicy
from galampi.results.atomic_files import check_suffix_matches

log = logging.getLogger(__name__)

_MAX_REASON_LENGTH = 300
_ENCODING_ENTRIES = ("input_shape", "input_scale", "input_low", "input_range", "parts")


def export_policy(stored: StoredPolicy, path: Path, task: str | None = None) -> None:
    """Write a policy as safetensors, with the settings needed to rebuild it in the metadata entry `galampi`.

    With `task`, write the policy that plays this task. Raise UserError if safetensors is not installed, the environment
    is unknown, or the file cannot be written.
    """
    safetensors = import_extra("safetensors.torch", "export", "--policy")
    check_suffix_matches(path, ".safetensors")
    policy, graph, _, metadata = _prepare_export(stored, task)
    tensors = with_default_switches(arrange_tensors)(policy.network)
    for name, values in (("observation_mean", graph.mean), ("observation_std", graph.std)):
        if values is not None:
            tensors[name] = torch.from_numpy(graph.in_input_layout(values.numpy()))
    # The user's modules cannot be rebuilt without their arguments.
    shared = _to_shared_json(metadata, [stored.job.network.kwargs, stored.job.network.distribution_kwargs])
    content = safetensors.save(tensors, {"format": "pt", "galampi": shared})
    with explain_os_errors(path):
        path.write_bytes(content)


def export_onnx(stored: StoredPolicy, path: Path, task: str | None = None, *, is_raw: bool = False) -> None:
    """Write a policy as an ONNX graph from `observations` to `outputs` and `value`, for any number of rows.

    With `is_raw` the graph takes unencoded observations, and gives deterministic actions; see `RawGraph`. The graph of
    a recurrent policy also takes `state` and returns `next_state`. Raise UserError if onnx is not installed, the
    environment is unknown, or the file cannot be written.
    """
    option = "--onnx-raw" if is_raw else "--onnx"
    onnxscript = import_extra("onnxscript", "export", option)
    check_suffix_matches(path, ".onnx")
    policy, encoded, correction, metadata = _prepare_export(stored, task)
    raw = with_default_switches(RawGraph)(policy, correction, is_masked=bool(metadata["masked"])) if is_raw else None
    if raw is not None:
        # The graph already scales; without these entries no reader scales a second time.
        metadata = {name: value for name, value in metadata.items() if name not in _ENCODING_ENTRIES}
        metadata["inputs"] = raw.observed
    settings = stored.job.network
    try:
        program = _convert(encoded if raw is None else raw)
    except USER_CODE_ERRORS as error:
        # The control flow of a user's module may depend on the observations.
        name = " with ".join(repr(each) for each in (settings.kind, is_raw and settings.distribution) if each)
        problem = f"{name} cannot be converted to ONNX: {describe_error(error)[:_MAX_REASON_LENGTH]}"
        raise UserError(f"{option}: {problem}; --policy can still export it") from None
    for value in program.model.graph.inputs:
        if value.name == "action_mask":
            # An input with an initial value is optional.
            allowed = np.ones((1, policy.network.actuation.num_choices), np.bool_)
            value.const_value = onnxscript.ir.tensor(allowed, name=value.name)
            program.model.graph.register_initializer(value)
    # The exporter notes the source file of each operation.
    for each in (program.model.graph, *program.model.functions.values()):
        for node in onnxscript.ir.traversal.RecursiveGraphIterator(each):
            node.metadata_props.clear()
    program.model.metadata_props["galampi"] = _to_shared_json(metadata, {} if is_raw else settings.distribution_kwargs)
    with explain_os_errors(path):
        program.save(path)


def _to_shared_json(metadata: dict[str, Any], needed: object) -> str:
    """Return the metadata as JSON, without private texts except those within `needed`."""
    of_job = {key: metadata[key] for key in ("trunk", "distribution_kwargs") if key in metadata}
    return json.dumps(metadata | Hider(needed=needed).settings(of_job), default=str)


@with_default_switches
def _convert(graph: EncodedGraph | RawGraph) -> Any:
    """Return the ONNX program of a module, for any number of rows."""
    logging.getLogger("torch.onnx").setLevel(logging.ERROR)
    for name in ("torch.export", "torch.fx.experimental.symbolic_shapes"):
        logging.getLogger(name).setLevel(logging.CRITICAL)
    shapes = tuple({0: torch.export.Dim("masks" if name == "action_mask" else "rows")} for name in graph.inputs)
    validates = torch.distributions.Distribution._validate_args
    with warnings.catch_warnings(), redirect_stderr(io.StringIO()):
        # The exporter warns about its own code, and prints the operations it cannot convert.
        warnings.simplefilter("ignore")
        # The checks of a distribution's arguments depend on their values.
        torch.distributions.Distribution.set_default_validate_args(False)
        try:
            return torch.onnx.export(
                graph.eval(),
                tuple(graph.inputs.values()),
                input_names=list(graph.inputs),
                output_names=graph.outputs,
                dynamic_shapes=(shapes,),  # `*inputs` counts as one argument.
                verbose=False,
            )
        finally:
            torch.distributions.Distribution.set_default_validate_args(validates)


def _prepare_export(
    stored: StoredPolicy, task: str | None
) -> tuple[TrainablePolicy, EncodedGraph, Correction | None, dict[str, Any]]:
    """Return the policy without a critic's inputs, its network with the normalisation, any correction, and metadata."""
    played, stored = stored.played_environment, stored.for_task(task)
    of_task = stored.job.environment if task is None else played.for_task(played.task_names.index(task))
    environment, settings = stored.job.environment.model_copy(update={"num_envs": 1}), stored.job.network
    plain = environment.model_copy(update={"controller": "", "observe_task": False})
    with closing(make_simulators(plain, seed=0, num_threads=1, life_ends_return="auto")) as simulators:
        correction = Correction(environment, *simulators.spaces()) if environment.controller else None
        seen, taken = (correction.observation_space, correction.action_space) if correction else simulators.spaces()
        seen = space_with_task(seen, len(environment.tasks)) if environment.observe_task else seen
        policy_space = drop_parts(match_parts(stored.parts, seen, taken), settings.critic_keys)
        policy = make_policy(without_critic(stored, taken), policy_space, taken, 0)
        is_masked = stored.is_masked  # Fallback if the environment cannot be reset.
        with suppress(UserError):
            simulators.reset()
            is_masked = simulators.masks is not None
    value_scale = 1 / stored.job.learner.preprocessing.reward_scale
    if (returns := policy.normalization.returns) and not settings.critic_keys:
        # The value head has learnt the values without their offset.
        policy.network.value.bias.data.add_(returns.offset() / returns.divisor())
        value_scale *= returns.divisor()
    network, encoding, graph = policy.network, policy.network.encoding, with_default_switches(EncodedGraph)(policy)
    metadata = {
        "trunk": describe_trunks(list(network.trunks), settings),
        "input_shape": graph.input_shape,
        "input_scale": graph.input_scale,
        "value_scale": value_scale,
        "recurrent": settings.recurrent,
        "state_size": network.recurrence.state_size if network.recurrence is not None else 0,
        "masked": is_masked,
        "environment": Hider().settings(of_task).model_dump(mode="json", exclude={"num_envs"}),
        **({} if task is None else {"task": task}),
        "policy": stored.source,
        "updates": stored.updates,
        "env_steps": stored.env_steps,
        "galampi_version": __version__,
    }
    if graph.mean is not None:
        metadata["observation_clip"] = CLIP
    bounds = encoding.low_and_range
    if encoding.is_image:
        bounds = [(graph.in_input_layout(low), graph.in_input_layout(extent)) for low, extent in bounds]
    scales = [(_to_json(low), _to_json(extent)) for low, extent in bounds]
    if len(scales) > 1:
        # The columns of each part of the observation.
        parts = zip(encoding.parts, scales, strict=True)
        metadata["parts"] = [[part.name, part.kind, part.shape, part.columns.start, *scale] for part, scale in parts]
    else:
        metadata["input_low"], metadata["input_range"] = scales[0]
    metadata |= _describe_actions(network.actuation)
    if correction:
        metadata["controller"] = {"name": environment.controller, **_describe_actions(correction.actuation)}
        log.warning(
            "the export does not contain the controller %s: run that yourself, and pass its action as the input %s",
            environment.controller,
            CONTROLLER_KEY,
        )
    if environment.observe_task:
        metadata["task_names"] = environment.task_names
    if settings.distribution:
        # The outputs are no logits or means, so no reader may take them for such.
        metadata |= {"actions": "own", "distribution": settings.distribution}
        metadata["distribution_kwargs"] = settings.distribution_kwargs
    return policy, graph, correction, metadata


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
