"""The report of a few seeds of a few settings, each on one rank."""

import re

import pytest
from matplotlib.figure import Figure

import galampi
from galampi.analysis.figures.learning_curves import return_figure
from galampi.analysis.report import _group_jobs, report
from galampi.analysis.steps_and_times import effective_step
from galampi.analysis.summary import RunReport

pytestmark = pytest.mark.more

NAME = "a-long-name-that-all-jobs-of-the-sweep-have"


@pytest.fixture(scope="module")
def sweep(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sweep")
    job = {"name": NAME, "environment.id": "support.pitfall_envs:Level", "environment.kwargs": {"level": 0}}
    job |= {"environment.num_envs": 2, "learner.rollout_length": 6, "learner.num_epochs": 1, "total_env_steps": 200}
    settings = [{"learner.learning_rate": rate, "seed": seed} for rate in (1e-7, 2e-7) for seed in (1, 2)]
    trained = [
        galampi.train(galampi.load_job(None, job | each), folder / str(k), quiet=True)
        for k, each in enumerate(settings)
    ]
    runs = [out for out, _ in trained]
    return runs, trained[0][1], report(runs, folder / "report"), (folder / "report/index.html").read_text()


def test_table_comes_first_and_shows_what_tells_the_jobs_apart(sweep):
    header, first, second, _, note, _ = sweep[2].splitlines()
    assert header.partition("kWh")[0].split() == ["job", "ranks", "runs", "env", "steps", "steps/s", "return"]
    assert first.startswith("learning rate 1e-07 ") and second.startswith("learning rate 2e-07 ")
    assert note.startswith("learning rate 1e-07 (seeds 1, 2); learning rate 2e-07 (seeds 1, 2): does not learn: ")
    assert sweep[3].index("<table>") < sweep[3].index("does not learn")


def test_one_rank_has_no_figures_of_gossip_and_the_full_step(sweep):
    runs, outcome, text, page = sweep
    assert not re.search("1 ranks|distance|push-sum over", text + page.partition("<details>")[0])
    assert effective_step(galampi.open_run(runs[0])) == pytest.approx(1) == outcome.effective_step


def test_numbers_of_the_info_get_a_curve_if_they_change(sweep):
    assert '<figure id="info-is-success">' in sweep[3] and "info-level" not in sweep[3]


def test_few_seeds_are_lines_and_the_legend_leaves_out_the_name(sweep):
    axes = Figure().add_subplot()
    return_figure("return", _group_jobs([*map(RunReport, sweep[0])]), "env_steps").draw_on(axes)
    # Each job has its mean, two runs, and the estimate before its first episodes.
    assert (len(axes.lines), len(axes.collections)) == (8, 0)
    assert [text.get_text() for text in axes.get_legend().texts] == ["learning rate 1e-07", "learning rate 2e-07"]
