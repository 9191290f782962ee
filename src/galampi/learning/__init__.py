"""The parts from which learners are built: policy, rollouts, optimizers and normalisation, over one flat vector.

This file holds the names for users. Each is imported at its first use, so that the settings need no torch.
"""

from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from galampi.algorithms.on_policy.objective import Objective, Setup
    from galampi.algorithms.on_policy.objective_inputs import Batch, Steps
    from galampi.algorithms.own.base import LearnerSetup, OffPolicyLearner, Policy
    from galampi.algorithms.own.buffer import Buffer, Transitions
    from galampi.learning.actions.distributions import ActionDistribution
    from galampi.learning.learner import BaseLearner
    from galampi.learning.networks.architectures import has_large_convolutions, is_large, is_small_mlp
    from galampi.learning.networks.device import resolve_device, resolve_precision
    from galampi.learning.rollouts.collector import RolloutCollector
    from galampi.learning.rollouts.rollout import Episode, Rollout
    from galampi.learning.vectors import lerp

_NAMES = {
    "algorithms.on_policy.objective": "Objective Setup",
    "algorithms.on_policy.objective_inputs": "Batch Steps",
    "algorithms.own.base": "LearnerSetup OffPolicyLearner Policy",
    "algorithms.own.buffer": "Buffer Transitions",
    "learning.actions.distributions": "ActionDistribution",
    "learning.learner": "BaseLearner",
    "learning.networks.architectures": "has_large_convolutions is_large is_small_mlp",
    "learning.networks.device": "resolve_device resolve_precision",
    "learning.rollouts.collector": "RolloutCollector",
    "learning.rollouts.rollout": "Episode Rollout",
    "learning.vectors": "lerp",
}
_MODULES = {name: module for module, names in _NAMES.items() for name in names.split()}
if not TYPE_CHECKING:
    __all__ = list(_MODULES)

    def __getattr__(name: str) -> Any:
        """Import a public name at its first use."""
        if name not in _MODULES:
            raise AttributeError(f"module 'galampi.learning' has no attribute {name!r}")
        return resolve_name(f"galampi.{_MODULES[name]}:{name}")

    def __dir__() -> list[str]:
        return __all__
