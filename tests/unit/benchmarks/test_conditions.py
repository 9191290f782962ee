"""Experiments on speed, with measurements that are made up."""

import json

import pytest

pytest.importorskip("matplotlib")

from conditions import draw_speeds, format_speeds, measure_speed, read_speed_outcome, read_speed_plan
from matplotlib.figure import Figure
from speed import contestants

from galampi.errors import UserError

PLAN = """
claim = "gossip is faster"
refuted_if = "it is not"
num_ranks = 4
methods = ["push-sum", "allreduce"]
baseline = "allreduce"
num_rounds = 3
[conditions.calm]
seconds = 2
[conditions."one is slow"]
seconds = 2
disturbance = { slow_rank = 3 }
"""


def measure(folder):
    measure_speed(read_speed_plan(folder), folder)


def read_outcome(folder):
    return read_speed_outcome(read_speed_plan(folder), folder)


@pytest.fixture
def measured(tmp_path, monkeypatch):
    """Return the folder of an experiment and the list of measurements taken so far."""
    (tmp_path / "plan.toml").write_text(PLAN)
    taken = []

    def training(num_ranks, seconds, *, precision, method, disturbance):
        taken.append(f"{method} {disturbance.slow_rank}")
        is_hurt = method == "allreduce" and disturbance.slow_rank is not None
        # The machine slows down over time, so only samples of the same round are comparable.
        return {"steps_per_s": (100.0 if is_hurt else 200.0) * 0.9 ** ((len(taken) - 1) // 4), "effective_step": 0.5}

    monkeypatch.setattr(contestants, "training", training)
    return tmp_path, taken


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("num_ranks = 4", "num_ranks = 64", "num_ranks is 4; the plan has 64"),
        ("slow_rank = 3", "slow_rank = 3, slow_factor = 9.0", "disturbance is {'slow_rank': 3, "),
        ("[conditions.calm]\nseconds = 2", "[conditions.calm]\nseconds = 999", "seconds is 2.0; the plan has 999.0"),
        ("baseline =", 'precision = "bfloat16"\nbaseline =', "precision is 'float32'; the plan has 'bfloat16'"),
    ],
)
def test_samples_of_another_plan_are_refused(measured, old, new, message) -> None:
    folder, _ = measured
    measure(folder)
    changed = PLAN.replace(old, new)
    assert changed != PLAN
    (folder / "plan.toml").write_text(changed)
    for ask in (read_outcome, measure):
        with pytest.raises(UserError, match=r"rounds\.json: round 1 of .* does not fit the plan: ") as error:
            ask(folder)
        assert message in str(error.value)


def test_samples_that_the_plan_no_longer_has_are_ignored(measured) -> None:
    folder, taken = measured
    measure(folder)
    (folder / "plan.toml").write_text(PLAN.replace("num_rounds = 3", "num_rounds = 2"))
    assert "8 of 8 samples" in format_speeds(read_outcome(folder))
    (folder / "plan.toml").write_text(PLAN)
    measure(folder)
    assert len(taken) == 12


@pytest.mark.parametrize(
    ("disturbance", "message"),
    [
        ("slow_rank = 4", r"slow_rank is 4; must lie in \[0, 3\]"),
        ("stopped_rank = -1, stop_s = 1.0", r"stopped_rank is -1; must lie in \[0, 3\]"),
        ("slow_rank = 1, slow_factor = 0.5", r"disturbance\.slow_factor: Input should be greater than or equal to 1"),
        ("simulator_s = -0.1", r"disturbance\.simulator_s: Input should be greater than or equal to 0"),
        ("slow_rank = 1, slow_factor = nan", r"disturbance\.slow_factor: Input should be a finite number"),
        ("slow_rank = 1, slow_factor = 1.0", r"slow_rank has no effect: slow_factor is 1"),
        ("stopped_rank = 1", r"stopped_rank has no effect: stop_s is 0"),
        ("simulator_sigma = 0.5", r"simulator_sigma has no effect: simulator_s is 0"),
        (
            "stopped_rank = 1, stop_after_s = 60.0, stop_s = 1.0",
            r"stop_after_s is 60; must be less than the 4 s of a sample",
        ),
    ],
)
def test_disturbance_without_effect_is_refused(measured, disturbance, message) -> None:
    folder, _ = measured
    (folder / "plan.toml").write_text(PLAN.replace("slow_rank = 3", disturbance))
    with pytest.raises(UserError, match=rf"conditions\.one is slow.{{1,2}}{message}"):
        read_speed_plan(folder)


def test_methods_take_turns_and_are_compared_within_a_round(measured) -> None:
    folder, taken = measured
    measure(folder)
    assert taken[:4] == ["push-sum None", "allreduce None", "push-sum 3", "allreduce 3"]
    assert taken[4:8] == ["allreduce None", "push-sum None", "allreduce 3", "push-sum 3"]
    outcome = read_outcome(folder)
    assert outcome.ratio("calm", "allreduce") is None
    assert outcome.ratio("calm", "push-sum").value == pytest.approx(1)
    assert outcome.ratio("calm", "push-sum", moved=True).value == pytest.approx(1)
    assert outcome.ratio("one is slow", "push-sum").value == pytest.approx(2)
    lines = format_speeds(read_outcome(folder)).splitlines()
    assert lines[3].startswith("12 of 12 samples, 4 ranks each, float32; ")
    assert lines[-2].split()[:7] == ["one", "is", "slow", "push-sum", "3", "180", "2.00"]
    assert (lines[-4].split()[-1], lines[-2].split()[-1]) == ("inconclusive", "higher")
    draw_speeds(outcome, axes := Figure().subplots())
    assert list(axes.containers[0][0].get_xdata()) == pytest.approx([1, 2])


def test_interrupted_measurement_continues(measured) -> None:
    folder, taken = measured
    measure(folder)
    path = folder / "results/rounds.json"
    kept = json.loads(path.read_text())
    path.write_text(json.dumps(kept[:-3]))
    measure(folder)
    assert len(taken) == 15
    assert [(each["round"], each["method"]) for each in json.loads(path.read_text())] == [
        (each["round"], each["method"]) for each in kept
    ]


def test_unknown_disturbance_and_missing_samples_are_refused(tmp_path) -> None:
    (tmp_path / "plan.toml").write_text(PLAN.replace("slow_rank", "slow"))
    with pytest.raises(UserError, match="slow: Unexpected keyword argument"):
        measure(tmp_path)
    (tmp_path / "plan.toml").write_text(PLAN)
    with pytest.raises(UserError, match="has no samples"):
        read_outcome(tmp_path)
