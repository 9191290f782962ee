"""The modules from which `export --onnx` and `--onnx-raw` make their graphs."""

import math

import numpy as np
import torch
from torch import Tensor, nn

from galampi.environments.residual_action import CONTROLLER_KEY, Correction
from galampi.environments.spaces.action_encoding import ActionPart
from galampi.environments.spaces.observation_encoding import Keys, OneHot, Part, part_name
from galampi.learning.actions.distributions import mode_of
from galampi.learning.networks.architectures import Layers
from galampi.learning.networks.recurrence import Memory
from galampi.learning.normalization.observation_moments import CLIP
from galampi.learning.policy import TrainablePolicy


class EncodedGraph(nn.Module):
    """A network with its normalisation, for observations that are encoded and multiplied by `input_scale`.

    Attributes:
        input_shape: Shape of one input. A built-in MLP takes an image flat, in the layout of the observation space.
        input_scale: Factor by which the caller multiplies encoded observations.
        mean, std: Statistics [*encoded shape] of the scaled observations; None without normalisation.
        inputs: Example inputs for the exporter, by name: two rows of zeros.
        outputs: Names of the outputs.
    """

    mean: Tensor | None
    std: Tensor | None

    def __init__(self, policy: TrainablePolicy) -> None:
        super().__init__()
        self.network, self._encoding = policy.network, (encoding := policy.network.encoding)
        trunk = self.network.trunks[0]
        is_flat = isinstance(trunk, Layers) and not isinstance(trunk[0], nn.Conv2d)
        self.input_shape = (math.prod(encoding.shape),) if is_flat else encoding.shape
        # Large images of bytes come scaled to [0, 1], whether or not they are centred.
        normalization = policy.normalization
        self.input_scale = encoding.scale if normalization.images or normalization.columns is None else 1.0
        statistics = normalization.observation_statistics()
        for k, name in enumerate(("mean", "std")):
            values = statistics and torch.from_numpy(statistics[k].reshape(encoding.shape) * self.input_scale)
            self.register_buffer(name, values)
        self.inputs, self.outputs = {"observations": torch.zeros(2, *self.input_shape)}, ["outputs", "value"]
        if self.network.recurrence is not None:
            self.inputs["state"] = self.network.recurrence.new_memory(2).state
            self.outputs.append("next_state")

    def in_input_layout(self, values: np.ndarray) -> np.ndarray:
        """Rearrange one value for each element of an encoded observation, such as its mean, to [*input_shape]."""
        if len(self.input_shape) > 1:
            return values.reshape(self.input_shape)
        return values.ravel()[np.argsort(self._encoding.indices.ravel())]

    def forward(self, *inputs: Tensor) -> tuple[Tensor, ...]:
        """Return the `outputs` for the `inputs`."""
        observations, *state = inputs
        if self.input_shape != self._encoding.shape:
            observations = observations[:, torch.from_numpy(self._encoding.indices.copy())]
        return self.predict(observations, *state)

    def predict(self, observations: Tensor, state: Tensor | None = None) -> tuple[Tensor, ...]:
        """Return outputs [N, outputs], values [N, 1] and any next state, for scaled, encoded observations."""
        if self.mean is not None and self.std is not None:
            observations = ((observations - self.mean) / self.std).clamp(-CLIP, CLIP)
        memory = None if state is None else Memory(state, torch.ones(1, state.shape[0], dtype=torch.bool))
        outputs, values, _, next_state = self.network(observations, memory)
        return (outputs, values[:, None]) if state is None else (outputs, values[:, None], next_state)


class RawGraph(nn.Module):
    """An `EncodedGraph` between the environment's own observations and its own deterministic actions.

    With a `Correction` the graph also takes the controller's action, and gives the whole action.

    Attributes:
        observed: Keys in the environment's observation of each input that is a part of it, by name.
        inputs: Example inputs for the exporter, by name: the parts of an observation, any state, and any mask.
        outputs: Names of the outputs: those of the `EncodedGraph`, and then the parts of the action.
    """

    def __init__(self, policy: TrainablePolicy, correction: Correction | None, *, is_masked: bool) -> None:
        super().__init__()
        self.encoded, self._sampler, self._encoding = EncodedGraph(policy), policy.sampler, policy.network.encoding
        self._action_parts = policy.network.actuation.parts
        self._whole_parts = correction.actuation.parts if correction else []
        self.inputs, self.observed = dict[str, Tensor](), dict[str, Keys]()
        for part in self._encoding.parts:
            name = part.name
            if not correction or part.keys[0] != CONTROLLER_KEY:
                keys = correction.own_keys(part.keys) if correction else part.keys
                self.observed[name := _name("observation", keys)] = keys
            self.inputs[name] = torch.from_numpy(np.zeros((2, *part.value_shape), part.value_dtype))
        self.inputs |= {name: each for name, each in self.encoded.inputs.items() if name == "state"}
        if is_masked:
            self.inputs["action_mask"] = torch.ones(2, policy.network.actuation.num_choices, dtype=torch.bool)
        self.outputs = [*self.encoded.outputs, *(_name("action", part.keys) for part in self._action_parts)]

    def forward(self, *inputs: Tensor) -> tuple[Tensor, ...]:
        """Return the `outputs` for the `inputs`."""
        given = dict(zip(self.inputs, inputs, strict=True))
        for part in self._whole_parts:
            name = _name(CONTROLLER_KEY, part.keys)
            given[name] = _convert(part, given[name].reshape(-1, part.sizes.size))
        parts = zip(self._encoding.parts, self._encoding.low_and_range, given.values(), strict=False)
        rows = torch.cat([_encode(part, *bounds, values) for part, bounds, values in parts], 1)
        observations = rows.reshape(-1, *self._encoding.shape) * self.encoded.input_scale
        results = self.encoded.predict(observations, given.get("state"))
        masks = given.get("action_mask")
        if masks is not None:
            # The default of this input has one row.
            masks = masks[torch.arange(rows.shape[0]).clamp(max=masks.shape[0] - 1)]
        numbers = self._sampler.to_numbers(mode_of(self.encoded.network.distribution_of(results[0], masks)))
        numbers = numbers.reshape(rows.shape[0], -1)
        actions = [_convert(part, numbers[:, part.columns]) for part in self._action_parts]
        for k, part in enumerate(self._whole_parts):
            whole = given[_name(CONTROLLER_KEY, part.keys)] + actions[k]
            actions[k] = _convert(part, whole.reshape(-1, part.sizes.size))
        return *results, *actions


def _name(prefix: str, keys: Keys) -> str:
    return part_name((prefix, *keys))


def _convert(part: ActionPart, numbers: Tensor) -> Tensor:
    """Return the environment's actions for numbers [N, k], as `ActionPart` does."""
    dtype = torch.from_numpy(np.zeros(0, part.space.dtype)).dtype
    if part.is_continuous:
        middle, half_range, low, high = map(torch.from_numpy, (part.middle, part.half_range, part.low, part.high))
        values = torch.minimum(torch.maximum(middle + half_range * numbers.double(), low), high)
        values = values if dtype.is_floating_point else values.round()
    else:
        values = numbers.long() + torch.from_numpy(part.starts)
    return values.to(dtype).reshape(-1, *(part.space.shape or ()))


def _encode(part: Part, low: np.ndarray, extent: np.ndarray, values: Tensor) -> Tensor:
    """Return the columns of values [N, *value_shape]: one-hot, or (x - low) / extent with an image's channels first."""
    if isinstance(part, OneHot):
        sources = torch.from_numpy(np.arange(len(part.sizes)).repeat(part.sizes))
        choices = np.concatenate([start + np.arange(size) for start, size in zip(part.starts, part.sizes, strict=True)])
        return (
            values.long().reshape(-1, len(part.sizes)).index_select(1, sources) == torch.from_numpy(choices)
        ).float()
    # Subtract the offset from large integers before rounding them to float32.
    dtype = np.result_type(part.value_dtype, np.float32) if low.any() else np.float32
    offset, divisor = (
        torch.from_numpy((each if np.ptp(each) else each[:1]).astype(dtype)) for each in (low.ravel(), extent.ravel())
    )
    values = values.to(offset.dtype)
    if part.channels_last:
        values = values.movedim(-1, -3)
    return ((values.reshape(-1, math.prod(part.shape)) - offset) / divisor).float()
