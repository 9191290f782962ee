"""Isolates galampi from torch's global modes ("switches"): default dtype, default device, inference mode and autocast.

A user's module, environment or calling program may change these. galampi's classes compute with torch's defaults,
while simulators and the caller keep the user's switches.
"""

import inspect
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any

import torch

Switches = tuple[torch.dtype, torch.device, bool, bool, bool]
"""Default dtype, default device, inference mode, and autocast on the CPU and on GPUs."""

_CPU = torch.device("cpu")
_DEFAULTS: Switches = torch.float32, _CPU, False, False, False
_suspended = threading.local()
"""Holds the user's switches in its attribute `switches` while the defaults are active."""


def _read() -> Switches:
    # Reading the default device is slow. torch sets it by a function mode, so skip the read if there is no mode.
    device = torch.empty(0).device if torch._C._len_torch_function_stack() else _CPU
    is_autocast = torch.is_autocast_enabled
    return torch.get_default_dtype(), device, torch.is_inference_mode_enabled(), is_autocast("cpu"), is_autocast("cuda")


@contextmanager
def _switched_to(switches: Switches) -> Iterator[None]:
    (dtype, device, is_inference, *autocasts), before = switches, _read()
    with ExitStack() as stack:
        stack.callback(setattr, _suspended, "switches", getattr(_suspended, "switches", None))
        _suspended.switches = before if switches == _DEFAULTS else None
        stack.callback(torch.set_default_dtype, before[0])
        torch.set_default_dtype(dtype)
        if device != before[1]:
            stack.enter_context(device)
        if is_inference != before[2]:
            stack.enter_context(torch.inference_mode(is_inference))
        for kind, is_on, was_on in zip(("cpu", "cuda"), autocasts, before[3:], strict=True):
            if is_on != was_on:
                stack.enter_context(torch.autocast(kind, enabled=is_on))
        yield


def with_default_switches[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Wrap a function so that it runs with torch's default switches."""

    @wraps(function)
    def call(*arguments: P.args, **keywords: P.kwargs) -> T:
        if _read() == _DEFAULTS:
            return function(*arguments, **keywords)
        with _switched_to(_DEFAULTS):
            return function(*arguments, **keywords)

    return call


def with_user_switches[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Wrap a function so that it runs with the user's switches.

    Call this inside `with_default_switches`, and use the result only there.
    """
    switches = getattr(_suspended, "switches", None)
    return function if switches is None else _switched_to(switches)(function)


def uses_default_switches[T](cls: type[T]) -> type[T]:
    """Apply `with_default_switches` to the constructor and the public methods of a class, and to their generators."""
    for name, method in list(vars(cls).items()):
        if inspect.isfunction(method) and (name in ("__init__", "__call__") or not name.startswith("_")):
            wrap = _stepwise if inspect.isgeneratorfunction(method) else with_default_switches
            setattr(cls, name, wrap(method))
    return cls


def _stepwise(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a generator function so that each `next` runs with the default switches."""

    @wraps(function)
    def generate(*arguments: Any, **keywords: Any) -> Iterator[Any]:
        return iter(with_default_switches(function(*arguments, **keywords).__next__), object())

    return generate
