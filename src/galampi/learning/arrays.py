"""Operations that are the same for the flat vector on the host and on a device, so that a learner is written once.

On a device, arrays and numbers are tensors. No code there may branch on a value, because it would wait for the device,
and a CUDA graph would keep the branch of its capture. On the host they are numpy arrays and floats, because a call of
torch takes longer than the arithmetic of a small network. `vectors.py` has the operations on long vectors.

Each optimizer step makes a hundred such calls, so they compare types: `isinstance` of torch takes five times as long.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from functools import reduce
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor

type Values = Any
"""A numpy array on the host, or a tensor on a device."""
type Number = Any
"""A float or a bool, or a tensor without axes on a device."""


def to_host(values: Values) -> np.ndarray:
    """Return values as an array. From a device this is a copy, which waits for the device."""
    return values.detach().cpu().numpy() if isinstance(values, Tensor) else np.asarray(values)


def to_floats(numbers: Sequence[Number]) -> list[float]:
    """Return numbers as floats, with one copy for all that are on a device."""
    on_device = [each.double() for each in numbers if isinstance(each, Tensor)]
    read = iter(torch.stack(on_device).tolist() if on_device else ())
    return [next(read) if isinstance(each, Tensor) else each for each in numbers]


def to_number(tensor: Tensor) -> Number:
    """Return the only value of a tensor, as a float if it is on the host."""
    return tensor.item() if tensor.is_cpu else tensor.detach().double()


def from_tensor(tensor: Tensor) -> Values:
    """Return a view of a tensor, as an array if it is on the host."""
    return tensor.detach().numpy() if tensor.is_cpu else tensor.detach()


def beside(other: Values, array: Values) -> Values:
    """Return an array in the memory where `other` is. A copy to a device does not wait."""
    if type(other) is not Tensor or type(array) is Tensor:
        return array
    tensor = torch.from_numpy(np.require(array, requirements=["C", "W"]))
    return (tensor.pin_memory() if other.is_cuda else tensor).to(other.device, non_blocking=True)


def assign(target: Values, array: Values) -> None:
    """Copy an array from the host into `target`."""
    target[...] = beside(target, array)


def copy_of(values: Values) -> Values:
    """Return a copy in the same memory."""
    return values.clone() if type(values) is Tensor else values.copy()


def concatenate(parts: Sequence[Values]) -> Values:
    """Join arrays along their first axis; a single one is not copied."""
    return parts[0] if len(parts) == 1 else torch.cat([*parts]) if type(parts[0]) is Tensor else np.concat(parts)


def take(values: Values, rows: np.ndarray) -> Values:
    """Return a copy of some rows, whose indices are on the host."""
    return values[beside(values, rows)] if type(values) is Tensor else values.take(rows, 0)


def split(values: Values, starts: Iterable[int]) -> list[Values]:
    """Return views of the parts before, between and after some indices."""
    return [values[start:stop] for start, stop in pairwise([0, *starts, None])]


def unpack(values: Values) -> Sequence[Number]:
    """Return the present numbers of a short vector, in float64."""
    numbers: Sequence[Number] = (
        values.to(torch.float64, copy=True).unbind() if type(values) is Tensor else values.tolist()
    )
    return numbers


def pack(target: Values, *numbers: Number) -> None:
    """Write numbers to a short vector."""
    if type(target) is Tensor:
        target.copy_(torch.stack([x.to(target) if type(x) is Tensor else target.new_full((), x) for x in numbers]))
    else:
        target[:] = numbers


def where(condition: Number, first: Number, second: Number) -> Number:
    """Return the first number if a condition holds, and otherwise the second."""
    return torch.where(condition, first, second) if type(condition) is Tensor else first if condition else second


def copy_if(condition: Number, target: Values, source: Values | float) -> None:
    """Overwrite `target` if a condition holds."""
    if type(condition) is Tensor:
        target.copy_(torch.where(condition, source, target))
    elif condition:
        target[...] = source


def run_if(condition: Number, function: Callable[[], None], changed: Sequence[Values]) -> None:
    """Let a function change some arrays only if a condition holds. On a device it always runs, and may be undone."""
    if type(condition) is Tensor:
        before = [*map(copy_of, changed)]
        function()
        for values, old in zip(changed, before, strict=True):
            copy_if(~condition, values, old)
    elif condition:
        function()


def divide(dividend: Number, divisor: Number, default: Number = 0.0) -> Number:
    """Return a quotient, or `default` if the divisor is 0."""
    if type(divisor) is Tensor:
        return torch.where(divisor == 0, default, dividend / divisor)
    return dividend / divisor if divisor else default


def minimum(first: Number, second: Number) -> Number:
    """Return the smaller of two numbers."""
    if type(first) is Tensor:
        return first.clamp(max=second)
    return second.clamp(max=first) if type(second) is Tensor else second if second < first else first


def maximum(*numbers: Number) -> Number:
    """Return the largest of some numbers; the first must be a tensor if any is."""
    return reduce(lambda a, b: a.clamp(min=b), numbers) if type(numbers[0]) is Tensor else max(numbers)


def sqrt(number: Number) -> Number:
    """Return a square root; 0 for a number that rounding has made negative."""
    return number.clamp(min=0).sqrt() if type(number) is Tensor else math.sqrt(max(number, 0.0))


def exp(number: Number) -> Number:
    """Return e to the power of a number."""
    return number.exp() if type(number) is Tensor else math.exp(number)


def log(number: Number) -> Number:
    """Return a natural logarithm; minus infinity for 0."""
    return number.log() if type(number) is Tensor else math.log(number) if number else -math.inf
