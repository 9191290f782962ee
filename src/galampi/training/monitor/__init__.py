"""Watches a job while it trains: evaluations, the best policy, the goal, and the callback."""

from galampi.training.monitor.callback import Progress

__all__ = ["Progress"]
