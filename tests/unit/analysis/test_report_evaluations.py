"""Scores of evaluations in reports."""

import json

import numpy as np
import pytest
from support.runs import make_run

pytest.importorskip("matplotlib", reason="not installed; `pip install galampi[report]` brings it")

from galampi.analysis.report import report
from galampi.results.evaluation import EvaluatedEpisode, save_evaluation


def save(path, policy, env_steps, **returns) -> None:
    episodes = {
        actions: [
            EvaluatedEpisode(
                episode=number, episodic_return=value, length=9, end="terminated", seed=number, taken=np.zeros(9, int)
            )
            for number, value in enumerate(values, 1)
        ]
        for actions, values in returns.items()
    }
    attributes = {
        "policy": policy,
        "updates": [5, 6],
        "env_steps": env_steps,
        "wall_clock": "2026-12-18T15:50:36+00:00",
    }
    save_evaluation(path, episodes, attributes)


def test_scores_say_policy_and_time(no_pictures, tmp_path) -> None:
    run = make_run(tmp_path / "run", num_updates=30)
    save(run / "evaluation.h5", "mean", 20_301, sample=[100.0, 200.0], greedy=[500.0])
    save(run / "evaluation-rank-1.h5", "rank 1", 9_000, greedy=[7.0, 7.0])
    (run / "evaluation-update-40.h5").write_text("no HDF5")
    text = report([run])
    lines = [" ".join(line.split()) for line in text.splitlines()]
    assert "mean of 2 ranks 20,301 2026-12-18 stochastic 2 150.00 \u00b1 70.71 evaluation.h5" in lines
    assert "mean of 2 ranks 20,301 2026-12-18 deterministic 1 500.00 evaluation.h5" in lines
    assert "rank 1 9,000 2026-12-18 deterministic 2 7.00 \u00b1 0.00 evaluation-rank-1.h5" in lines
    assert "evaluation-update-40.h5: not an HDF5 file" in text
    page = (run / "report/index.html").read_text()
    assert "Evaluations" in page and "150.00 \u00b1 70.71" in page
    (job,) = json.loads((run / "report/summary.json").read_text())["jobs"]
    score = job["runs"][0]["evaluations"][2]
    assert (score["policy"], score["env_steps"], score["actions"], score["mean"]) == (
        *("mean of 2 ranks", 20_301),
        *("sample", 150.0),
    )


def test_scores_of_several_runs_name_their_seed(no_pictures, tmp_path) -> None:
    runs = [make_run(tmp_path / seed, num_updates=30, settings={"seed": seed}) for seed in "12"]
    save(runs[1] / "evaluation.h5", "mean", 9_000, greedy=[7.0])
    assert "made, seed 2: mean of 2 ranks" in report(runs, tmp_path / "out")
