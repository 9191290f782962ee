"""Optimizers, and the rules that scale their steps."""
