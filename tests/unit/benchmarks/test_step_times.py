"""The times at which each method ends its env steps, in cases that can be checked on paper."""

import runpy
from pathlib import Path

import numpy as np
import pytest

TIMES = runpy.run_path(str(Path(__file__).parents[3] / "experiments/uneven-steps/step_times.py"))


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        ("push-sum", [[5, 6, 7, 8, 9], [1, 2, 3, 12, 13]]),
        ("allreduce", [[5, 6, 7, 8, 17], [1, 2, 7, 16, 17]]),
    ],
)
def test_ranks_wait_where_their_method_does(method, expected) -> None:
    durations = np.array([[5.0, 1, 1, 1, 1], [1, 1, 1, 9, 1]]).T
    assert TIMES["ends_s"](method, durations, lambda _: 2).T.tolist() == expected


@pytest.mark.parametrize(("kind", "of_last"), [("even", 1), ("SUMO", 1), ("slow ranks", 3)])
def test_usual_rank_takes_a_second_for_a_step(kind, of_last) -> None:
    np.testing.assert_allclose(TIMES["durations_s"](kind, 0, 16, 20_000).mean(0), [1] * 15 + [of_last], rtol=0.05)


def test_allreduce_waits_less_often_once_rollouts_have_grown() -> None:
    durations = np.array([[5.0, 3, 1, 1], [1, 1, 3, 1]]).T
    ends = TIMES["ends_s"]("allreduce", durations, lambda num_steps: 2 if num_steps else 1)
    assert ends.T.tolist() == [[5, 8, 9, 10], [1, 6, 9, 10]]


def test_ranks_with_the_times_of_sumo_reset_in_the_same_steps() -> None:
    assert (TIMES["durations_s"]("SUMO", 0, 16, 2000)[::720] > 5).all()
