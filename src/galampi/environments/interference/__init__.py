"""Finds out whether simulators disturb each other, by global state or by files."""
