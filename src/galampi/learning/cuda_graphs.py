"""Runs a function of tensors as a CUDA graph, which launches all its kernels by one call.

A graph repeats the kernels of its capture on the same memory. So a function may not read a value on the host, and may
depend only on its arguments and on tensors that change in place. A user's network may break these rules. Therefore
every function is tried, and its replays are compared with it, before the graph replaces it.
"""

import gc
import logging
import warnings
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map_only, tree_unflatten

log = logging.getLogger(__name__)

_NUM_COMPARISONS = 2
_TOLERANCE = 0.02
"""Error of a replay, relative to the norm of a result or of a change. cuDNN adds bfloat16 numbers in any order."""
_ALIGNMENT_BYTES = 256


class Captured:
    """A function on a device, with a graph for each shape of its arguments.

    Arguments may be nested. Arrays, tensors, floats and ints reach the function as tensors on the device. Its results
    are copied, so they stay valid. Only on a GPU are there any graphs.
    """

    def __init__(self, function: Callable[..., Any], device: torch.device, state: Sequence[Tensor]) -> None:
        """`state` holds all tensors that the function changes, and may grow until the first call."""
        self._function, self._device, self._state = function, device, state
        self._graphs: dict[Hashable, _Graph] = {}

    def __call__(self, *arguments: Any) -> Any:
        """Call the function, without waiting for the device."""
        leaves, layout = tree_flatten(arguments)
        leaves = [each if each is None or not getattr(each, "is_cpu", True) else np.asarray(each) for each in leaves]
        key = tuple(each is not None and (each.shape, each.dtype) for each in leaves)
        if (graph := self._graphs.get(key)) is None:
            inputs = _Inputs(leaves, self._device)
            on_device = tree_unflatten(inputs.tensors, layout)
            graph = self._graphs[key] = _Graph(self._function, on_device, inputs, self._state)
        graph.inputs.fill(leaves)
        return tree_map_only(Tensor, torch.clone, graph.run())

    @property
    def is_replayed(self) -> bool:
        """Whether graphs have replaced the function, for all shapes so far."""
        return bool(self._graphs) and all(graph.is_trusted for graph in self._graphs.values())


class _Inputs:
    """The arguments of a graph. Those from the host go up by one copy from pinned memory.

    Attributes:
        tensors: The arguments on the device; None where an argument is.
    """

    def __init__(self, leaves: Sequence[Any], device: torch.device) -> None:
        self.is_on_gpu = device.type == "cuda"
        sizes = [each.nbytes if isinstance(each, np.ndarray) else 0 for each in leaves]
        *starts, total = accumulate((size + -size % _ALIGNMENT_BYTES for size in sizes), initial=0)
        self._pinned = torch.zeros(total, dtype=torch.uint8, pin_memory=self.is_on_gpu)
        self._uploaded = torch.zeros(total, dtype=torch.uint8, device=device)
        self._upload = torch.cuda.Event() if self.is_on_gpu else None
        self._targets: list[Any] = []
        self.tensors: list[Tensor | None] = []
        for leaf, start, size in zip(leaves, starts, sizes, strict=True):
            target: Any
            tensor: Tensor | None
            if isinstance(leaf, np.ndarray):
                target = self._pinned.numpy()[start : start + size].view(leaf.dtype).reshape(leaf.shape)
                tensor = self._uploaded[start : start + size].view(torch.from_numpy(target).dtype).view(leaf.shape)
            else:
                target = tensor = None if leaf is None else torch.empty_like(leaf)
            self._targets.append(target)
            self.tensors.append(tensor)

    def fill(self, leaves: Sequence[Any]) -> None:
        """Begin to copy new arguments."""
        if self._upload:
            self._upload.synchronize()  # The last copy must have read the pinned memory.
        for target, leaf in zip(self._targets, leaves, strict=True):
            if isinstance(leaf, Tensor):
                target.copy_(leaf)
            elif leaf is not None:
                target[...] = leaf
        self._uploaded.copy_(self._pinned, non_blocking=True)
        if self._upload:
            self._upload.record()


class _Graph:
    """A function for one shape of its arguments.

    The first call is plain, and lets libraries prepare their kernels. The second captures the graph. The next ones
    compare it with the function, on other arguments and another state than those of the capture.
    """

    def __init__(self, function: Callable[..., Any], arguments: Any, inputs: _Inputs, state: Sequence[Tensor]) -> None:
        self._function, self._arguments, self.inputs, self._state = function, arguments, inputs, state
        self._num_calls, self._is_plain, self.is_trusted = 0, not inputs.is_on_gpu, False

    def run(self) -> Any:
        """Return the function's result for the present arguments; it is valid until the next call."""
        if self.is_trusted:
            self._graph.replay()
            return self._result
        self._num_calls += 1
        if self._is_plain or self._num_calls == 1:
            return self._function(*self._arguments)
        before, found = [each.clone() for each in self._state], []
        try:
            found = self._capture() if self._num_calls == 2 else self._replay()
        except Exception as error:  # A user's network may raise anything. If it is at fault, the plain call says so.
            self._give_up(str(error).partition("\n")[0])
        for tensor, old in zip(self._state, before, strict=True):
            tensor.copy_(old)
        result = self._function(*self._arguments)
        if self._num_calls > 2 and not self._is_plain:
            expected = _tensors([result, self._state])
            if not all(map(_agrees, found, expected, [None] * (len(expected) - len(before)) + before, strict=True)):
                self._give_up("its replay gives other results")
            self.is_trusted = not self._is_plain and self._num_calls == 2 + _NUM_COMPARISONS
        return result

    def _capture(self) -> list[Tensor]:
        stream = torch.cuda.Stream()
        collects_garbage = gc.isenabled()
        gc.disable()  # Freeing an older graph would break the capture.
        torch.cuda.synchronize()
        try:
            with torch.cuda.stream(stream):
                # A capture that fails leaves torch in a bad state, so first look for its usual cause.
                with _refusing_waits():
                    self._function(*self._arguments)
                self._graph = torch.cuda.CUDAGraph()
                with torch.cuda.graph(self._graph, stream=stream, capture_error_mode="thread_local"):
                    self._result = self._function(*self._arguments)
        finally:
            if collects_garbage:
                gc.enable()
            torch.cuda.synchronize()
        return []

    def _replay(self) -> list[Tensor]:
        self._graph.replay()
        return [each.clone() for each in _tensors([self._result, self._state])]

    def _give_up(self, reason: str) -> None:
        name = getattr(self._function, "__qualname__", "a function")
        log.info("a part of the learner (%s) runs more slowly, without a CUDA graph: %s", name, reason)
        self._is_plain = True


@contextmanager
def _refusing_waits() -> Iterator[None]:
    """Let torch raise RuntimeError where the host would wait for the GPU."""
    before = torch.cuda.get_sync_debug_mode()
    with warnings.catch_warnings(action="ignore"):  # torch calls this mode a prototype.
        torch.cuda.set_sync_debug_mode("error")
        try:
            yield
        finally:
            torch.cuda.set_sync_debug_mode(before)


def _tensors(nested: Any) -> list[Tensor]:
    return [each for each in tree_leaves(nested) if isinstance(each, Tensor)]


def _agrees(found: Tensor, expected: Tensor, before: Tensor | None) -> bool:
    """Return whether a replay has the function's result, or has changed a tensor of the state in the same way."""
    if not expected.is_floating_point():
        return torch.equal(found, expected)
    error, size = (
        (expected - other).nan_to_num().double().norm() for other in (found, 0 if before is None else before)
    )
    return bool(error <= _TOLERANCE * size) and torch.equal(found.isnan(), expected.isnan())
