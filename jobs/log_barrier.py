"""PPO with a log barrier (Agarwal et al. 2021, section 5.2), for Discrete actions; the job `pong-quick` uses it.

The gradient of an entropy bonus vanishes with the probability of an action, so a policy can stop trying it for good.
The barrier raises the logit of each of n actions by 1 / n - pi(a): most for those that the policy has given up.
"""

from torch import Tensor
from torch.distributions import Categorical

from galampi.learning import Batch, Objective, Setup


class LogBarrier(Objective):
    """Adds the mean of -log pi(a) over all allowed actions to the loss; its weight falls to 0 over the run."""

    def __init__(self, setup: Setup, weight: float) -> None:
        super().__init__(setup)
        self.weight = weight

    def forward(self, batch: Batch) -> Tensor:
        """Return the loss of a minibatch."""
        if not isinstance(batch.distribution, Categorical):
            raise TypeError("the log barrier needs Discrete actions")
        barrier: Tensor = -batch.distribution.logits[batch.distribution.probs > 0].mean()
        batch.record(barrier=barrier)
        return super().forward(batch) + self.weight * (1 - batch.progress) * barrier
