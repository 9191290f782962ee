"""Short measurements of the benchmarks."""

import numpy as np
import pytest
from speed import contestants
from speed.disturbance import Disturbance

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]


@pytest.mark.slow
def test_bench_measures_training() -> None:
    stopped = Disturbance(stopped_rank=1, stop_after_s=0.1, stop_s=0.1)
    sample = contestants.training(2, 1.0, precision="float32", disturbance=stopped)
    assert sample["steps_per_s"] > 0
    phases_s = sample["phases_s"]
    assert min(phases_s["env_s"], phases_s["act_s"], phases_s["learn_s"], phases_s["gossip_s"]) > 0
    # The bound is loose, because the time outside the measured phases depends on the machine's load.
    assert abs(phases_s["rest_s"]) < 0.5 * sum(phases_s.values())
    assert sample["pss_bytes"] > 50 << 20
    assert sample["first_update_s"] > 0
    assert sample["effective_step"] == pytest.approx(1, abs=0.2)


@pytest.mark.parametrize("sigma", [0.0, 1.0])
def test_simulated_step_times_keep_their_mean(sigma) -> None:
    disturbance, random = Disturbance(simulator_s=1e-3, simulator_sigma=sigma), np.random.default_rng(0)
    # With one simulator, a rank does not wait for the slowest of several.
    assert disturbance.draw_simulator_wait_s((100_000, 1), random) == pytest.approx(100, rel=0.05)
    wait_for_sixteen_s = disturbance.draw_simulator_wait_s((5, 16), random)
    assert wait_for_sixteen_s == pytest.approx(5e-3) if sigma == 0 else wait_for_sixteen_s > 7e-3


@pytest.mark.slow
def test_bench_measures_emulators() -> None:
    assert contestants.emulators(0.5)["steps_per_s"] > 0


@pytest.mark.slow
def test_bench_measures_the_exchange() -> None:
    small, large = contestants.exchange(2, [1024, 1 << 20], 0.1)
    assert (small["num_bytes"], large["num_bytes"]) == (1024, 1 << 20)
    for sample in (small, large):
        assert all(value > 0 for value in sample.values())
    assert large["copy_s"] > small["copy_s"]
