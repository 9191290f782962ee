"""Push-sum without one of the mechanisms that have no setting. Most of these methods patch galampi's own classes."""

from unittest.mock import patch

from galampi.algorithms.on_policy.step_rules import gradient_ratio
from galampi.algorithms.on_policy.step_rules.gradient_ratio import ScaledSteps, SharedSquareSteps
from galampi.gossip import MethodSetup, PushSumMethod, Step
from galampi.learning.normalization.running import Normalization


class StepScale(PushSumMethod):
    """Steps are not divided by the running mean of the push-sum weight."""

    def before_step(self, step: Step) -> float:
        """Receive, and leave the step as it is."""
        super().before_step(step)
        return 1.0


class SharedMeanSquare(PushSumMethod):
    """Each rank keeps its own mean square of the gradients."""

    own = None

    def before_step(self, step: Step) -> float:
        """Receive, and undo what all messages did to the mean square."""
        factor = super().before_step(step)
        if self.own is not None:
            self.optimizer_moments["exp_avg_sq"][:] = self.own
        return factor

    def after_step(self, step: Step) -> None:
        """Keep the mean square, and send."""
        self.own = self.optimizer_moments["exp_avg_sq"].copy()
        super().after_step(step)


def _with_patch(owner: object, name: str, replacement: object) -> type[PushSumMethod]:
    """Return a method that replaces an attribute in the process of its rank."""

    class Patched(PushSumMethod):
        def __init__(self, setup: MethodSetup) -> None:
            super().__init__(setup)
            patch.object(owner, name, replacement).start()

    return Patched


# The gradient ratio is that of independent gradients.
MeasuredRatio = _with_patch(gradient_ratio, "_ratio", lambda product, square, num_ranks: num_ranks**-0.5)
# The ratio is measured on the gradients, and not on the steps.
RatioOfSteps = _with_patch(SharedSquareSteps, "_measured", ScaledSteps._measured)
# A rank clips by the ratio times its own norm.
NormOfMean = _with_patch(SharedSquareSteps, "norm_of_mean", ScaledSteps.norm_of_mean)
# A rank also learns from images with a new background.
BackgroundPause = _with_patch(Normalization, "is_off_center", False)
