"""Learning curves, means over seeds, thinned series."""

import numpy as np
import pytest
from support.runs import make_run, shrink

from galampi.analysis.confidence_intervals import over_runs
from galampi.analysis.mean_returns import Episodes, curve_of_100, episodes, final_return, learning_curve
from galampi.analysis.steps_and_times import bin_means, env_steps_per_s, since_start, total_env_steps
from galampi.results import open_run

# Interquartile means by `metrics.aggregate_iqm` of rliable 1.2.0.
TEN = [89.21, 136.11, 141.906, 109.517, 112.424, 85.314, 72.576, 72.989, 70.047, 127.876]
CURVES = [
    [49.437, 71.283, 83.6, 99.122],
    [37.98, 61.584, 95.992, 110.184],
    [45.432, 67.607, 75.727, 122.307],
    [37.836, 70.424, 111.37, 84.488],
    [35.93, 62.763, 91.166, 92.851],
    [47.647, 69.716, 91.705, 86.116],
    [56.464, 85.969, 94.366, 102.769],
    [43.866, 43.537, 94.76, 125.031],
    [56.502, 40.227, 85.74, 108.971],
    [45.165, 80.332, 72.557, 102.822],
]
OF_CURVES = [44.92116667, 67.2295, 90.22283333, 102.7865]


def test_interquartile_mean_is_that_of_rliable():
    assert over_runs(np.array(TEN))[0] == pytest.approx(99.555)
    np.testing.assert_allclose(over_runs(np.array(CURVES))[0], OF_CURVES, rtol=1e-8)


@pytest.mark.parametrize(
    ("scores", "iqm", "half_width"),
    [
        # Student: t(2) = 4.303, and the standard deviation is 1.
        ([1, 2, 3], 2, 4.303 / 3**0.5),
        # Yuen: 3 runs are kept, and the clipped values 2, 2, 3, 4, 4 have a sum of squares of 4.
        ([1, 2, 3, 4, 5], 3, 4.303 * (4 / 6) ** 0.5),
        # The kept runs tie, but one run failed: t(4) = 2.776, and the standard error is 100.
        ([0, 500, 500, 500, 500], 500, 277.6),
    ],
)
def test_interval_is_the_wider_of_student_s_and_yuen_s(scores, iqm, half_width):
    value, low, high = over_runs(np.array(scores, float))
    assert (value, value - low, high - value) == pytest.approx((iqm, half_width, half_width), rel=1e-3)


def test_one_run_has_no_interval():
    iqm, low, high = over_runs(np.array([[1.0, 2.0]]))
    assert iqm.tolist() == [1, 2]
    assert np.isnan(low).all()
    assert np.isnan(high).all()


def test_no_interval_where_a_run_has_no_value_yet():
    _, low, high = over_runs(np.array([[np.nan, 1.0], [3.0, 3.0]]))
    assert np.isnan(low).tolist() == [True, False]
    assert (low[1], high[1]) == pytest.approx((2 - 12.706, 2 + 12.706), abs=1e-3)


def finished(num: int) -> Episodes:
    at = np.arange(1, num + 1, dtype=float)
    return Episodes(at, 80 * at, at)


def test_learning_curve_is_the_mean_of_the_recent_episodes():
    curve = learning_curve(finished(3000), "env_steps", 80 * np.array([0.9, 9, 100, 250.5, 3000]))
    # A fifth of 9 episodes; at least 10; the last twentieth, 238..250; at most 100.
    np.testing.assert_allclose(curve, [np.nan, 8.5, 95.5, 244, 2950.5])
    assert final_return(finished(250)) == 244
    assert final_return(finished(9)) is None


def test_curve_of_100_is_the_mean_of_the_last_hundred():
    curve = curve_of_100(finished(300), "env_steps", np.array([79.0, 80 * 9, 80 * 10, 80 * 100, 80 * 250.5]))
    # 9 episodes are too few; then the mean of 1..10, of 1..100 and of 151..250.
    np.testing.assert_allclose(curve, [np.nan, np.nan, 5.5, 50.5, 200.5])


def test_final_return_does_not_depend_on_the_clock():
    paused = finished(250)._replace(time_s=1e6 + np.arange(250.0))
    assert final_return(paused) == 244


def test_a_huge_return_is_forgotten_once_it_is_not_recent():
    episodes = finished(300)
    episodes.returns[:] = -50
    episodes.returns[:5] = -1e20
    np.testing.assert_allclose(learning_curve(episodes, "env_steps", 80 * np.array([5.0, 15, 300])), [-1e20, -50, -50])


def test_env_steps_of_an_episode_are_those_of_all_ranks(tmp_path):
    run = open_run(make_run(tmp_path, num_ranks=3, num_updates=20))
    np.testing.assert_allclose(total_env_steps(run, np.array([0.0, 0.05, 1.0, 99.0])), [0, 120, 2400, 4800])
    all_episodes = episodes(run)
    assert len(all_episodes.returns) == 60
    assert (np.diff(all_episodes.time_s) >= 0).all()
    np.testing.assert_allclose(all_episodes.env_steps[-1], 4800)


def test_speed_of_a_rank(tmp_path):
    rank = open_run(make_run(tmp_path, num_updates=50)).ranks[0]
    rates = env_steps_per_s(rank, np.linspace(0, 6, 13))
    np.testing.assert_allclose(rates, [800.0] * 10 + [np.nan] * 2)


def test_ranks_that_have_left_are_counted(tmp_path):
    run = open_run(shrink(make_run(tmp_path, num_ranks=4, num_updates=50), 2))
    assert total_env_steps(run, np.array([2.5, 5.0])).tolist() == [8000, 16000]
    assert len(episodes(run).returns) == 200


def test_bins_average_known_values():
    y = np.array([1.0, 3.0, np.nan, 5.0, np.nan, np.nan, 2.0, 4.0])
    np.testing.assert_allclose(bin_means(np.linspace(0, 7, 5), np.arange(8.0), y), [2, 5, np.nan, 3])


def test_counts_go_on_after_a_restart():
    assert since_start(np.array([2, 5, 1, 4, 0, 3])).tolist() == [2, 5, 6, 9, 9, 12]


def test_a_mean_over_runs_leaves_out_none_that_has_no_value_yet() -> None:
    values = np.array([[1.0, 1.0], [2.0, 2.0], [3.0, 3.0], [4.0, np.nan]])
    np.testing.assert_array_equal(over_runs(values)[0], [2.5, np.nan])
