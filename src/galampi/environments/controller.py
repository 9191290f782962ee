"""A controller of the user, such as a PID, for one episode. It cannot affect other episodes or the simulators."""

import copy
import inspect
import logging
import random
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache, partial
from typing import Any

import numpy as np

from galampi.environments.private_variables import PrivateVariables
from galampi.environments.seeding import GlobalGenerators, restored_generators
from galampi.errors import USER_CODE_ERRORS, UserError
from galampi.job.user_modules import describe_error, explain_user_errors, import_object

log = logging.getLogger(__name__)

_CONTROLLER_STREAM = 2
"""Extra entropy, so that a controller draws other random numbers than a simulator with the same seed."""


class ControllerError(UserError):
    """A controller has no action for an observation. Its episode fails, and other episodes go on."""


class Controller:
    """The controller of one episode: `action = controller(observation, info)`.

    It has its own variables, its own state of the global generators, and its own copies of observation and info.
    """

    def __init__(self, reference: str, kwargs: Mapping[str, Any], seed: int, subject: str) -> None:
        """Create a controller; raise UserError if that fails.

        Args:
            reference: `module:Name` of a function, a callable object, or a class.
            kwargs: Arguments of the class, or further arguments of each call of a function or object.
            seed: Seed of the episode, for the controller's global generators.
            subject: Name of the controller in messages, such as "the baseline 'rules:Pid'".
        """
        module, _, name = reference.partition(":")
        self._subject = subject
        with restored_generators():
            import_object(reference, subject)
            _seed_generators(seed)
            self._restore_generators = GlobalGenerators().save()
        self._variables = PrivateVariables(sys.modules[module], name)
        if self._variables.shared:
            _warn_of_shared_state(subject, ", ".join(sorted(self._variables.shared)))
        given = f"with the arguments {', '.join(kwargs)}" if kwargs else "without arguments"
        with self._isolated(), explain_user_errors(f"{subject} cannot be made {given}:"):
            named = getattr(sys.modules[module], name)
            bound = partial(named, **_with_lists(kwargs))
            self._act = bound() if isinstance(named, type) else bound if kwargs else named
        # Compiled functions may have no signature.
        with explain_user_errors(f"{subject}, called with (observation, info), raises"), suppress(ValueError):
            inspect.signature(self._act, follow_wrapped=False).bind(None, None)

    def __call__(self, observation: Any, info: Mapping[Any, Any]) -> Any:
        """Return the controller's action, unchecked; raise ControllerError if it raises an exception."""
        arguments = _copy(observation), _copy(info)
        try:
            with self._isolated():
                return self._act(*arguments)
        except USER_CODE_ERRORS as error:
            raise ControllerError(
                f"{self._subject}, called with (observation, info), raises {describe_error(error)}"
            ) from error

    @contextmanager
    def _isolated(self) -> Iterator[None]:
        with restored_generators(), self._variables:
            self._restore_generators()
            try:
                yield
            finally:
                self._restore_generators = GlobalGenerators().save()


def _seed_generators(seed: int) -> None:
    """Seed only the generators that `GlobalGenerators` restores: those of the CPU, and torch's if it is imported."""
    words = np.random.SeedSequence([seed, _CONTROLLER_STREAM]).generate_state(3).tolist()
    random.seed(words[0])
    np.random.seed(words[1])
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(words[2])


def _with_lists(value: Any) -> Any:
    """Return a copy of a job's value, with lists for its tuples."""
    if isinstance(value, Mapping):
        return {key: _with_lists(each) for key, each in value.items()}
    return list(map(_with_lists, value)) if isinstance(value, tuple | list) else value


def _copy(value: Any) -> Any:
    """Return a deep copy, but share the entries that cannot be copied, such as the handle of a solver."""
    with suppress(Exception):
        return copy.deepcopy(value)
    return {key: _copy(each) for key, each in value.items()} if isinstance(value, Mapping) else value


@cache
def _warn_of_shared_state(subject: str, names: str) -> None:
    log.warning(
        "%s: episodes share the state of %s, which cannot be copied; if it changes, create it in __init__ of a class",
        subject,
        names,
    )
