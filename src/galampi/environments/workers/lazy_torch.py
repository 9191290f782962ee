"""Configures torch without importing it, because the import takes seconds and hundreds of megabytes in each worker."""

import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

_PENDING: dict[str, tuple[Any, ...]] = {}
"""Calls to make once torch is imported: arguments by function name."""


def call_torch(function: str, *arguments: Any) -> None:
    """Call a function of torch now if torch is imported, else defer it; a later deferred call replaces this one."""
    if "torch" in sys.modules:
        getattr(sys.modules["torch"], function)(*arguments)
        return
    if not _PENDING:
        sys.meta_path.insert(0, _TorchFinder())
    _PENDING[function] = arguments


class _TorchFinder:
    """Import hook that makes the pending calls."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == "torch" else None
        if spec is None or spec.loader is None:
            return None
        execute: Callable[[ModuleType], None] = spec.loader.exec_module

        def execute_and_call(torch: ModuleType) -> None:
            execute(torch)
            for function, arguments in _PENDING.items():
                getattr(torch, function)(*arguments)

        spec.loader.exec_module = execute_and_call  # type: ignore[method-assign, assignment]
        return spec
