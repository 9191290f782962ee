"""Simulators of any gymnasium environment that step together, with the same rules and checked results."""

from galampi.environments.choose_simulators import make_simulators, time_limit
from galampi.environments.vector import Simulators
from galampi.environments.watchdog import Failure
