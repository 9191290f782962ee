"""Fresh copies of the modules of a controller that keeps state in them. The imported modules stay as they are."""

import sys
import warnings
from collections.abc import Callable
from functools import cache, partial
from importlib.machinery import SourceFileLoader
from importlib.metadata import packages_distributions
from importlib.util import spec_from_file_location
from types import SimpleNamespace
from typing import Any

import gymnasium as gym

from galampi.environments.seeding import restored_generators
from galampi.job.user_modules import import_object


def ways_to_copy(reference: str) -> list[tuple[str, Callable[[], Any]]]:
    """Return the ways to a fresh copy of `module:Name`, smallest first: what is copied, and a function that does it."""
    own = reference.partition(":")[0].partition(".")[0]
    libraries = cache(lambda: {*packages_distributions(), *sys.stdlib_module_names, "galampi", "__main__"})

    class Loader(SourceFileLoader):
        get_code = cache(SourceFileLoader.get_code)  # The files may be edited while the job runs.

    def load(with_imports: bool) -> Any:
        files = {name: str(getattr(each, "__dict__", {}).get("__file__")) for name, each in sys.modules.copy().items()}
        sources = {name: file for name, file in files.items() if file.endswith(".py")}
        packages = {own} | ({name.partition(".")[0] for name in sources} - libraries() if with_imports else set())
        kept = {name: sys.modules.pop(name) for name in files if name.partition(".")[0] in packages}
        registered = gym.registry.copy()

        def find_spec(name: str, *_: Any) -> Any:
            return spec_from_file_location(name, loader=Loader(name, sources[name])) if name in sources else None

        sys.meta_path.insert(0, finder := SimpleNamespace(find_spec=find_spec))
        try:
            with restored_generators(), warnings.catch_warnings(action="ignore"):
                return import_object(reference, f"the controller {reference!r}")
        finally:
            sys.meta_path.remove(finder)
            sys.modules.update(kept)
            gym.registry.update(registered)

    ways = ("its module", partial(load, False)), ("its module and those of yours that it imports", partial(load, True))
    return [] if own == "__main__" else [*ways]  # A script or a notebook cannot run again.
