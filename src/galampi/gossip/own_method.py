"""Runs the hooks of a user's method, and reports their mistakes in one line."""

import math
from collections.abc import Mapping
from numbers import Real
from typing import Any, NoReturn

import numpy as np

from galampi.errors import USER_CODE_ERRORS, BrokenRunError, LostRankError, UserError, shorten
from galampi.gossip.methods import Method, MethodSetup, Step
from galampi.job.own_method import import_method
from galampi.job.user_modules import describe_error


class OwnMethod(Method):
    """A user's method, with checks of all that it returns and changes."""

    def __init__(self, setup: MethodSetup) -> None:
        super().__init__(setup)
        kind, settings = import_method(setup.settings)
        if kind.traits.one_policy and (kind.before_step, kind.after_step) == (Method.before_step, Method.after_step):
            self._refuse("class", "defines neither before_step nor after_step, so the ranks would exchange nothing")
        self._method = kind.__new__(kind)
        self._call("__init__", setup._replace(settings=settings))

    def before_step(self, step: Step) -> float | None:
        """Call the hook, and check its factor."""
        scale = self._call("before_step", step)
        if scale is None:
            return None
        if isinstance(scale, bool) or not (isinstance(scale, Real) and 0 <= float(scale) < math.inf):
            self._refuse("before_step", f"returns {shorten(repr(scale))}; must be None, or a factor of at least 0")
        return float(scale)

    def after_step(self, step: Step) -> None:
        """Call the hook."""
        self._call("after_step", step)

    def state(self) -> dict[str, Any]:
        """Return the state as arrays."""
        return self._read_table("state", "numpy arrays or numbers", max_ndim=math.inf)

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Call the hook."""
        self._call("load_state", state)

    def statistics(self) -> dict[str, float]:
        """Return the statistics as floats."""
        return {name: float(value) for name, value in self._read_table("statistics", "numbers", max_ndim=0).items()}

    def _call(self, hook: str, *arguments: Any) -> Any:
        try:
            result = getattr(self._method, hook)(*arguments)
        except (LostRankError, BrokenRunError):
            raise
        except USER_CODE_ERRORS as error:
            self._refuse(hook, f"raises {describe_error(error).removeprefix('UserError: ')}")
        for name in ("parameters", "gradient"):
            if not hasattr(self._method, name):
                self._refuse(hook, "must call super().__init__(setup)")
            if getattr(self._method, name) is not getattr(self, name):
                self._refuse(hook, f"replaces self.{name}; must change it in place, as by self.{name}[:] = ...")
        if hook in ("before_step", "after_step") and not np.isfinite(self.parameters).all():
            self._refuse(hook, "leaves parameters that are not finite")
        return result

    def _read_table(self, hook: str, kinds: str, max_ndim: float) -> dict[str, Any]:
        table, arrays = self._call(hook), {}
        if not isinstance(table, Mapping):
            self._refuse(hook, f"returns {shorten(repr(table))}; must be a dict of {kinds}")
        for name, value in table.items():
            arrays[name] = array = np.asarray(value if isinstance(value, Real | np.ndarray | np.generic) else None)
            if not (isinstance(name, str) and name and "/" not in name):
                self._refuse(hook, f"returns the name {name!r}; must be text without '/'")
            if array.dtype.kind not in "biuf" or array.ndim > max_ndim:
                self._refuse(hook, f"returns {shorten(' '.join(repr(value).split()))} as {name!r}; must be {kinds}")
        return arrays

    def _refuse(self, hook: str, mistake: str) -> NoReturn:
        raise UserError(f"gossip.method is {self.settings.method!r}, whose {hook} {mistake}")
