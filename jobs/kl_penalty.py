"""PPO with a KL penalty in the place of the clip (Schulman et al. 2017, equation 8, with a fixed coefficient)."""

from torch import Tensor

from galampi.learning import Batch, Objective, Setup


class KLPenalty(Objective):
    """Replaces the policy loss; value loss and entropy bonus stay."""

    def __init__(self, setup: Setup, beta: float) -> None:
        super().__init__(setup)
        self.beta = beta

    def policy_loss(self, batch: Batch) -> Tensor:
        """Return -q A + beta KL, where the mean of q - 1 - log q estimates the KL divergence."""
        kl = (batch.ratios - 1 - (batch.log_probs - batch.old_log_probs)).mean()
        batch.record(kl=kl)
        return -(batch.ratios * batch.advantages).mean() + self.beta * kl
