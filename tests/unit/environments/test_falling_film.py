"""The solver of the job `falling-film`, against facts of Shkadov's equations."""

import numpy as np
import pytest

from galampi.jobs.film import DELTA, DT, DX, Film, advance, flat_film

pytestmark = pytest.mark.more

NUM_CELLS = 800
X, NO_FORCE = DX * np.arange(NUM_CELLS), np.zeros(NUM_CELLS)


def run(state, duration, force=NO_FORCE):
    advance(state, force, force, np.ones(round(duration / DT)))
    return state


def test_flat_film_stays_flat():
    np.testing.assert_allclose(run(flat_film(NUM_CELLS), 5), flat_film(NUM_CELLS), atol=1e-9)


def test_jets_move_liquid_and_add_none():
    h = run(flat_film(NUM_CELLS), 2, 2 * np.exp(-((X - 60) ** 2)))[0]
    assert np.ptp(h) > 0.1 and h.mean() == pytest.approx(1, abs=1e-9)


def test_even_force_is_balanced_by_friction():
    """With h = 1, q_t = (1 - q) / (5 delta) - f."""
    q = run(flat_film(NUM_CELLS), 1, NO_FORCE + 0.4)[1, NUM_CELLS // 2]
    assert q == pytest.approx(1 - 0.4 * 5 * DELTA * (1 - np.exp(-1 / (5 * DELTA))), abs=1e-4)


@pytest.mark.parametrize(("wavelength", "grows"), [(20, True), (10, True), (4, False)])
def test_small_waves_have_the_speed_and_growth_of_linear_theory(wavelength, grows):
    """h - 1 = exp(i k (x - c t)) solves the linear equations if 5 delta i k (c^2 - 2.4 c + 1.2) = c - 3 + i k^3."""
    k = 2 * np.pi / wavelength
    c = max(np.roots(5j * DELTA * k * np.array([1, -2.4, 1.2]) - [0, 1, 1j * k**3 - 3]), key=np.imag)
    state, wave, middle = flat_film(NUM_CELLS), 1e-5 * np.exp(1j * k * X), slice(300, 500)
    state[:2] += wave.real, (c * wave).real
    found = 1j * np.log(2 * np.mean(((run(state, 0.5)[0] - 1) / wave)[middle])) / (0.5 * k)
    # The scheme is of second order.
    assert abs(found - c) < (k * DX) ** 2 * abs(c) and (found.imag > 0) == grows


def test_return_without_control_is_that_of_the_job_file():
    film, returns = Film(), []
    for seed in range(8):
        film.reset(seed=seed)
        returns.append(sum(film.step(np.zeros(5))[1] for _ in range(400)))
    assert np.mean(returns) == pytest.approx(-2.7, abs=0.3)


def test_blow_up_ends_the_episode():
    film = Film()
    film.reset(seed=0)
    film.state[0, 800] = 0
    observation, *rest = film.step(np.zeros(5))
    assert np.isfinite(observation).all() and rest == [-1, True, False, {"blown_up": 1}]
