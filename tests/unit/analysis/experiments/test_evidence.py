"""The experiments of the repository: intact records, and their results in the documentation."""

import hashlib
import runpy
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("matplotlib")

from matplotlib.figure import Figure

from galampi.analysis.experiments.picture import _panels, save_picture
from galampi.analysis.experiments.tables import format_outcome
from galampi.analysis.figures.drawing import figure_style
from galampi.launch.plans.plan import read_plan
from galampi.launch.plans.plan_records import read_outcome

ROOT = Path(__file__).parents[4]
EXPERIMENTS = sorted(path.parents[1] for path in (ROOT / "experiments").glob("*/results/SHA256SUMS"))


@pytest.mark.parametrize("folder", EXPERIMENTS, ids=lambda folder: folder.name)
def test_records_have_their_checksums(folder) -> None:
    for part in ("tuning", "results"):
        files = sorted([*(folder / part).glob("*.h5"), *(folder / part).glob("*.json")])
        if files:
            lines = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}" for file in files]
            assert (folder / part / "SHA256SUMS").read_text().splitlines() == lines


@pytest.mark.promise
def test_tables_of_the_manual_are_those_of_all_records() -> None:
    tables = runpy.run_path(str(ROOT / "docs/tables.py"))
    for path in tables["PAGES"]:
        assert tables["with_current_tables"](path.read_text()) == path.read_text(), "run `make evidence`"
    num_read = sum(tables[name].cache_info().currsize for name in ("outcome", "speed_outcome"))
    assert num_read == len(EXPERIMENTS), "an experiment backs no table"


@pytest.mark.more
@pytest.mark.parametrize("folder", [x for x in EXPERIMENTS if any(x.glob("results/*.h5"))], ids=lambda x: x.name)
def test_printed_table_has_a_row_for_each_recorded_arm(folder) -> None:
    outcome = read_outcome(read_plan(folder), folder)
    rows = [" ".join(line.split()) for line in format_outcome(outcome).splitlines()]
    for arm in (arm for arms in outcome.groups.values() for arm in arms if arm.runs):
        assert any(row.startswith(f"{arm.value} {len(arm.runs)} ") for row in rows)


def test_uneven_steps_says_if_a_run_never_reaches_its_return(monkeypatch) -> None:
    tables = runpy.run_path(str(ROOT / "docs/tables.py"))
    monkeypatch.setitem(tables["GOALS"], "film", 1)
    row = next(tables["_uneven_steps_env_steps"]())
    assert (row["allreduce"], row["runs that miss the return"]) == ("64,000", "5; 5; 5")


def test_uneven_steps_leaves_out_a_seed_that_one_arm_lacks() -> None:
    tables = runpy.run_path(str(ROOT / "docs/tables.py"))
    costs, outcome = tables["costs"], tables["outcome"]("uneven-steps")
    of_all_seeds = costs(outcome, "film", "even", "allreduce")
    pushed = outcome.groups["task = film"][-1].runs
    del pushed[min(pushed)]
    assert costs(outcome, "film", "even", "allreduce").tolist() == of_all_seeds[:, 1:].tolist()


def test_logarithmic_axis_of_distances_has_plain_numbers() -> None:
    folder = ROOT / "experiments/delays"
    _, (_, draw), *_ = _panels(read_outcome(read_plan(folder), folder))
    with figure_style():
        draw(axes := Figure().subplots())
        low, high = axes.get_ylim()
        labels = [each.get_text() for each in axes.get_yticklabels(which="both") if low < each.get_position()[1] < high]
    assert axes.get_yscale() == "log"
    assert len([float(text) for text in labels if text]) >= 2


def with_two_published_curves():
    """Return scores of a million env steps, and two of their arms, each with a published curve of its own."""
    plan = read_plan(folder := ROOT / "experiments/paper-small")
    outcome = read_outcome(plan.model_copy(update={"statistic": "score"}), folder)
    arms = outcome.groups["game = pong"]
    for arm in arms:  # Bytes would have a second panel.
        arm.runs.update({seed: replace(run, sent_bytes=np.zeros(0)) for seed, run in arm.runs.items()})
    return outcome, [replace(arm, published={f"published {arm.value}": [(1e5, -20), (1e6, 0)]}) for arm in arms]


def test_arm_without_runs_has_no_published_curve() -> None:
    outcome, (first, second) = with_two_published_curves()
    ((_, draw),) = _panels(replace(outcome, groups={"": [replace(first, runs={}), second]}))
    draw(axes := Figure().subplots())
    assert axes.get_legend_handles_labels()[1] == [second.value, f"published {second.value}"]


def test_published_curve_has_the_color_of_its_first_arm() -> None:
    outcome, (first, second) = with_two_published_curves()
    arms = [first, second, replace(second, value="third")]
    ((_, draw),) = _panels(replace(outcome, groups={"": arms}))
    draw(axes := Figure().subplots())
    colors = {line.get_label(): line.get_color() for line in axes.lines}
    assert colors[f"published {first.value}"] == colors[first.value] != colors[second.value]
    assert colors[f"published {second.value}"] == colors[second.value] != colors["third"]


def test_each_experiment_has_one_legend_and_one_label_for_each_axis(monkeypatch, tmp_path) -> None:
    outcome, arms = with_two_published_curves()
    folder, saved = ROOT / "experiments/defaults", []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: saved.append(figure))
    run = arms[0].runs[1401]
    job_toml = run.about["job_toml"].replace("total_env_steps = 1000000", "total_env_steps = 5000000")
    arms[0] = replace(arms[0], runs={1401: replace(run, about=run.about | {"job_toml": job_toml, "env_steps": 5e6})})
    outcomes = [replace(outcome, groups={"a": arms, "b": arms}), read_outcome(read_plan(folder), folder)]
    save_picture(outcomes, tmp_path / "a.png")
    ((atari, defaults),) = [figure.subfigs for figure in saved]
    assert [len(part.legends[0].texts) for part in (atari, defaults)] == [4, 3]
    assert "millions" in atari.get_supxlabel() and "thousands" in defaults.get_supxlabel()
    assert not any(axes.get_legend() or axes.get_xlabel() or axes.get_ylabel() for axes in saved[0].axes)


def test_panels_share_a_legend_also_if_the_first_lacks_an_arm(monkeypatch, tmp_path) -> None:
    folder, saved = ROOT / "experiments/paper-small", []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: saved.append(figure))
    save_picture([read_outcome(read_plan(folder), folder)], tmp_path / "a.png")
    ((legend,),) = [part.legends for part in saved[0].subfigs]
    assert [text.get_text() for text in legend.texts] == ["allreduce", "algorithm-1", "push-sum", "push-sum-16"]


def test_each_game_has_a_row_of_panels(monkeypatch, tmp_path) -> None:
    folder, saved = ROOT / "experiments/minatar", []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: saved.append(figure))
    save_picture([read_outcome(read_plan(folder), folder)], tmp_path / "a.png")
    rows = {(axes.get_subplotspec().rowspan.start, axes.get_title("left")) for axes in saved[0].axes}
    assert rows == {*enumerate(["breakout", "space-invaders", "asterix"])}


def test_records_are_small() -> None:
    assert sum(path.stat().st_size for path in (ROOT / "experiments").rglob("*.h5")) < 60 << 20
