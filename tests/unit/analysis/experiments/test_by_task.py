"""Records and tables of runs with several tasks."""

import numpy as np
import pytest

pytest.importorskip("matplotlib")

from matplotlib.figure import Figure

from galampi.analysis.experiments.picture import save_picture
from galampi.analysis.experiments.run_record import write_checksums, write_run_record
from galampi.analysis.experiments.tables import format_outcome
from galampi.job import dump_job
from galampi.launch.plans.plan import plan_results, read_plan
from galampi.launch.plans.plan_records import read_outcome
from galampi.results.job_file import JobFile
from galampi.results.schema import UpdateRow
from galampi.results.writer import RankWriter

PLAN = """
claim = "a"
job = "cartpole"
num_ranks = 2
compared = "gossip.method"
baseline = "none"
statistic = "score"
seeds = [1]
axes = { "gossip.method" = ["none", "push-sum"] }
[settings]
total_env_steps = 32_000
"environment.tasks" = [{ name = "short" }, { name = "long", kwargs.sutton_barto_reward = true }]
"""


@pytest.fixture
def outcome(tmp_path):
    """Return runs whose task `short` ends nine episodes in ten. Their tasks return 10 and 90, or 40 and 80."""
    (tmp_path / "plan.toml").write_text(PLAN)
    planned, names = plan_results(plan := read_plan(tmp_path), tmp_path, {}), {"task_names": ["short", "long"]}
    for (name, run), returns in zip(planned.items(), [(10, 90), (40, 80)], strict=True):
        JobFile.create(out := tmp_path / name, {"job_toml": dump_job(run.job), **names}, 2)
        for rank in range(2):
            with RankWriter(out / f"rank-{rank:04}.h5", rank=rank, attributes=names) as writer:
                for update in range(1, 201):
                    at, task = {"env_steps": 80 * update, "time_s": update}, int(update % 10 == 0)
                    zeros = dict.fromkeys(UpdateRow.__annotations__, 0)
                    writer.write_update(UpdateRow(**zeros | at | {"update": update}))
                    writer.write_episode(episodic_return=returns[task], length=1, simulator=0, task=task, **at)
        held_out = {"held_out_returns": {"new": returns[0] - 1.0}}
        write_run_record(out, tmp_path / f"results/{name}.h5", {"processor": "", "date": ""}, by_task=held_out)
    write_checksums(tmp_path / "results")
    return read_outcome(plan, tmp_path)


def test_every_task_counts_the_same(outcome) -> None:
    assert [(run.final_return, run.area, run.curve[-1]) for run in outcome.runs] == [(50,) * 3, (60,) * 3]
    # The first long episode ends after 1,600 env steps.
    assert np.isnan(outcome.runs[0].curve[:9]).all()


def test_table_shows_each_task_and_the_worst(outcome) -> None:
    lines = [" ".join(line.split()) for line in format_outcome(outcome).splitlines()]
    first = lines.index("mean worst task short long")
    assert lines[first + 1 : first + 5] == [
        "none 50.0 10.0 10.0 90.0",
        "push-sum 60.0 40.0 40.0 80.0",
        "mean, push-sum minus none, 1 seed: 10.0: inconclusive",
        "worst task, push-sum minus none, 1 seed: 30.0: inconclusive",
    ]
    assert lines[lines.index("mean worst task new") + 1] == "none 9.0 9.0 9.0"


@pytest.mark.more
def test_picture_shows_the_worst_task(outcome, monkeypatch, tmp_path) -> None:
    saved = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: saved.append(figure))
    save_picture([outcome], tmp_path / "a.png")
    (worst,) = [axes for axes in saved[0].axes if axes.get_ylabel() == "return of the worst task"]
    assert [line.get_ydata()[-1] for line in worst.get_legend_handles_labels()[0]] == [10, 40]
