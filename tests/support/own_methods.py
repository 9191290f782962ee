"""Methods of a user, mostly wrong ones, and an exchange around a learner that is only a vector."""

from contextlib import contextmanager, nullcontext
from pathlib import Path
from unittest.mock import Mock

import numpy as np

from galampi.gossip import Method, PushSumMethod, Traits
from galampi.job import import_modules, load_job
from galampi.job.own_method import resolve_method

JOBS = Path(__file__).parents[2] / "jobs"


def method_job(**gossip):
    job = load_job(None, {"gossip": gossip, "modules_folder": str(JOBS)})
    import_modules(job)
    return resolve_method(job)


def vector_learner(z, **attributes):
    """Return a learner that is only the vector z."""
    learner = Mock(message=z, z=z, gradient=np.zeros_like(z), is_trained=np.arange(z.size) < z.size - 1, state=dict)
    learner.configure_mock(parameters=z[:-1], rank_weight=1.0, shares_momentum=False)
    sizes = {"num_exact": 1, "num_rare": 1, "num_steps": 1, "max_rounds": 1}
    learner.configure_mock(**sizes | {"policy.vector.local.hidden": nullcontext} | attributes)
    return learner


def start_exchange(
    comm, values=(0, 0, 0, 0), *, num_steps=1, in_bursts=False, update=0, saved=(), of_learner=(), **gossip
):
    """Return an exchange and its vector, whose last value is a running statistic."""
    from galampi.gossip.averaging import lerp
    from galampi.gossip.exchange import Exchange

    learner = vector_learner(z := np.array(values, np.float32), num_steps=num_steps, steps_in_bursts=in_bursts)
    learner.configure_mock(**dict(of_learner))
    exchange = Exchange(comm, method_job(**gossip).gossip, learner, lerp, lambda: False)
    exchange.start(np.zeros(comm.size, np.int64), update, 1.0, {}, dict(saved))
    return exchange, z


def take_step(exchange, z, number, change=0.0):
    scale = exchange.before_step(number, 1, 0.0, lambda: False)
    z += scale * change
    exchange.after_step(0.0)
    return scale


@contextmanager
def in_hook(exchange, number):
    """Yield the method within an optimizer step, where it may exchange."""
    exchange.before_step(number, 1, 0.0, lambda: False, 0.5)
    yield exchange.method
    exchange.after_step(0.0)


class Idle(Method):
    def after_step(self, step):
        pass


class Outer(PushSumMethod):
    """Adds 1 in every third step, before or after it sends."""

    class Settings(PushSumMethod.Settings):
        sends_first: bool = True

    def after_step(self, step):
        if self.settings.sends_first:
            super().after_step(step)
        if step.number % 3 == 0 and self.average(np.zeros(1)):
            self.parameters += 1
        if not self.settings.sends_first:
            super().after_step(step)


class NeverReceives(PushSumMethod):
    def before_step(self, step):
        return 1


class NeverSends(PushSumMethod):
    def after_step(self, step):
        pass


class Watcher(PushSumMethod):
    """Records what hooks see, and clears the second moment."""

    def after_step(self, step):
        super().after_step(step)
        square = self.optimizer_moments["exp_avg_sq"]
        self.seen = {"rate": step.learning_rate, "weight": self.push_sum_weight, "square": square.max()}
        square[:] = 0

    def statistics(self):
        return self.seen


class Faulty(Method):
    class Settings(Method.Settings):
        fault: str = ""

    def __init__(self, setup):
        if setup.settings.fault != "no-super":
            super().__init__(setup)
        if setup.settings.fault == "early":
            self.average(self.parameters)
        if setup.settings.fault == "early-mix":
            self.mix(self.parameters)

    def before_step(self, step):
        return {"factor": float("nan")}.get(self.settings.fault)

    def after_step(self, step):
        match self.settings.fault:
            case "raises":
                raise ValueError("no\nluck")
            case "not-finite":
                self.parameters[0] = np.nan
            case "replaces":
                self.parameters = self.parameters + 1
            case "list":
                self.average([1.0])
            case "weight":
                self.average(self.parameters, -1)
            case "mix-list":
                self.mix([1.0])
            case "mix-integers":
                self.mix(np.arange(2))
            case "mix-weights":
                self.mix(self.parameters, {5: 0.5})
            case "compress":
                self.gather(self.parameters, "int4")
            case "sizes":
                self.average(self.parameters[: 1 + self.rank])

    def state(self):
        return {"state": {"steps": [1, "a"]}, "no-state": None}.get(self.settings.fault, {})

    def statistics(self):
        return {"all": self.parameters} if self.settings.fault == "statistics" else {}


class NeverAverages(Method):
    traits = Traits(averages_gradients=True)

    def before_step(self, step):
        return 1


class HalfSteps(PushSumMethod):
    def before_step(self, step):
        return super().before_step(step) / 2


class Clipped(PushSumMethod):
    def before_step(self, step):
        np.clip(self.gradient, -1, 1, out=self.gradient)
        return super().before_step(step)


class OwnPeers(Method):
    class Settings(Method.Settings):
        peers: str = "rotate"

    def after_step(self, step):
        pass


class InheritedPeers(OwnPeers):
    class Settings(OwnPeers.Settings):
        period: int = 1
