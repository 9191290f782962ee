"""A controller of the user, such as a PID, for one episode. It runs as written, and is checked by its behaviour.

When the action of an episode has taken 1, 2, 4, ... values, a new instance gets that episode's inputs again, and must
repeat its actions. A process does this once for each of these numbers, so the check takes no env step and few calls. If
the controller fails it, running episodes catch up on fresh copies of its module, and later ones begin on such copies.

Steps before a late finding ran with shared state. Training goes on, and evaluations play those episodes again.
"""

import copy
import inspect
import logging
import pickle
import random
import sys
import time
import tomllib
import warnings
from annotationlib import Format
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, partial
from importlib.machinery import SourceFileLoader
from importlib.metadata import packages_distributions
from importlib.util import spec_from_file_location
from types import SimpleNamespace
from typing import Any, ClassVar

import cloudpickle
import gymnasium as gym
import numpy as np
import tomli_w

from galampi.environments.nan_check import InvalidResultError
from galampi.environments.seeding import GlobalGenerators, restored_generators
from galampi.environments.spaces.action_encoding import Actuation
from galampi.errors import USER_CODE_ERRORS, UserError
from galampi.job.user_modules import describe_error, explain_user_errors, import_object

log = logging.getLogger(__name__)

_CONTROLLER_STREAM = 2  # Extra entropy, so that a controller draws other numbers than a simulator with its seed.
_WARM_START, _ROUNDING = 1e-3, 1e-6  # Tolerances with and without a warm start, as shares of half an action's range.
_MAX_STEPS = 256  # Steps of an episode that are checked.
_MIN_VALUES, _MAX_S = 4, 1.0  # Beyond so many values of the action, the check goes on only until it has taken so long.
_PAUSE_S = 0.02  # A pause in a replay changes the action of a controller that reads the clock.
_RAISES = ", called with (observation, info), raises"


class ControllerError(UserError):
    """A controller has no action for an observation. Its episode fails, and other episodes go on."""


class Findings:
    """Results of this process's check of one controller. `load` gives the class or function for a new episode."""

    by_controller: ClassVar[dict[tuple[int, str], Findings]] = {}
    late: ClassVar[list[tuple[str, int]]] = []
    """Controllers that got copies after the second call of an episode, here or in a worker: earlier actions may be
    wrong. Each is a `module:Name` with its number of untried ways to copy it."""
    inherited: ClassVar[dict[str, int]] = {}
    """The list `late` of the process that has started this worker. These controllers get copies from the start."""

    def __init__(self, reference: str, named: Any) -> None:
        self.load: Callable[[], Any] = lambda: named
        self.deferred: Controller | None = None  # Start of the first episode, which needs no check while it is alone.
        self.reference, self.named, self.checked = reference, named, set[tuple[int, bool]]()
        self.copies = _ways_to_copy(reference)
        while len(self.copies) > self.inherited.get(reference, len(self.copies)):
            _, self.load = self.copies.pop(0)
        self.num_episodes, self.last_episode, self.spent_s = 0, 0, 0.0
        self.is_side_by_side = self.is_incurable = self.logs = False


class Controller:
    """The controller `module:Name` in one episode: `action = controller(observation, info)`."""

    def __init__(self, reference: str, kwargs: Any, space: Any, seed: int, subject: str, *, logs: bool = True) -> None:
        """Create it for an action space, or raise UserError. Unless it `logs`, another process reports the findings."""
        with restored_generators():
            named = import_object(reference, subject)
        key, self._subject, self._actuation = (id(named), repr(kwargs)), subject, Actuation(space)
        if key not in Findings.by_controller:
            Findings.by_controller[key] = Findings(reference, named)
        self._found = found = Findings.by_controller[key]
        found.num_episodes, found.logs = found.num_episodes + 1, found.logs or logs
        self._episode, self._num_values, self._inputs, self._rows = found.num_episodes, 0, list[Any](), list[Any]()
        if deferred := found.deferred:
            deferred._check(found)
            found.deferred, found.checked = None, set()
        self._create = partial(_Instance, kwargs, seed, subject)
        self._load, self._instance = found.load, self._create(found.load())

    def __call__(self, observation: Any, info: Mapping[Any, Any]) -> Any:
        """Return the controller's action, unchecked; raise ControllerError if it raises an exception."""
        found, action = self._found, self._instance.act(observation, info)
        found.is_side_by_side |= bool(self._inputs) and found.last_episode != self._episode
        found.last_episode = self._episode
        if len(self._inputs) < _MAX_STEPS:
            self._inputs = [*self._inputs, (_copy(observation), _copy(info))]
            self._rows = [*self._rows, self._to_row(action)]
            self._num_values += (is_new := len(self._rows) == 1 or _differ(*self._rows[-2:]))
            if found.num_episodes == 1 and is_new and self._num_values <= _MIN_VALUES:
                found.deferred = copy.copy(self)
            elif found.num_episodes > 1 and self._load is found.load and self._num_values.bit_count() == 1:
                self._check(found)
            if self._load is not found.load:
                action = self._catch_up(found.load)
        if isinstance(action, BaseException):
            raise ControllerError(f"{self._subject}{_RAISES} {describe_error(action)}") from action
        return action

    def _catch_up(self, load: Callable[[], Any]) -> Any:
        self._load, self._instance = load, self._create(load())
        actions = [self._instance.act(*inputs) for inputs in self._inputs]
        self._rows = list(map(self._to_row, actions))
        return actions[-1]

    def _check(self, found: Findings) -> None:
        key, started_s = (self._num_values, found.is_side_by_side), time.monotonic()
        if key in found.checked or found.is_incurable or (self._num_values > _MIN_VALUES and found.spent_s > _MAX_S):
            return
        found.checked.add(key)
        if _differ(self._rows, self._replay(found.load, is_disturbed=True), _WARM_START):
            log.log(logging.WARNING if found.logs else logging.DEBUG, "%s %s", self._subject, self._separate(found))
        found.spent_s += time.monotonic() - started_s

    def _separate(self, found: Findings) -> str:
        while found.copies:
            copied, load = found.copies.pop(0)
            if not _differ(self._replay(load), self._replay(load, is_disturbed=True)):
                found.load = load
                if len(self._inputs) > 2:
                    Findings.late.append((found.reference, len(found.copies)))
                return f"keeps state between episodes, so each episode now gets a fresh copy of {copied}"
        found.is_incurable = True
        causes = "read the clock, draw unseeded random numbers, or keep state that galampi cannot copy"
        return f"does not repeat its actions for the same inputs, and runs as it is: it may {causes}"

    def _replay(self, load: Callable[[], Any], *, is_disturbed: bool = False) -> Any:
        """Return a new instance's actions. It is disturbed by a pause, and by another if episodes run side by side."""
        with suppress(UserError):
            instance, rows = self._create(load()), []
            other = self._create(load()) if is_disturbed and self._found.is_side_by_side else None
            for step, inputs in enumerate(self._inputs, 1):
                if other:
                    other.act(*self._inputs[-1])
                time.sleep(_PAUSE_S * (is_disturbed and step == len(self._inputs)))
                rows.append(self._to_row(instance.act(*inputs)))
            return rows
        return None

    def _to_row(self, action: Any) -> np.ndarray:
        with suppress(InvalidResultError):
            return self._actuation.invert(action)
        return np.full(self._actuation.shape, np.nan)


class _Instance:
    """A function, or a new instance of a class. It has its own state of the global generators, and copied inputs."""

    def __init__(self, kwargs: Mapping[str, Any], seed: int, subject: str, named: Any) -> None:
        bound = partial(named, **tomllib.loads(tomli_w.dumps(kwargs)))  # A copy, with lists for a job's tuples.
        given = f"with the arguments {', '.join(kwargs)}" if kwargs else "without arguments"
        with restored_generators(), explain_user_errors(f"{subject} cannot be made {given}:"):
            # Only generators that `GlobalGenerators` restores are seeded: not a GPU's, nor torch's before its import.
            words = np.random.SeedSequence([seed, _CONTROLLER_STREAM]).generate_state(3).tolist()
            random.seed(words[0])
            np.random.seed(words[1])
            if torch := sys.modules.get("torch"):
                torch.default_generator.manual_seed(words[2])
            self._act = bound() if isinstance(named, type) else bound if kwargs else named
            self._restore_generators = GlobalGenerators().save()
        with explain_user_errors(subject + _RAISES), suppress(ValueError):  # Compiled functions may have no signature.
            inspect.signature(self._act, follow_wrapped=False, annotation_format=Format.STRING).bind(None, None)

    def act(self, observation: Any, info: Mapping[Any, Any]) -> Any:
        """Return a copy of the controller's action, or the exception that it raises."""
        with restored_generators():
            self._restore_generators()
            try:
                return _copy(self._act(_copy(observation), _copy(info)))
            except USER_CODE_ERRORS as error:
                return error
            finally:
                self._restore_generators = GlobalGenerators().save()


def _differ(one: Any, other: Any, tolerance: float = _ROUNDING) -> bool:
    return one is None or other is None or not np.allclose(one, other, _ROUNDING, tolerance, equal_nan=True)


def _copy(value: Any) -> Any:
    """Return a deep copy, but share the entries that cannot be copied, such as the handle of a solver."""
    with suppress(Exception):
        return copy.deepcopy(value)
    return {key: _copy(each) for key, each in value.items()} if isinstance(value, Mapping) else value


def _ways_to_copy(reference: str) -> list[tuple[str, Callable[[], Any]]]:
    """Return the ways to a fresh copy of `module:Name`, smallest first: what is copied, and a function that does it.

    The imported modules stay as they are.
    """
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
