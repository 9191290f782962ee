"""Implementations of `Simulators` in the rank's own process, and the environments that they adapt."""
