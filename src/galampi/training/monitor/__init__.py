"""Watches a job while it trains: evaluations, the best policy, the goal, the callback, and silent ranks."""

from galampi.training.monitor.scoring import Callback, Progress

__all__ = ["Callback", "Progress"]
