"""Watches a job while it trains: evaluations, the best policy, the goal, the callback, and silent ranks."""

from galampi.training.monitor.callback import Progress

__all__ = ["Progress"]
