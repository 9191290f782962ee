"""The parts from which learners are built: policy, rollouts, optimizers and normalisation, over one flat vector.

This file holds the names for users. Each is imported at its first use, so that the settings need no torch.
"""

from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from galampi.algorithms.on_policy.minibatches import Batch, Steps
    from galampi.algorithms.on_policy.objective import Objective, Setup
    from galampi.algorithms.own.base import Buffer, LearnerSetup, OffPolicyLearner, Policy, Transitions
    from galampi.learning.actions.distributions import ActionDistribution

_MODULES = {
    **dict.fromkeys(("Objective", "Setup"), "algorithms.on_policy.objective"),
    **dict.fromkeys(("Batch", "Steps"), "algorithms.on_policy.minibatches"),
    **dict.fromkeys(("LearnerSetup", "OffPolicyLearner", "Policy", "Buffer", "Transitions"), "algorithms.own.base"),
    "ActionDistribution": "learning.actions.distributions",
}
if not TYPE_CHECKING:
    __all__ = list(_MODULES)

    def __getattr__(name: str) -> Any:
        """Import a public name at its first use."""
        if name not in _MODULES:
            raise AttributeError(f"module 'galampi.learning' has no attribute {name!r}")
        return resolve_name(f"galampi.{_MODULES[name]}:{name}")

    def __dir__() -> list[str]:
        return __all__
