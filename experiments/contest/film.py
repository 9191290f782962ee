"""Jets that calm a falling liquid film.

Shkadov's equations for the height h and the flow rate q, with the force f of the jets:

    h_t = -q_x,    q_t = -1.2 (q^2 / h)_x + (h (1 + h_xxx) - q / h^2) / (5 delta) - f

Noise at the inlet grows into large waves. The task is that of Belus et al. (2019), with the figures of the benchmark
Beacon (Viquerat et al. 2024, case `shkadov`).
"""

from functools import cache
from typing import Any

import gymnasium as gym
import numba
import numpy as np

DX, DT, DELTA = 0.2, 1e-3, 0.1
INLET_NOISE = 5e-4
NUM_SUBSTEPS, NUM_RAMP_SUBSTEPS = 50, 20
"""Time steps in an env step, and those in which the jets change to their new force."""
FIRST_JET, JET_SPACING, JET_RADIUS, PROBE_SPACING = 750, 50, 10, 5
"""Positions and distances, in cells."""
MAX_FORCE, MAX_HEIGHT = 5.0, 25.0

_compiled = numba.njit(error_model="numpy", fastmath={"arcp", "contract", "reassoc"})


@_compiled
def _upwind(cells: np.ndarray, faces: np.ndarray) -> None:
    """Write the value at the right face of each cell, with the minmod limiter."""
    faces[0] = cells[0]
    for i in range(len(cells) - 2):
        left, right = cells[i + 1] - cells[i], cells[i + 2] - cells[i + 1]
        faces[i + 1] = cells[i + 1] + 0.5 * (max(min(left, right), 0.0) + min(max(left, right), 0.0))


@_compiled
def _integrate(values: np.ndarray, last_rates: np.ndarray, faces: np.ndarray, sources: np.ndarray) -> None:
    """Take an Adams-Bashforth step of u_t = -flux_x + source in the inner cells."""
    for i in range(len(values) - 2):
        rate = (faces[i] - faces[i + 1]) / DX + sources[i + 1]
        values[i + 1] += DT * (1.5 * rate - 0.5 * last_rates[i + 1])
        last_rates[i + 1] = rate


@_compiled
def advance(state: np.ndarray, old_force: np.ndarray, new_force: np.ndarray, inlet: np.ndarray) -> None:
    """Take a time step for each height in `inlet`. `state` [4, cells] holds h, q and their last rates of change."""
    h, q, n = state[0], state[1], state.shape[1]
    h_xxx, flux, faces, sources, no_sources = np.zeros(n), np.zeros(n), np.zeros(n), np.zeros(n), np.zeros(n)
    for k in range(len(inlet)):
        h[0], q[0], h[-1], q[-1] = inlet[k], 1.0, h[-2], q[-2]
        for i in range(n - 4):
            h_xxx[i + 1] = (-3 * h[i] + 10 * h[i + 1] - 12 * h[i + 2] + 6 * h[i + 3] - h[i + 4]) / (2 * DX**3)
        h_xxx[-3] = h_xxx[-2] = (h[-1] - 3 * h[-2] + 3 * h[-3] - h[-4]) / DX**3
        share = min(k / NUM_RAMP_SUBSTEPS, 1.0)
        for i in range(n):
            friction, force = q[i] / (h[i] * h[i]), old_force[i] + share * (new_force[i] - old_force[i])
            flux[i] = 1.2 * q[i] * h[i] * friction
            sources[i] = (h[i] * (1 + h_xxx[i]) - friction) / (5 * DELTA) - force
        _upwind(q, faces)
        _integrate(h, state[2], faces, no_sources)
        _upwind(flux, faces)
        _integrate(q, state[3], faces, sources)


def flat_film(num_cells: int) -> np.ndarray:
    """Return the state without waves, h = q = 1."""
    return np.repeat([[1.0], [1.0], [0.0], [0.0]], num_cells, axis=1)


@cache
def _wavy_films(num_cells: int) -> list[np.ndarray]:
    """Return states of the film without control, once its waves have grown."""
    state, no_force, generator, states = flat_film(num_cells), np.zeros(num_cells), np.random.default_rng(0), []
    for num_substeps in [120_000] + [500] * 40:
        advance(state, no_force, no_force, 1 + generator.uniform(-INLET_NOISE, INLET_NOISE, num_substeps))
        states.append(state.copy())
    return states


class Film(gym.Env[np.ndarray, np.ndarray]):
    """Probes measure the flow rate before each jet. A step costs the mean square of the waves behind the jets."""

    metadata = {"render_modes": ["rgb_array"], "render_fps": 40}  # noqa: RUF012

    def __init__(self, num_jets: int = 5, render_mode: str | None = None) -> None:
        self.render_mode = render_mode
        jets = FIRST_JET + JET_SPACING * np.arange(num_jets)
        cells = np.arange(jets[-1] + 3 * JET_SPACING)
        self._profiles = MAX_FORCE * np.maximum(1 - ((cells - jets[:, None]) / JET_RADIUS) ** 2, 0)
        self._probes = cells[jets[0] - JET_SPACING : jets[-1] : PROBE_SPACING]
        self._judged = slice(jets[0], jets[-1] + JET_SPACING)
        self.observation_space = gym.spaces.Box(-np.inf, np.inf, self._probes.shape)
        self.action_space = gym.spaces.Box(-1, 1, (num_jets,))

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, ...]:
        """Start from grown waves, with the jets off."""
        super().reset(seed=seed)
        self._force = np.zeros(self._profiles.shape[1])
        states = _wavy_films(len(self._force))
        self.state = states[self.np_random.integers(len(states))].copy()
        return self.state[1, self._probes].astype(np.float32), {}

    def step(self, action: np.ndarray) -> tuple[Any, ...]:
        """Set the force of each jet. As in Beacon, a solution that blows up ends the episode with a reward of -1."""
        old_force, self._force = self._force, action @ self._profiles
        advance(self.state, old_force, self._force, 1 + self.np_random.uniform(-INLET_NOISE, INLET_NOISE, NUM_SUBSTEPS))
        if not np.abs(self.state[:2]).max() < MAX_HEIGHT:
            return np.ones(len(self._probes), np.float32), -1.0, True, False, {"blown_up": 1.0}
        waves = self.state[0, self._judged] - 1
        cost = DX * float(waves @ waves) / len(waves)
        return self.state[1, self._probes].astype(np.float32), -cost, False, False, {"blown_up": 0.0}

    def render(self) -> Any:
        """Draw the film, which flows to the right and is darker where waves cost, and below it the jets' force."""
        levels = np.linspace(2.4, -0.8, 160)[:, None]
        is_liquid = (levels > 0) & (levels < self.state[0])
        picture = np.full((*is_liquid.shape, 3), 255, np.uint8)
        picture[is_liquid] = 158, 202, 225
        picture[:, self._judged][is_liquid[:, self._judged]] = 33, 113, 181
        half_bars = 0.18 * self._force / MAX_FORCE
        picture[(np.abs(levels + 0.4 - half_bars) < np.abs(half_bars) + 0.015) & self._profiles.any(0)] = 217, 95, 2
        return picture[:, FIRST_JET - 5 * JET_SPACING :].repeat(2, 0).repeat(2, 1)
