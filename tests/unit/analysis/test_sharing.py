"""Files that users pass on hold no private texts and no absolute paths."""

import json

import numpy as np
import pytest
from support.runs import make_run

pytest.importorskip("matplotlib")

from galampi import load_job, open_run
from galampi.analysis.baselines import make_contender
from galampi.analysis.report import report
from galampi.analysis.tensorboard_and_rliable import write_rliable
from galampi.job.hide_private import Hider
from galampi.launch.sweep_folder import lay_out
from galampi.results.evaluation import EvaluatedEpisode, save_evaluation
from galampi.results.writer import Position, RankWriter, Restart

PRIVATE = {
    "modules_folder": "/home/secret",
    "environment.kwargs": {"a": {"b": [1, "secret"]}, "/secret/b": 2},
    "environment.wrappers": [{"wrapper": "plant:Wrapper", "kwargs": {"key": "secret"}}],
    "environment.controller": "plant:pid",
    "environment.controller_kwargs": {"key": "secret"},
    "environment.template_folder": "/secret folder/case",
    "evaluation.every_env_steps": 1000,
    "evaluation.kwargs": {"key": "secret"},
    "evaluation.against": ["plant:pid { key = 'secret', b = \"a\\\"secret\", c = '''a'secret''' }", "/my secret/run"],
    "network.kind": "plant:Network",
    "network.kwargs": {"key": "secret"},
    "network.distribution": "plant:Distribution",
    "network.distribution_kwargs": {"key": "secret"},
}


def shared_text(folder) -> str:
    return "".join(path.read_text() for path in (folder / "index.html", folder / "summary.json"))


def save_comparison(path, baselines, **attributes) -> None:
    played = [
        EvaluatedEpisode(episode=k, episodic_return=k, length=1, end="terminated", seed=k, taken=np.zeros(1, int))
        for k in (1, 2)
    ]
    contenders = [
        make_contender(name, played, played, is_baseline=name in baselines) for name in ("policy", *baselines)
    ]
    save_evaluation(path, {"greedy": played}, {"policy": "mean", "updates": [30, 30], **attributes}, contenders)


@pytest.mark.parametrize(
    "learner",
    [
        {"objective": "plant:Objective", "objective_kwargs": {"key": "secret"}},
        {"preset": "plant:Learner", "key": "secret", "table": {"keys": ["secret"]}, "transitions_from": "/secret/a"},
    ],
)
def test_no_setting_gives_away_its_text(learner) -> None:
    job = load_job(None, {"environment.id": "plant:Plant", **PRIVATE, "learner": learner})
    hidden = Hider().settings(job)
    assert "secret" not in hidden.model_dump_json()
    assert Hider().settings(hidden) == hidden
    assert (hidden.learner.preset, hidden.environment.id) == (job.learner.preset, "plant:Plant")
    assert hidden.environment.kwargs["a"]["b"][0] == 1


def test_setting_that_a_resume_changed_keeps_its_text_hidden(no_pictures, tmp_path) -> None:
    run = make_run(tmp_path / "run", num_ranks=1, num_updates=30, sketches=False)
    changes = "evaluation.kwargs.key 'a; secret' -> 'b; secret'; learner.key 'secret' -> \"secret's\""
    restart = Restart(update=30, time_s=3.0, reason="test", weights_restarted=True, changes=changes)
    RankWriter(run / "rank-0000.h5", rank=0, resume_at=Position(30, 30, 0), restart=restart).close()
    report([run])
    assert "learner.key" in (text := shared_text(run / "report")) and "secret" not in text


def test_report_holds_no_private_text(no_pictures, tmp_path) -> None:
    attributes = {"argv": ["--key", "secret"], "origin": "/secret/run", "modules": ["plant /secret/plant.py 12ab"]}
    attributes["mpi_library"] = "MPICH --prefix=/secret/mpi -I/secret/include"
    run = make_run(tmp_path / "my secret/run", num_updates=30, settings=PRIVATE, attributes=attributes, sketches=False)
    baselines = ["plant:pid { key = 'secret' }", "plant:pid { key = 'secret too' }", "/my secret/other"]
    save_comparison(run / "evaluation.h5", baselines)
    save_comparison(run / "evaluation-kwargs.h5", [], kwargs='{ "key" = "secret" }')
    (run / "evaluation-damaged.h5").write_text("no HDF5")
    report([run])
    text = shared_text(run / "report")
    assert "secret" not in text and str(tmp_path) not in text
    assert len(json.loads((run / "report/summary.json").read_text())["jobs"][0]["runs"][0]["baselines"]) == 3


@pytest.mark.more
@pytest.mark.parametrize("is_sweep", [True, False])
def test_texts_that_differ_are_shown_only_if_a_sweep_varies_them(no_pictures, tmp_path, is_sweep) -> None:
    levels = {"a": "meadow", "b": "desert"}
    settings = {name: {"environment.kwargs": {"level": level, "key": "secret"}} for name, level in levels.items()}
    if is_sweep:
        lay_out(tmp_path, {name: load_job("cartpole", each) for name, each in settings.items()})
    runs = [make_run(tmp_path / name, num_updates=30, settings=each) for name, each in settings.items()]
    report(runs, tmp_path / "out", mixed=True)
    write_rliable([*map(open_run, runs)], tmp_path / "scores.json", "training")
    for text in (shared_text(tmp_path / "out"), (tmp_path / "scores.json").read_text()):
        assert "secret" not in text and ("meadow" in text) == ("desert" in text) == is_sweep
    assert len(json.loads((tmp_path / "scores.json").read_text())) == 2


def test_headline_names_each_evaluated_policy(no_pictures, tmp_path) -> None:
    run = make_run(tmp_path / "run", num_updates=30)
    save_comparison(run / "evaluation.h5", ["zero"], wall_clock="1")
    save_comparison(run / "evaluation-update-10.h5", ["zero"], updates=[10, 10], wall_clock="2")
    newest, earlier, _, header, *_ = report([run]).splitlines()
    assert "he newest policy" in newest and "he earlier policy" in earlier and "training return" in header
