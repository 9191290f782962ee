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
from functools import partial
from numbers import Real
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, NoReturn, TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray

from galampi.errors import USER_CODE_ERRORS, BrokenRunError, LostRankError, UserError, shorten
from galampi.gossip.compression import Form
from galampi.job.method_traits import TRAITS, Traits
from galampi.job.own_method import MethodSettings, import_method
from galampi.job.user_modules import describe_error

if TYPE_CHECKING:
    from galampi.gossip.neighbors import Neighbors


class Step(NamedTuple):
    """An optimizer step, as a method sees it."""

    number: int
    """Number of the step, from 1. At a resume, all ranks go on from the same number."""
    num_samples: int
    """Number of rows that this rank's gradient is the mean of; with 0, the gradient is zero."""
    learning_rate: float = math.nan
    """Learning rate of the step. With several groups of parameters, it is that of the first."""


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
    note_edit: Callable[[float], None]
    push_sum_weight: Callable[[], float]
    optimizer_moments: Callable[[], Mapping[str, NDArray[Any]]]
    neighbors: Neighbors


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

    def mix(
        self, array: NDArray[np.floating[Any]], weights: Mapping[int, float] | None = None, compress: Form = "full"
    ) -> bool:
        """Replace an array by its weighted mean over this rank and its in-peers. Waits only for its neighbours.

        All ranks must call this in the same hooks of the same steps, with arrays of the same shape and type.

        Args:
            array: Array of floats, changed in place.
            weights: Weights of some in-peers, in place of `mixing_weights`. This rank gets the rest of 1, unless it
                has a weight too.
            compress: "bfloat16" or "int8" send the values rounded at random, in a half or a quarter of 32 bits.

        Returns:
            Whether the rank has mixed. Once a neighbour has stopped training, or has got False itself, the result is
            False, and the array stays as it is.
        """
        return self._setup.neighbors.mix(array, weights, compress)

    def gather(self, array: NDArray[Any], compress: Form = "full") -> dict[int, NDArray[Any]] | None:
        """Send an array of any type like `mix`, and return the arrays of this rank and its in-peers, by rank.

        The rank's own array is the one that its out-peers get, after compression. The result is None where `mix`
        returns False.
        """
        return self._setup.neighbors.gather(array, compress)

    @property
    def mixing_weights(self) -> dict[int, float]:
        """Weights of this rank and its in-peers in this step: those of the graph's edges, or Metropolis weights."""
        return self._setup.neighbors.weights()

    @property
    def push_sum_weight(self) -> float:
        """Push-sum weight of this rank; 1 unless the method builds on push-sum."""
        return self._setup.push_sum_weight()

    @property
    def optimizer_moments(self) -> Mapping[str, NDArray[Any]]:
        """Flat arrays of the optimizer's state by name, such as `exp_avg`. A hook may change them in place."""
        return self._setup.optimizer_moments()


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

    def __init__(self, setup: MethodSetup, kind: Any = None) -> None:
        """Create an instance of the class `kind`, or of the class that the settings name."""
        super().__init__(setup)
        kind, settings = import_method(setup.settings, kind)
        if kind.traits.one_policy and (kind.before_step, kind.after_step) == (Method.before_step, Method.after_step):
            self._refuse("class", "defines neither before_step nor after_step, so the ranks would exchange nothing")
        self._method, self._averages_gradients = kind.__new__(kind), kind.traits.averages_gradients
        self._untrained = np.flatnonzero(~self.is_trained[: self.gradient.size])
        # The parameters as galampi has left them. Only messages of gossip could undo an edit.
        self._unedited = self.parameters.copy() if kind.traits.gossips else None
        self._uncalled: set[str] = set()
        receive, send = (
            partial(self._inherit, "before_step", setup.receive),
            partial(self._inherit, "after_step", setup.send),
        )
        self._call("__init__", setup._replace(settings=settings, receive=receive, send=send))

    def before_step(self, step: Step) -> float | None:
        """Call the hook, and check its factor."""
        batch_means = self.gradient[self._untrained]
        self._uncalled = set() if self._unedited is None else {"before_step", "after_step"}
        scale = self._call_around_step("before_step", step)
        # Clipping or compressing these would falsify the running statistics. Ranks that stay equal must average them.
        if not self._averages_gradients:
            self.gradient[self._untrained] = batch_means
        if scale is None:
            return None
        if isinstance(scale, bool) or not (isinstance(scale, Real) and 0 <= float(scale) < math.inf):
            self._refuse("before_step", f"returns {shorten(repr(scale))}; must be None, or a factor of at least 0")
        return float(scale)

    def after_step(self, step: Step) -> None:
        """Call the hook, and check that a method which gossips has received and sent."""
        self._call_around_step("after_step", step)
        for hook in self._uncalled:
            self._refuse(hook, f"must call super().{hook}(step) of PushSumMethod in every step, or no message travels")

    def state(self) -> dict[str, Any]:
        """Return the state as arrays."""
        return self._read_table("state", "numpy arrays or numbers", max_ndim=math.inf)

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Call the hook."""
        self._call("load_state", state)

    def statistics(self) -> dict[str, float]:
        """Return the statistics as floats."""
        return {name: float(value) for name, value in self._read_table("statistics", "numbers", max_ndim=0).items()}

    def _call_around_step(self, hook: str, step: Step) -> Any:
        self._accept_parameters()
        result = self._call(hook, step)
        self._look_for_edit()
        if not np.isfinite(self.parameters).all():
            self._refuse(hook, "leaves parameters that are not finite")
        return result

    def _inherit[T](self, hook: str, exchange: Callable[[], T]) -> T:
        """Receive or send for an inherited hook."""
        self._uncalled.discard(hook)
        self._look_for_edit()
        result = exchange()
        self._accept_parameters()
        return result

    def _accept_parameters(self) -> None:
        if self._unedited is not None:
            self._unedited[:] = self.parameters

    def _look_for_edit(self) -> None:
        if self._unedited is not None and not np.array_equal(self._unedited, self.parameters):
            self._setup.note_edit(float(np.linalg.norm(self.parameters - self._unedited)))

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
