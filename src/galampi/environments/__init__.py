"""Runs any gymnasium environment as a batch of simulators, and checks and encodes their results as arrays."""

from galampi.environments.choose_simulators import make_simulators, time_limit
from galampi.environments.simulators import Simulators
from galampi.environments.watchdog import Failure
