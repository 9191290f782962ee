"""When a rank takes its optimizer steps, and its rounds of gossip."""

import math
import os
import time
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import chain, islice

from galampi.learning.arrays import Number, to_floats
from galampi.learning.fine_tuning import short_first_step
from galampi.learning.learner import Losses, Rows
from galampi.learning.nan_check import require_finite
from galampi.runtime.stop_signals import StopNow
from galampi.training.rank import Rank

_MAX_LEARNING_S = 10.0
"""Time after a stop signal from which steps compute no gradient. By default Slurm kills a job after 30 s."""


class OptimizerSteps:
    """Takes the K optimizer steps on each rollout of length T.

    The first step ends the update. The others are pending, and are spread evenly over the next rollout. With K = 4:

        env steps         [ rollout 1 ]   [ r o l l o u t   2 ]   [ r o l l o u t   3 ]
        optimizer steps                 1     1     1     1     2     2     2     2     3     (by their rollout)

    This leaves time for messages between the steps, so that no rank overfits its own small batch. `allreduce` takes
    all K steps at once, because each step between env steps would wait for the slowest simulator of all ranks.

    Each step lies within a round of gossip: receive, step, send. With `gossip.rounds` = R, each is followed by R - 1
    rounds without a step, which are spread in the same way. With A2C (K = 1) and R = T = 5:

        env steps               a     a     a     a     a
        rounds           step 1    2     3     4     5    receive, gradient, step 1

    The last step of a rank is noisy. These rounds average it with those of the other ranks before the next gradient.

    Attributes:
        messages: A tuple for each message that this update averaged: in-edge, the sender's round, the message's
            share in the average, and this rank's round.
        busy_s: Time spent in this update's steps and rounds, including yielding the core to other ranks.
    """

    def __init__(self, rank: Rank) -> None:
        self._rank, self._learner, self._exchange, self._counters = rank, rank.learner, rank.exchange, rank.counters
        rank.learner.first_fraction = rank.counters.fraction_done
        self._shares_core = rank.placement.num_sharing > rank.placement.num_cores
        self._pending: Iterator[Rows | None] = iter(())  # Minibatches of the steps that are not taken yet.
        self._num_rounds = rank.learner.num_steps * rank.exchange.num_rounds
        self._num_taken = self._num_rounds  # Rounds that are taken of the last rollout's K R.
        self.begin_update()

    def begin_update(self) -> None:
        """Clear the statistics."""
        self.messages: list[tuple[int, int, float, int]] = []
        self.busy_s = self._learn_s = self._gossip_s = self._message_age_s = 0.0
        self._losses: list[Losses] = []
        self._grad_norms: list[Number] = []
        self._step_norms: list[Number] = []

    def take_due(self, t: int, rollout_length: int) -> bool:
        """Take the steps and rounds that are due before env step `t`; return whether the parameters have changed."""
        has_changed = False
        while self._num_taken < math.ceil((t + 1) * self._num_rounds / rollout_length):
            has_changed |= self._take_next()
            if self._exchange.control.has_stopped:
                raise StopNow
        return has_changed

    def take_remaining(self) -> None:
        """Take the steps on the last rollout that no more env steps will follow, without the rounds between them."""
        while self._num_taken < self._num_rounds:
            if self._num_taken % self._exchange.num_rounds:
                self._num_taken += 1
            else:
                self._take_next()

    def receive(self) -> bool:
        """With several rounds, average the messages that have arrived; return whether there were any."""
        # The first rollout must show a rank its own observations, before it averages any statistics.
        if self._exchange.num_rounds == 1 or not self._counters.num_optimizer_steps:
            return False
        with self._exchanging() as time_s:
            has_received = self._exchange.receive(time_s)
        if has_received:
            self._learner.refresh()
        return has_received

    def end_update(self, batches: Iterable[Rows | None], num_env_steps: int = 0) -> None:
        """Count the update and take its first optimizer step, or all its steps with allreduce.

        No steps may be pending. Steps beyond the end of `batches` have a zero gradient.
        """
        self._counters.count_update(num_env_steps)
        self._pending = iter(batches)
        self._num_taken = 0
        for _ in range(self._learner.num_steps if self._exchange.traits.averages_gradients else 1):
            self._take_next()

    def _take_next(self) -> bool:
        """Take the next round, with its optimizer step if it has one; return whether the parameters have changed."""
        started_s, number = time.monotonic(), self._counters.update * self._num_rounds + self._num_taken
        step, position = divmod(number, self._exchange.num_rounds)
        has_received = self._num_taken > 0 and self.receive()
        if position:
            with self._exchanging() as time_s:
                self._note(number, *self._exchange.take_round(number, time_s))
        else:
            self._take_step(step)
        self._num_taken += 1
        if self._shares_core:
            # Let peers on the same core run, or this rank would take a dozen rounds in one time slice without gossip.
            os.sched_yield()
        self.busy_s += time.monotonic() - started_s
        return has_received or not position

    def _take_step(self, number: int) -> None:
        """Compute a gradient, receive, step, and send."""
        counters, learner, exchange = self._counters, self._learner, self._exchange
        started_s, gossip_s = time.monotonic(), self._gossip_s
        counters.num_optimizer_steps += 1
        is_late = self._num_taken > 0 and started_s > (self._rank.signals.caught_at_s or math.inf) + _MAX_LEARNING_S
        if (batch := None if is_late else next(self._pending, None)) is None:
            learner.gradient[:] = 0
        else:
            self._losses.append(learner.compute_gradient(batch, counters.fraction_done))

        num_samples, rate = batch.num_valid if batch else 0, learner.learning_rate(counters.fraction_done)
        with self._exchanging() as time_s:
            self._scale = exchange.before_step(number, num_samples, time_s, self._rank.wants_stop, rate)

        # After the exchange of env steps, so that all ranks of allreduce have the same learning rate.
        learner.follow_schedules(fraction_done := counters.fraction_done)
        self._learning_rate = learner.learning_rate(fraction_done)
        with self._protect_policy(number) if learner.is_fine_tuning else nullcontext():
            self._grad_norms.append(learner.apply_gradient(self._learning_rate, self._scale))
        self._step_norms.append(learner.step_norm)
        counters.has_learnt = counters.has_learnt or learner.has_changed_policy

        with self._exchanging() as time_s:
            self._note(number * exchange.num_rounds, *exchange.after_step(time_s))
        learner.refresh()
        self._learn_s += time.monotonic() - started_s - (self._gossip_s - gossip_s)

    @contextmanager
    def _exchanging(self) -> Iterator[float]:
        """Hide the local parameters, yield the job time, and count the time of the body as gossip."""
        time_s = self._counters.job_time_s
        with self._learner.policy.vector.local.hidden():
            yield time_s
        self._gossip_s += self._counters.job_time_s - time_s

    def _note(self, number: int, averaged: list[tuple[int, int, float]], age_s: float) -> None:
        """Note the messages that a round has averaged, and their mean age."""
        if averaged:
            self.messages += [(*message, number) for message in averaged]
            self._message_age_s += age_s * len(averaged)

    def _protect_policy(self, number: int) -> AbstractContextManager[None]:
        """Shorten the step `number` of another run's policy, if it is one of the first."""
        learner, num_taken = self._learner, float(number + 1 - self._learner.num_steps)
        if learner.experience:
            num_taken = learner.experience.num_steps_after(self._counters.fraction_done)
        return short_first_step(learner.policy.vector.values("policy"), num_taken)

    def terms(self) -> dict[str, float]:
        """Return the mean over the steps of this update of each term that a user's objective has recorded."""
        names = dict.fromkeys(name for losses in self._losses for name in losses.terms)
        return {name: _mean(to_floats([each.terms.get(name, math.nan) for each in self._losses])) for name in names}

    def statistics(self) -> dict[str, float]:
        """Return the columns of `UpdateRow` that describe the steps of this update; on a device, wait for them.

        Raise UserError if a device has dropped a gradient that was not finite.
        """
        learner, mixing = self._learner, self._exchange.gossip.mixing
        columns = dict(zip(Losses._fields[:-1], zip(*self._losses or [Losses()], strict=True), strict=False))
        columns |= {name: (value,) for name, value in learner.statistics().items()}
        columns |= {
            "grad_norm": (*self._grad_norms,),
            "step_norm": (*self._step_norms,),
            "learning_rate": (self._learning_rate,),
        }
        numbers = iter(to_floats([*chain.from_iterable(columns.values())]))
        read = {name: [*islice(numbers, len(values))] for name, values in columns.items()}
        for gradient_norm in () if learner.policy.vector.is_on_host else read["grad_norm"]:
            require_finite(gradient_norm, self._rank.job)
        return {name: _mean(values) for name, values in read.items()} | {
            "step_norm": max([0.0, *read["step_norm"]]),
            "step_scale": self._scale,
            "step_weight": mixing.step_weight,
            "weight": mixing.weight,
            "moved": mixing.moved / learner.num_steps,
            "message_age_s": self._message_age_s / len(self.messages) if self.messages else math.nan,
            "learn_s": self._learn_s,
            "gossip_s": self._gossip_s,
        }


def _mean(values: Iterable[float]) -> float:
    """Return the mean over the optimizer steps of an update, ignoring the NaN of empty minibatches."""
    known = [value for value in values if not math.isnan(value)]
    return sum(known) / len(known) if known else math.nan
