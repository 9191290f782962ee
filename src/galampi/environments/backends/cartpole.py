"""CartPole vectorised with numpy, ten times as fast as a loop over single environments."""

import numpy as np
from gymnasium.envs.classic_control import CartPoleEnv
from gymnasium.utils import seeding

from galampi.environments.simulators import Simulators, Step
from galampi.job import EnvironmentSettings


class CartPoles(Simulators):
    """The equations of gymnasium's CartPole, in the same order of operations.

    gymnasium's vector environment draws the first states of all its simulators from one generator. Here each simulator
    has its own, so that its episodes depend on its seed alone, and match a single environment.
    """

    def __init__(self, environment: EnvironmentSettings, first_seed: int, time_limit: int | None) -> None:
        self._model = model = CartPoleEnv()
        super().__init__(environment, (model.observation_space, model.action_space), environment.num_envs)
        self.description["vector"] = "galampi CartPoles"
        self._first_seed, self._time_limit = first_seed, time_limit or np.iinfo(np.int64).max
        self._forces = np.array([-model.force_mag, model.force_mag])
        self._generators: list[np.random.Generator] = []
        # Position, velocity, angle and angular velocity, and their derivatives by time.
        self._state, self._rates = np.zeros((2, 4, self.num_envs))
        self._steps = np.zeros(self.num_envs, np.int64)
        self._has_ended = np.zeros(self.num_envs, np.bool_)

    def _start(self) -> Step:
        self._generators = [seeding.np_random(self._first_seed + i)[0] for i in range(self.num_envs)]
        self._has_ended[:] = True
        return self._finish_step()

    def _advance(self, actions: np.ndarray) -> Step:
        model, state, rates = self._model, self._state, self._rates
        cos, sin = np.cos(state[2]), np.sin(state[2])
        push = (self._forces[actions] + model.polemass_length * np.square(state[3]) * sin) / model.total_mass
        inertia = model.length * (4.0 / 3.0 - model.masspole * np.square(cos) / model.total_mass)
        rates[::2] = state[1::2]
        rates[3] = angular = (model.gravity * sin - cos * push) / inertia
        rates[1] = push - model.polemass_length * angular * cos / model.total_mass
        state += model.tau * rates
        self._steps += 1
        return self._finish_step()

    def _end_episode(self, index: int) -> None:
        self._has_ended[index] = True

    def _finish_step(self) -> Step:
        """Reset the simulators whose episode had ended, and return the results of all."""
        model, state = self._model, self._state
        rewards = (~self._has_ended).astype(np.float32)
        for i in self._has_ended.nonzero()[0].tolist():
            state[:, i], self._steps[i] = self._generators[i].uniform(-0.05, 0.05, 4), 0
        terminated = (np.abs(state[0]) > model.x_threshold) | (np.abs(state[2]) > model.theta_threshold_radians)
        truncated = self._steps >= self._time_limit
        self._has_ended = terminated | truncated
        return Step(state.T.astype(np.float32), rewards, terminated, truncated, self._no_flags)
