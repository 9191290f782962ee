"""Losses: the objective on a minibatch, and its gradient."""
