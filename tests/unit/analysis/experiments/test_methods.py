"""The statistic `methods`, on runs whose returns rise in a straight line."""

import numpy as np
import pytest

pytest.importorskip("matplotlib")

from matplotlib.figure import Figure

from galampi.analysis.experiments.outcome import Arm, ExperimentOutcome
from galampi.analysis.experiments.picture import save_picture
from galampi.analysis.experiments.run_record import RecordedRun
from galampi.analysis.experiments.tables import compare_methods, describe_methods, find_goal
from galampi.job import dump_job, load_job
from galampi.launch.plans.plan import Plan

AT = np.arange(10.0, 1001, 10)
JOB = dump_job(load_job(None, {"total_env_steps": 1000}))
PLAN = Plan(
    claim="a",
    job="cartpole",
    num_ranks=4,
    compared="gossip.method",
    baseline="allreduce",
    statistic="methods",
    seeds=(0,),
    settings={"random_return": 0},
    axes={"gossip.method": ("allreduce", "push-sum")},
)


def straight_run(start, final, duration_s):
    return RecordedRun(
        about={"job_toml": JOB, "num_ranks": 4, "env_steps": 1000, "duration_s": duration_s},
        curve_at=AT,
        curve=start + (final - start) * AT / 1000,
        last_returns=np.full(100, float(final)),
        distance_at_s=np.array([1.0, duration_s]),
        distance=np.array([0.5, 0.5]),
        norm=np.array([10.0, 10.0]),
        clock_at=np.array([0.0, 1000]),
        time_s=np.array([0.0, duration_s]),
    )


def make_outcome(baseline, other, offset=0):
    arms = [
        Arm(name, None, {k: straight_run(offset, offset + x, seconds) for k, x in enumerate(finals)}, {}, offset)
        for name, finals, seconds in (("allreduce", baseline, 10.0), ("push-sum", other, 5.0))
    ]
    return ExperimentOutcome(PLAN, {"": arms}, [4]), arms


@pytest.mark.parametrize("offset", [0, -1000])
def test_goal_lies_halfway_from_random_play_to_the_best_method(offset) -> None:
    outcome, arms = make_outcome([50, 50, 10], [100, 100, 100], offset)
    assert find_goal(arms) == offset + 50
    slow, fast = (describe_methods(outcome, arm, arms) for arm in arms)
    assert (slow["successes"], slow["env steps to goal"], slow["env steps/s"]) == ("2 of 3", "1,000", "100")
    assert (fast["successes"], fast["env steps to goal"], fast["env steps/s"]) == ("3 of 3", "500", "200")
    assert fast["distance, %"] == "2.50"
    lines = list(compare_methods(outcome, arms))
    assert "  env steps to goal, push-sum / allreduce, 3 seeds: 0.50 (0.50 to 0.50): lower" in lines
    assert "  env steps/s, push-sum / allreduce, 3 seeds: 2.00 (2.00 to 2.00): higher" in lines
    assert "  final return, push-sum minus allreduce, 3 seeds: 63 (6 to 121): higher" in lines


def test_no_run_succeeds_where_nothing_beats_random_play() -> None:
    outcome, arms = make_outcome([-1], [-2])
    cells = describe_methods(outcome, arms[0], arms)
    assert (cells["successes"], cells["env steps to goal"]) == ("-", "-")


@pytest.mark.parametrize(("num_seeds", "num_lines", "num_bands"), [(2, 6, 0), (5, 2, 2)])
def test_picture_has_env_steps_time_and_distance(monkeypatch, tmp_path, num_seeds, num_lines, num_bands) -> None:
    saved = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: saved.append(figure))
    outcome, _ = make_outcome(range(50, 50 + num_seeds), range(90, 90 + num_seeds))
    save_picture([outcome], tmp_path / "a.png")
    steps, time, distance = saved[0].axes
    assert (len(steps.lines), len(steps.collections)) == (num_lines, num_bands)
    ends = [[line.get_xdata()[-1] for line in axes.get_legend_handles_labels()[0]] for axes in (steps, time)]
    assert ends == [[1000, 1000], [10, 5]]
    assert list(distance.lines[0].get_ydata()) == [2.5, 2.5]
