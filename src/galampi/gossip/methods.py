"""`Method`, the interface of `gossip.method`; the four built-in methods; the checks of a user's. Uses no MPI.

An optimizer step of every method is

    gradient -> method.before_step -> step -> method.after_step

|  method    | before_step              | after_step               |
|------------|--------------------------|--------------------------|
|  push-sum  | average arrived messages | send                     |
|  gala      |                          | send, and then average   |
|  allreduce | average the gradients    |                          |
|  none      |                          |                          |
"""

import math
from collections.abc import Callable, Mapping
from numbers import Real
from typing import Any, ClassVar, NamedTuple, NoReturn, TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray

from galampi.errors import USER_CODE_ERRORS, BrokenRunError, LostRankError, UserError, shorten
from galampi.job.method_traits import TRAITS, Traits
from galampi.job.own_method import MethodSettings, import_method
from galampi.job.user_modules import describe_error


class Step(NamedTuple):
    """An optimizer step, as a method sees it."""

    number: int
    """Number of the step, from 1. At a resume, all ranks go on from the same number."""
    num_samples: int
    """Number of rows that this rank's gradient is the mean of; with 0, the gradient is zero."""


class MethodSetup(NamedTuple):
    """The arguments of a method, which `Method.__init__` stores."""

    settings: Any
    rank: int
    num_ranks: int
    parameters: NDArray[np.float32]
    is_trained: NDArray[np.bool_]
    gradient: NDArray[np.float32]
    average: Callable[[Any, float], bool]
    receive: Callable[[], float]
    send: Callable[[], None]


class Method:
    """The base class of a way in which ranks learn together. Each rank has one instance.

    Attributes:
        traits: Properties of the method that the rest of galampi asks for.
        settings: The table [gossip] of the job, as an instance of the class `Settings`.
        rank: Number of this rank.
        num_ranks: Number of ranks.
        parameters: Parameters of the learner, followed by its running statistics, [P] float32. Change them in place.
        is_trained: Whether the optimizer changes each of `parameters`, [P] bool. It does not change running
            statistics and frozen parameters, such as a target network.
        gradient: Gradient for the next optimizer step, followed by the batch means of the running statistics,
            float32. `before_step` may change it in place, where `is_trained[: gradient.size]`.
    """

    traits: ClassVar[Traits] = Traits()
    Settings: TypeAlias = MethodSettings  # noqa: UP040 - Users derive their settings from it.

    def __init__(self, setup: MethodSetup) -> None:
        """Start a rank. At a resume, `parameters` are those of the checkpoint, and `load_state` comes next."""
        self._setup = setup
        self.settings, self.rank, self.num_ranks = setup.settings, setup.rank, setup.num_ranks
        self.parameters, self.is_trained, self.gradient = setup.parameters, setup.is_trained, setup.gradient

    def before_step(self, step: Step) -> float | None:
        """Act after the gradient is computed and before the optimizer step; optionally return a factor on the step."""
        return None

    def after_step(self, step: Step) -> None:
        """Act after the optimizer step."""

    def state(self) -> Mapping[str, ArrayLike]:
        """Return the arrays and numbers that a checkpoint must keep, by name."""
        return {}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from this rank's `state`.

        On another number of ranks, each rank gets the mean of all ranks' floats, in float32. Whole numbers and
        booleans come from one rank.
        """

    def statistics(self) -> Mapping[str, float]:
        """Return numbers to record after an update. Each name becomes the column `method.NAME`."""
        return {}

    def average(self, array: NDArray[np.floating[Any]], weight: float = 1.0) -> bool:
        """Replace an array by its weighted mean over all ranks. Collective; waits for the slowest rank.

        All ranks must call this in the same hooks of the same steps, with arrays of the same size.

        Args:
            array: Array of float32 or float64, changed in place.
            weight: Weight of this rank in the mean, at least 0.

        Returns:
            Whether the ranks have averaged. Once a rank has stopped training, the result is False on all ranks, and
            the array stays as it is.
        """
        return self._setup.average(array, weight)


class PushSumMethod(Method):
    """Asynchronous gossip by push-sum. The hooks of a subclass must call these in every step."""

    traits = TRAITS["push-sum"]

    def before_step(self, step: Step) -> float:
        """Average the messages that have arrived, and return the factor that makes up for this rank's weight."""
        return self._setup.receive()

    def after_step(self, step: Step) -> None:
        """Send a message, if `gossip.every` makes one due."""
        self._setup.send()


class AllReduceMethod(Method):
    """Synchronous averaging of gradients, so that n ranks are one learner with n times the batch."""

    traits = TRAITS["allreduce"]

    def before_step(self, step: Step) -> None:
        """Replace the gradient by the mean over the samples of all ranks."""
        if not step.num_samples:
            self.gradient[:] = 0
        self.average(self.gradient, step.num_samples)


METHODS: dict[str, type[Method]] = {
    "push-sum": PushSumMethod,
    "gala": PushSumMethod,  # The same hooks. Its traits make the exchange average without weights.
    "allreduce": AllReduceMethod,
    "none": Method,
}
"""Class for each built-in value of `gossip.method`."""


class OwnMethod(Method):
    """A user's method, with checks of all that it returns and changes. Each mistake is reported in one line."""

    def __init__(self, setup: MethodSetup) -> None:
        super().__init__(setup)
        kind, settings = import_method(setup.settings)
        if kind.traits.one_policy and (kind.before_step, kind.after_step) == (Method.before_step, Method.after_step):
            self._refuse("class", "defines neither before_step nor after_step, so the ranks would exchange nothing")
        self._method, self._averages_gradients = kind.__new__(kind), kind.traits.averages_gradients
        self._untrained = np.flatnonzero(~self.is_trained[: self.gradient.size])
        self._call("__init__", setup._replace(settings=settings))

    def before_step(self, step: Step) -> float | None:
        """Call the hook, and check its factor."""
        batch_means = self.gradient[self._untrained]
        scale = self._call("before_step", step)
        # Clipping or compressing these would falsify the running statistics. Ranks that stay equal must average them.
        if not self._averages_gradients:
            self.gradient[self._untrained] = batch_means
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
        except LostRankError, BrokenRunError:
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
