"""The learner: objective, distribution of actions, optimizer and networks in plain torch, and their accelerators."""

from galampi.learning.accelerators.vectors import lerp
from galampi.learning.actions.distributions import ActionDistribution
from galampi.learning.learner import BaseLearner
from galampi.learning.networks.architectures import has_large_convolutions, is_large, is_small_mlp
from galampi.learning.networks.device import resolve_device, resolve_precision
from galampi.learning.on_policy.learner import OnPolicyLearner
from galampi.learning.on_policy.losses.objective_inputs import Batch, Steps
from galampi.learning.on_policy.losses.objectives import Objective, Setup
from galampi.learning.rollouts.collector import RolloutCollector
from galampi.learning.rollouts.rollout import Episode, Rollout

Learner = OnPolicyLearner
"""The released name of the learner for A2C and PPO."""
