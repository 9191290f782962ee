"""The steps that the model predicts, in the environment's units, their angles, and the buffer of their sequences."""

import math
from typing import Any, NamedTuple

import numpy as np

from galampi.algorithms.model.settings import ModelSettings
from galampi.environments.residual_action import CONTROLLER_KEY, CorrectionBox
from galampi.environments.spaces.observation_encoding import Encoding
from galampi.learning.networks.actor_critic import ActorCritic
from galampi.learning.off_policy.buffer import ActionRange, Transition, TransitionBuffer


class Angles:
    """Counts the changes of each observed value by their size, in quarters of its range.

    An angle mostly moves by less than a quarter, now and then by more than three, and hardly ever in between. A set
    point or a switch does not pass for one, because it stands still between its jumps.

    The model must take the short way round. A stored jump of a whole turn would otherwise count as a disturbance, and
    throw the predicted angle far out of its range.

    Attributes:
        low: [D], lower bounds.
        periods: [D], the range of each angle; 0 for other values.
    """

    def __init__(self, encoding: Encoding) -> None:
        low, self._ranges = encoding.cycles
        self.low, self.periods = low, np.zeros_like(low)
        self._counts = np.zeros((3, len(low)), np.int64)

    def count(self, change: np.ndarray) -> None:
        """Note the change [D] of the observation in one env step."""
        size, quarter = np.abs(change), self._ranges / 4
        is_turn = (size > 3 * quarter) & (size <= self._ranges)
        self._counts += [(size > 0) & (size <= quarter), (size > quarter) & ~is_turn, is_turn]
        num_moves, num_jumps, num_turns = self._counts
        self.periods = np.where((num_moves > num_turns) & (num_turns > num_jumps), self._ranges, 0)

    def shorten(self, change: np.ndarray) -> np.ndarray:
        """Return changes [..., D] without whole turns."""
        return np.asarray(change - self.periods * np.round(change / np.where(self.periods, self.periods, np.inf)))


class Steps:
    """A *step* is the change of the D observed values, followed by the A values of the action that caused it.

    *Traces* are decaying sums of an episode's steps, at K rates. They reveal speeds, delays and the integral of a
    controller. After a step, traces <- decays traces + step.

    A step holds only the part of a residual action that reaches the plant, so the model need not learn where an
    actuator saturates. For a controller's action c, that part lies between (`whole_bounds` - c) / `max_correction`.

    Attributes:
        num_observed, num_actions: D and A.
        action_range: Bounds and units of the policy's actions.
        angles: The observed values whose changes leave out whole turns.
        decays: [K, 1] float32. The first is 0, so the first trace is the last step.
        first_traces: [K, D + A] float32 zeros, the traces at the start of an episode.
        controller_columns: Columns of c in an observation; None without a controller.
        whole_bounds, max_correction: [2, A] and [A] float64; only with a controller.
    """

    def __init__(self, network: ActorCritic, trace_rates: tuple[float, ...]) -> None:
        self.action_range, self.angles = ActionRange(network.actuation), Angles(network.encoding)
        self.num_observed, self.num_actions = math.prod(network.encoding.shape), len(self.action_range.low)
        self.decays = 1 - np.array([1, *trace_rates], np.float32)[:, None]
        self.first_traces = np.zeros((len(self.decays), self.num_observed + self.num_actions), np.float32)
        self.controller_columns: slice | None = None
        if boxes := [part.space for part in network.actuation.parts if isinstance(part.space, CorrectionBox)]:
            own = [part.columns for part in network.encoding.parts if part.keys[:1] == (CONTROLLER_KEY,)]
            self.controller_columns = slice(own[0].start, own[-1].stop)
            self.whole_bounds = np.hstack(
                [[box.whole.low.ravel(), box.whole.high.ravel()] for box in boxes], dtype=float
            )
            self.max_correction = np.hstack([np.where(box.high, box.high, 1).ravel() for box in boxes])

    def of(self, before: np.ndarray, action: np.ndarray, after: np.ndarray) -> np.ndarray:
        """Return the step [D + A] float32 of a transition, whose action has the policy's scale."""
        if self.controller_columns is not None:
            action = action.clip(*(self.whole_bounds - before[self.controller_columns]) / self.max_correction)
        return np.concatenate([self.angles.shorten(after - before), action], dtype=np.float32)


class Sequences(NamedTuple):
    """N sequences of T successive transitions, in the environment's units; `Steps` explains the terms.

    Attributes:
        observations, traces: [T, N, D] and [T, N, K, D + A], before each transition.
        steps: [T, N, D + A].
        rewards, terminated: [T, N].
        valid: [T, N]; false after the last stored transition of an episode, where the other arrays repeat that one.
    """

    observations: np.ndarray
    traces: np.ndarray
    steps: np.ndarray
    rewards: np.ndarray
    terminated: np.ndarray
    valid: np.ndarray

    @property
    def num_valid(self) -> int:
        """N."""
        return int(self.valid.shape[1])


class SequenceBuffer(TransitionBuffer[Sequences]):
    """A buffer whose rows also hold their step, and the traces before it."""

    def __init__(self, settings: ModelSettings, steps: Steps, generator: np.random.Generator) -> None:
        self._length, self._steps = max(settings.horizon, settings.open_loop_length), steps
        self._traces = dict[int, np.ndarray]()
        fields = [("traces", np.float32, steps.first_traces.shape), ("step", np.float32, steps.first_traces.shape[1:])]
        super().__init__(settings.buffer_size, steps.num_observed, steps.action_range, generator, fields)

    def sample(self, num_rows: int) -> Sequences:
        """Return sequences whose first transitions are drawn uniformly."""
        places, valid = np.tile(self._draw(num_rows), (self._length, 1)), np.ones((self._length, num_rows), np.bool_)
        for t in range(1, self._length):
            following = self._following(places[t - 1])
            valid[t] = following >= 0
            places[t] = np.where(valid[t], following, places[t - 1])
        rows = self._rows.take(places)
        observations = rows["observations"][:, :, 0]
        return Sequences(observations, rows["traces"], rows["step"], rows["reward"], rows["terminated"], valid)

    def _own_values(self, simulator: int, is_first: bool, transition: Transition) -> tuple[Any, ...]:
        self._steps.angles.count(transition.after - transition.before)
        step = self._steps.of(transition.before, transition.action, transition.after)
        traces = self._steps.first_traces if is_first else self._traces[simulator]
        self._traces[simulator] = self._steps.decays * traces + step
        return traces, step
