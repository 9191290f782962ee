"""Policy, rollouts, losses, optimizer and learner, over one flat parameter vector."""

from galampi.learning.collector import RolloutCollector
from galampi.learning.learner import Learner
from galampi.learning.networks.architectures import has_large_convolutions, is_large
from galampi.learning.networks.device import resolve_device, resolve_precision
from galampi.learning.networks.parameters import lerp
from galampi.learning.rollout import Episode, Rollout
