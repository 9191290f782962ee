"""The learning curve before the first episodes end, in the report and in `watch`."""

import io

import numpy as np
import pytest
from matplotlib.figure import Figure as Canvas
from rich.console import Console
from support.runs import make_run

from galampi.analysis.figures.learning_curves import return_figure
from galampi.analysis.summary import JobReport, RunReport
from galampi.analysis.watch.state import RunView
from galampi.analysis.watch.terminal import picture
from galampi.results.schema import UpdateRow
from galampi.results.writer import RankWriter


def slow_run(out, num_updates):
    """Write a run whose reward is the number of the update. Episodes of 50 env steps end from update 30 on."""
    make_run(out, num_ranks=1, num_updates=1, sketches=False)
    (out / "rank-0000.h5").unlink()
    ones = dict.fromkeys(UpdateRow._fields, 1)
    with RankWriter(out / "rank-0000.h5", rank=0) as writer:
        for update in range(1, num_updates + 1):
            moment = {"env_steps": 10 * update, "time_s": update}
            writer.write_update(UpdateRow(**ones | moment | {"update": update, "mean_reward": update}))
            if update >= 30:
                writer.write_episode(episodic_return=7.0, length=50, simulator=0, **moment)
    return out


@pytest.mark.parametrize(("along", "per_update"), [("env_steps", 10), ("time_s", 1)])
def test_report_estimates_the_return_until_episodes_end(tmp_path, along, per_update):
    axes = Canvas().add_subplot()
    return_figure("x", [JobReport("made", "made", [RunReport(slow_run(tmp_path, 80))])], along).draw_on(axes)
    (line,) = [line for line in axes.lines if line.get_label() == "estimate from rewards"]
    updates = line.get_xdata() / per_update
    assert updates[0] <= 2 and 28 <= updates[-1] <= 30
    np.testing.assert_allclose(line.get_ydata(), 50 * updates)


def test_watch_draws_rewards_until_episodes_end(tmp_path):
    view, console = RunView(slow_run(tmp_path / "young", 20)), Console(file=io.StringIO(), width=100)
    assert view.curve(2) == (20, [5, 15], 2)
    console.print(picture(view, 100, 24))
    assert "mean reward of an env step" in console.file.getvalue() and "\u2588" in console.file.getvalue()
    assert RunView(slow_run(tmp_path / "older", 40)).curve(4) == (40, [50 * 5, 50 * 14.5, 7, 7], 2)
