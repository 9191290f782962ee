"""The model learner of one rank. `compute_gradient` is the whole update, and `losses.py` has its equations."""

import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn

from galampi.algorithms.model.forecasts import Forecasts, name_columns
from galampi.algorithms.model.losses import MAX_GAMMA, Imagined, fit, imagine
from galampi.algorithms.model.networks import Model
from galampi.algorithms.model.settings import ModelSettings
from galampi.algorithms.model.steps import SequenceBuffer, Sequences, Steps
from galampi.algorithms.model.units import RunningMeans, Units
from galampi.job import Job
from galampi.learning.flat_vector import FlatVector
from galampi.learning.learner import Context, Losses, Networks
from galampi.learning.networks.architectures import seeded
from galampi.learning.normalization.observation_moments import CLIP
from galampi.learning.off_policy.learner import BufferLearner
from galampi.learning.optimizers.soap import Soap
from galampi.learning.policy import make_network
from galampi.learning.rollouts.rollout import Rollout
from galampi.learning.torch_switches import uses_default_switches
from galampi.learning.vectors import norm

_MAX_GAIN = 20.0
"""Limit on the factor by which `WhitenedSteps` lengthens a step, for values that always move together."""


@uses_default_switches
class ModelLearner(BufferLearner[Sequences]):
    """Fits a model of the plant, and trains the policy by the gradient of the return that the model predicts.

    A critic must find the small effect of one action in the noise of a whole return. The next observation shows that
    effect clearly, so a model learns it from far fewer env steps.
    """

    def __init__(self, job: Job, context: Context) -> None:
        self._settings = settings = ModelSettings.of(job)
        network = make_network(job, *context.spaces, context.seed)
        network.policy.weight.data.zero_()  # The first actions then do not depend on the units of the observations.
        self._steps = steps = Steps(network, settings.trace_rates)
        with seeded(context.seed, "objective"):
            self._model = model = Model(steps, settings.model_width)
        named = [*model.named_parameters("model"), *network.named_parameters()]
        networks = Networks(network, model, Soap(settings, named), named)
        super().__init__(job, context, networks, RunningMeans.size(steps), partial(SequenceBuffer, settings, steps))
        self._means, vector = RunningMeans(self.policy, steps), self.policy.vector
        self._forecasts = Forecasts(steps, model, self._means.units)
        self._of_policy = [*network.trunks[0].parameters(), *network.policy.parameters()]
        self._of_model = [*model.parameters(), *network.trunks[1].parameters(), *network.value.parameters()]
        observed = np.arange(steps.num_observed)
        seen = observed if network.policy_columns is None else network.policy_columns
        self._policy_steps = WhitenedSteps(vector, self._of_policy[:1], seen)
        self._model_steps = WhitenedSteps(vector, model.input_weights(), observed)
        self._fraction_learnt = 0.0

    def minibatches(self, rollout: Rollout) -> Iterator[Sequences]:
        """Test the model on a rollout, add that to the buffer, and return the minibatches that are due."""
        self._forecasts.add(self.experience.transitions_of(rollout), self._num_learnt)
        return super().minibatches(rollout)  # Its moments of the rewards only give the value head a unit.

    def compute_gradient(self, batch: Sequences, fraction_done: float = 0.0) -> Losses:
        """Write the gradients of the model's losses and of the policy's loss into `gradient`."""
        settings, model, units = self._settings, self._model, self._means.units()
        self._means.measure(batch, units)
        self._of_parameters[:] = 0
        if self._means.count[0] < settings.num_measuring_steps:
            return Losses()

        real = units.scale(batch)
        fitted = fit(model, units, real, settings.open_loop_length)
        imagined = imagine(model, units, self._act, real, fitted, settings)
        value_loss, head_loss = self._value_losses(imagined, units)
        self._write_gradient(fitted.dynamics_loss + fitted.outcome_loss + value_loss + head_loss, self._of_model)

        policy_loss = -imagined.returns.mean()
        if self._is_warm:
            self._write_gradient(policy_loss + self._penalty(imagined.actions), self._of_policy, is_normalized=True)
        self._num_learnt += 1
        terms = {"dynamics_loss": fitted.dynamics_loss.item(), "reward_loss": fitted.outcome_loss.item()}
        return Losses(policy_loss=policy_loss.item(), value_loss=value_loss.item(), terms=terms)

    def follow_schedules(self, fraction_done: float) -> None:
        """Set the noise of the actions."""
        self._fraction_learnt = self.experience.fraction_learnt(fraction_done)
        log_std = self.policy.network.distribution.get_parameter("log_std")
        log_std.data.fill_(math.log(self._settings.scheduled_action_std(self._fraction_learnt)))

    def learning_rate(self, fraction_done: float) -> float:
        """Return the learning rate after a fraction of the job's env steps; its schedule begins halfway."""
        return self._settings.scheduled_learning_rate(max(2 * self.experience.fraction_learnt(fraction_done) - 1, 0))

    def state(self) -> dict[str, np.ndarray]:
        """Return a copy of the state, with the names of the values in the forecasts."""
        return super().state() | {"forecast_names": name_columns(self.policy.network.encoding)}

    @property
    def has_changed_policy(self) -> bool:
        """Whether the last optimizer step has changed more than the model and the values."""
        return self._is_warm and super().has_changed_policy

    @property
    def _is_warm(self) -> bool:
        return bool(self._means.count[0] >= self._settings.warm_up_steps)

    def _step_moments(self, scale: float) -> None:
        self._means.step(scale, self._fraction_learnt)

    def _step_parameters(self, learning_rate: float, scale: float, gradient_norm: float) -> float:
        """Take a step of SOAP with weight decay."""
        before, covariance = self.parameters.copy(), self._means.covariance
        with self._policy_steps.around_step(covariance), self._model_steps.around_step(covariance):
            self._optimizer.step(learning_rate, scale)
        decaying = self.parameters if self._is_warm else self.policy.vector.values("learner")
        decaying *= np.float32(1 - learning_rate * scale * self._settings.weight_decay)
        return float(norm(self.parameters - before))

    def _act(self, states: Tensor) -> Tensor:
        network = self.policy.network
        means: Tensor = network.policy(network.extract(0, states[:, : self._steps.num_observed].clamp(-CLIP, CLIP)))
        return means

    def _value_losses(self, imagined: Imagined, units: Units) -> tuple[Tensor, Tensor]:
        """Return the losses of the model's value, and of the policy's value head, which only exports and PPO use."""
        states, returns, network = imagined.states[0].detach(), imagined.returns.detach(), self.policy.network
        mean_reward = units.rewards.mean + units.rewards.size * returns.double()
        targets = mean_reward / (1 - min(self._settings.gamma, MAX_GAMMA))
        if moments := self.policy.normalization.returns:
            targets = (targets - moments.offset()) / moments.divisor()
        heads = network.value(network.extract(1, states[:, : self._steps.num_observed].clamp(-CLIP, CLIP)))[:, 0]
        return (self._model.value(states) - returns).square().mean(), nn.functional.huber_loss(heads, targets.float())

    def _penalty(self, actions: Tensor) -> Tensor:
        """Return the penalties on actions beyond their bounds, and on large ones."""
        bounds = map(torch.from_numpy, (self._steps.action_range.low, self._steps.action_range.high))
        beyond, settings = actions - actions.detach().clamp(*bounds), self._settings
        # The policy of --from needs its large actions.
        small = 0.0 if self.is_fine_tuning else settings.small_actions_coefficient
        return settings.bounds_coefficient * beyond.square().mean() + small * actions.square().mean()

    def _write_gradient(self, loss: Tensor, parameters: list[nn.Parameter], *, is_normalized: bool = False) -> None:
        """Write the gradient of a loss. One through many steps is sometimes huge, so it can be scaled to norm 1."""
        gradients = torch.autograd.grad(loss, parameters, materialize_grads=True)
        size = math.hypot(*(each.double().norm().item() for each in gradients), 1e-3) if is_normalized else 1.0
        for parameter, gradient in zip(parameters, gradients, strict=True):
            self.policy.vector.gradients[parameter].copy_(gradient / size if math.isfinite(size) else torch.zeros(()))

    def _arrays(self) -> dict[str, np.ndarray]:
        return super()._arrays() | {
            "model": self.policy.vector.values("learner"),
            "model_means": self.policy.vector.values("learner_statistics"),
            "num_measured": self._means.count,
            "forecasts": self._forecasts.values.view(np.uint8),  # A resume does not average bytes.
        }


class WhitenedSteps:
    """Lets the weights W that take some columns of the normalised observation step as if those were uncorrelated.

    A measured value follows its set point, so their difference is tiny beside either. Control depends on just that
    difference, but plain steps never reach the large weights that it needs. With the covariance L L^T of the columns,
    the optimizer works on W L, whose inputs are uncorrelated. The networks themselves stay as they are.
    """

    def __init__(self, vector: FlatVector, weights: Iterable[Tensor], columns: np.ndarray) -> None:
        """The first columns of each weight matrix take the `columns` of the observation."""
        own = np.s_[:, : len(columns)]
        self._layers = [(vector.views[each][own], vector.gradients[each][own]) for each in weights]
        self._block, self._floor = np.ix_(columns, columns), np.eye(len(columns)) / _MAX_GAIN**2

    @contextmanager
    def around_step(self, covariance: np.ndarray) -> Iterator[None]:
        """Convert the gradient before the body takes an optimizer step, and convert that step back."""
        whitening = torch.from_numpy(np.linalg.inv(np.linalg.cholesky(covariance[self._block] + self._floor))).float()
        before = [values.clone() for values, _ in self._layers]
        for _, gradient in self._layers:
            gradient.copy_(gradient @ whitening.T)
        yield
        for (values, _), old in zip(self._layers, before, strict=True):
            values.copy_(torch.addmm(old, values - old, whitening))
