"""The gradient of an objective on a minibatch, by autograd, and its centralization."""

import logging
import math
from collections.abc import Iterable

import numpy as np
import torch
from torch import Tensor, nn

from galampi.algorithms.on_policy.minibatches import Batch, Minibatch, Prediction
from galampi.algorithms.on_policy.settings import OnPolicySettings
from galampi.errors import UserError
from galampi.job.user_modules import explain_user_errors
from galampi.learning.arrays import Number, Values, copy_of, to_number
from galampi.learning.flat_vector import PARAMETERS
from galampi.learning.learner import Losses
from galampi.learning.policy import TrainablePolicy
from galampi.runtime.user_names import merge_terms

log = logging.getLogger(__name__)


class Gradient:
    """Writes the gradient of an objective to the flat vector."""

    def __init__(self, policy: TrainablePolicy, objective: nn.Module) -> None:
        self.policy, self.objective = policy, objective
        self.settings, self.is_ppo = OnPolicySettings.of(policy.job), policy.job.rollouts.is_reused
        name = self.settings.objective
        self._subject = f"learner.objective is {name!r}" if name else "the objective"
        self._parameters = [each for each in policy.vector.gradients if each.requires_grad]
        self._is_first = True

    def compute(self, minibatch: Minibatch, advantages: Values, progress: Number) -> Losses:
        """Write the gradient for a minibatch with at least one valid row and its normalised `advantages` [N]."""
        network = self.policy.network
        self.policy.vector.gradient(*PARAMETERS)[:] = 0
        with torch.enable_grad():
            traced = self.policy.trunk.trace(minibatch.activations)
            features, _ = network.remember(traced, minibatch.memory)
            loss, losses = self.evaluate(minibatch, advantages, progress, *network.heads(features), features[0])
        with explain_user_errors(f"{self._subject}: the backward pass raises"):
            reached = self.backpropagate(loss, minibatch, traced)
        if self._is_first:
            self._is_first = False
            for name, parameter in (("the policy", network.policy.weight), *self.objective.named_parameters()):
                if parameter.requires_grad and parameter not in reached:
                    log.warning("%s: its first loss gives no gradient to %s", self._subject, name)
                    break
        return losses

    def evaluate(
        self,
        minibatch: Minibatch,
        advantages: Values,
        progress: Number,
        outputs: Tensor,
        values: Tensor,
        features: Tensor,
    ) -> tuple[Tensor, Losses]:
        """Return the loss and its terms, given the network's results for all rows; raise UserError for a bad loss."""
        batch = self._batch(minibatch, advantages, progress, outputs, values, features)
        with explain_user_errors(f"{self._subject}, which raises"):
            loss = self.objective(batch)
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            found = f"shape {list(loss.shape)}" if isinstance(loss, Tensor) else f"a {type(loss).__name__}"
            raise UserError(f"{self._subject}, which returns {found}; must return one number as a tensor, the loss")
        if not loss.requires_grad:
            raise UserError(f"{self._subject}, which returns a loss without a gradient, as after detach() or item()")
        is_own = bool(self.settings.objective)
        if is_own and not loss.isfinite() and outputs.isfinite().all() and values.isfinite().all():
            raise UserError(f"{self._subject}, which returns the loss {loss.item()}; must be finite")
        losses = self._losses(batch)
        return loss, losses._replace(terms=merge_terms({"loss": loss.item()}, losses.terms)) if is_own else losses

    def backpropagate(self, loss: Tensor, minibatch: Minibatch, traced: list[Tensor]) -> set[Tensor]:
        """Add the gradient of a loss to the flat vector, whose part for the trunks is 0; return the parameters reached.

        `traced` is the result of `TrunkPass.trace`.
        """
        leaves = [each for each in traced if each.is_leaf and each.requires_grad]
        gradients = torch.autograd.grad(loss, [*leaves, *self._parameters], allow_unused=True)
        self.policy.trunk.backward(minibatch.activations, gradients[: len(leaves)])
        reached = set()
        for parameter, gradient in zip(self._parameters, gradients[len(leaves) :], strict=True):
            if gradient is not None:
                # Gradients of embeddings may be sparse.
                self.policy.vector.gradients[parameter].add_(gradient.to_dense().to(self.policy.vector.device))
                reached.add(parameter)
        return reached

    def _batch(self, minibatch: Minibatch, advantages: Values, progress: Number, *predicted: Tensor) -> Batch:
        """Return a minibatch with the outputs, values and features `predicted` for it; on the host, its valid rows."""
        valid: Values = minibatch.valid
        is_on_device = isinstance(valid, Tensor)
        rows = slice(None) if is_on_device or valid.all() else np.flatnonzero(valid)
        outputs, values, features = (each[rows] for each in predicted)
        network, observed = self.policy.network, minibatch.observed

        def own(array: Values) -> Tensor:
            # A copy, because the objective may change it in place.
            return torch.as_tensor(copy_of(array[rows]))

        def predict(observations: Tensor, masks: Tensor | None = None) -> Prediction:
            outputs, values, features, _ = network(observations)
            return Prediction(network.distribution_of(outputs, masks), values, features)

        actions = own(minibatch.actions)
        distribution = network.distribution_of(outputs, None if minibatch.masks is None else own(minibatch.masks))
        with explain_user_errors(f"{network.distribution_subject}, which raises"):
            log_probs = distribution.log_prob(actions)
        return Batch(
            actions=actions,
            advantages=own(advantages),
            returns=own(minibatch.target),
            old_log_probs=log_probs.detach() if minibatch.old_log_prob is None else own(minibatch.old_log_prob),
            old_values=own(minibatch.old_value),
            distribution=distribution,
            log_probs=log_probs,
            values=values,
            features=features,
            progress=progress,
            encode=lambda given: observed.as_input(network.encoding.any_batch(given)),
            predict=predict,
            _observed=observed,
            _rows=minibatch.rows[rows],
            _valid=valid if is_on_device else None,
        )

    @torch.no_grad()
    def _losses(self, batch: Batch) -> Losses:
        """Return the recorded terms, with the standard ones that the objective has left out."""
        terms = batch._terms
        if "value_loss" not in terms:
            batch.record(value_loss=batch.mean((batch.values - batch.returns).square()))
        if "entropy" not in terms:
            batch.record(entropy=batch.mean(batch.entropies))
        if self.is_ppo:
            # The mean of q - 1 - log q estimates KL(pi_old, pi) (Schulman 2020, "Approximating KL divergence").
            change, log_ratios = batch.ratios - 1, batch.log_probs - batch.old_log_probs
            terms.setdefault("approx_kl", to_number(batch.mean(change - log_ratios)))
            is_clipped = change.abs() > (self.settings.clip_range or math.inf)
            terms.setdefault("clip_fraction", to_number(batch.mean(is_clipped.double())))
        standard = {name: terms.pop(name) for name in Losses._fields[:-1] if name in terms}
        return Losses(**standard, terms=terms)


def centralize(gradients: Iterable[Tensor]) -> None:
    """Subtract from each unit's weight gradient, [units, ...], its mean (Yong et al. 2020, arXiv 2004.01461).

    This keeps RMSprop from moving all weights of a unit the same way, which kills ReLUs. But weights whose input is
    zero get a gradient too, and drift. Gradients of biases are not changed.
    """
    for gradient in gradients:
        if gradient.ndim > 1:
            gradient.sub_(gradient.mean(tuple(range(1, gradient.ndim)), keepdim=True))
