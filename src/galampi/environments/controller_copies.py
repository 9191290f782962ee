"""Fresh copies of the modules of a controller that keeps state in them. The imported modules stay as they are."""

import pickle
import sys
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from importlib.machinery import SourceFileLoader
from importlib.metadata import packages_distributions
from importlib.util import spec_from_file_location
from types import SimpleNamespace
from typing import Any

import cloudpickle
import gymnasium as gym

from galampi.environments.seeding import restored_generators
from galampi.errors import USER_CODE_ERRORS
from galampi.job.user_modules import explain_user_errors, import_object


def ways_to_copy(reference: str) -> list[tuple[str, Callable[[], Any]]]:
    """Return the ways to a fresh copy of `module:Name`, smallest first: what is copied, and a function that does it."""
    own = reference.partition(":")[0].partition(".")[0]
    if own == "__main__":
        return _ways_to_copy_from_script(import_object(reference, f"the controller {reference!r}"))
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

    return [
        ("its module", partial(load, False)),
        ("its module and those of yours that it imports", partial(load, True)),
    ]


def _ways_to_copy_from_script(named: Any) -> list[tuple[str, Callable[[], Any]]]:
    """Pickle a controller with all that it uses of a script or notebook, which cannot run again; before its first call.

    Return no way if a part cannot be pickled, such as an open file.
    """
    script, pickled = sys.modules["__main__"], b""
    with suppress(*USER_CODE_ERRORS), warnings.catch_warnings(action="ignore"):
        # In a worker process the script has another name, under which it would be pickled as a mere reference.
        cloudpickle.register_pickle_by_value(script)
        try:
            pickled = cloudpickle.dumps(named)
        finally:
            cloudpickle.unregister_pickle_by_value(script)

    def load() -> Any:
        # Otherwise cloudpickle would overwrite the classes that this process has, instead of creating new ones.
        known = cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID
        kept = dict(known)
        known.clear()
        try:
            with restored_generators(), explain_user_errors("the controller cannot be copied:"):
                return pickle.loads(pickled)
        finally:
            known.update(kept)

    return [("the variables of your script or notebook that it uses", load)] if pickled else []
