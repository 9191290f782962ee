"""Learners that live on a device, and networks that a CUDA graph cannot hold."""

import numpy as np
import torch

from galampi.algorithms.build import make_learner, resolve_job
from galampi.environments import make_simulators
from galampi.job import import_modules, load_job
from galampi.learning.arrays import to_floats, to_host
from galampi.learning.rollouts.collector import RolloutCollector


class Trained:
    """One of four ranks, whose peer sends the sketch of this rank's last gradient back."""

    def __init__(self, settings, device, precision="float32"):
        import_modules(job := load_job(None, {"environment.num_envs": 4, "learner.rollout_length": 6} | settings))
        simulators = make_simulators(job.environment, seed=1, num_threads=1, life_ends_return="auto")
        job = resolve_job(job, simulators, 4)
        self.learner = make_learner(job, simulators.spaces(), num_ranks=4, device=device, precision=precision)
        self.collector = RolloutCollector(job, simulators, self.learner.policy)

    def update(self, learning_rate=1e-4, *, compares=True):
        """Take an update, and return the losses and norms of its steps."""
        learner, numbers = self.learner, []
        for k, batch in enumerate(learner.minibatches(self.collector.collect()[0])):
            numbers += learner.compute_gradient(batch, 0.1 * k % 1)[:-1]
            if compares:
                learner.compare_gradient(to_host(learner.message))
            rate = learning_rate * learner.learning_rate(0.9) / learner.policy.job.learner.learning_rate
            numbers += learner.apply_gradient(rate, 0.9), learner.step_norm
            learner.refresh()
        return numbers

    def read_update(self):
        numbers = self.update()
        return np.array(to_floats([*numbers, *self.learner.statistics().values()]))

    @property
    def replayed(self):
        """Whether acting, values, advantages, gradient and step are graphs by now."""
        acting, learner = self.collector._acting, self.learner
        runs = acting._run_act, acting._run_finish, learner._run_estimate, learner._run_gradient, learner._run_step
        return [each.is_replayed for each in runs]


class Reads(torch.nn.Linear):
    """A network that branches on a value."""

    def __init__(self, encoding):
        super().__init__(encoding.shape[0], 8)

    def forward(self, rows):
        return super().forward(rows if rows.abs().max() < 1e9 else 0 * rows)


class Alternates(Reads):
    """A network with a state in Python, which it uses once galampi's checks on the host are over."""

    sign = 1

    def forward(self, rows):
        self.sign *= -1 if rows.is_cuda else 1
        return self.sign * torch.nn.Linear.forward(self, rows)
