"""TensorBoard's files read back record by record, and rliable's scores."""

import json

import numpy as np
import pytest
from support.event_files import records, shown
from support.runs import make_run

from galampi.analysis.tensorboard_and_rliable import write_rliable, write_tensorboard
from galampi.errors import ResultsError, UserError
from galampi.job import dump_job, parse_job
from galampi.results import open_run
from galampi.results.evaluation import EvaluatedEpisode, save_evaluation
from galampi.results.job_file import JobFile
from galampi.results.writer import RankWriter

pytestmark = pytest.mark.more


def write_run(out, *, game="CartPole-v1", seed=1, method="push-sum", returns=(), ranks=1):
    job = parse_job(f'seed = {seed}\n[environment]\nid = "{game}"\n[gossip]\nmethod = "{method}"', "test")
    JobFile.create(out, {"job_toml": dump_job(job)}, ranks)
    for rank in range(ranks):
        with RankWriter(out / f"rank-{rank:04d}.h5", rank=rank) as writer:
            for k, value in enumerate(returns):
                writer.write_episode(
                    episodic_return=value + rank, length=7, env_steps=10 * k, time_s=float(k), simulator=0
                )
    return open_run(out)


@pytest.fixture
def rliable_scores(tmp_path):
    """Return the written scores, and the games."""

    def write(runs, score):
        games, _ = write_rliable(runs, tmp_path / "scores.json", score)
        return json.loads((tmp_path / "scores.json").read_text()), games

    return write


def test_every_row_becomes_an_event(tmp_path) -> None:
    pytest.importorskip("tensorboardX")
    run = write_run(tmp_path / "run", returns=[3.0, -2.5, 8.0], ranks=2)
    assert write_tensorboard(run, tmp_path / "logs") == 6
    (path,) = (tmp_path / "logs/run/rank-0001").iterdir()
    head, *others = records(path)
    events = [event for event in others if event.HasField("summary")]
    assert head.file_version == "brain.Event:2"
    assert [event.step for event in events] == [0, 10, 20]
    assert [event.wall_time for event in events] == [0.0, 1.0, 2.0]
    values = [{value.tag: value.simple_value for value in event.summary.value} for event in events]
    assert [value["episodes/return"] for value in values] == [4.0, -1.5, 9.0]
    assert set(values[0]) == {"episodes/return", "episodes/length", "episodes/simulator"}


def test_tensorboard_shows_every_episode_of_an_update(tmp_path) -> None:
    """The default loader keeps one event a step, and episodes of one update have the same env steps."""
    pytest.importorskip("tensorboardX")
    run = tmp_path / "run"
    JobFile.create(run, {}, 1)
    with RankWriter(run / "rank-0000.h5", rank=0) as writer:
        for k, env_steps in enumerate([80, 80, 80, 160, 240, 240]):
            writer.write_episode(episodic_return=float(k), length=9, env_steps=env_steps, time_s=1.0, simulator=k)
    write_tensorboard(open_run(run), tmp_path / "logs")
    points = [(80, 0.0), (81, 1.0), (82, 2.0), (160, 3.0), (240, 4.0), (241, 5.0)]
    assert shown(tmp_path / "logs/run/rank-0000")["episodes/return"] == points


def test_second_export_adds_new_rows(tmp_path) -> None:
    pytest.importorskip("tensorboardX")
    run = write_run(tmp_path / "a/run", returns=[1.0, 2.0])
    logs = tmp_path / "logs"
    assert write_tensorboard(run, logs) == 2
    with RankWriter(tmp_path / "later.h5", rank=0) as writer:
        for k in range(3):
            writer.write_episode(episodic_return=k + 1.0, length=7, env_steps=10 * k, time_s=float(k), simulator=0)
    (tmp_path / "later.h5").rename(run.path / "rank-0000.h5")
    other = write_run(tmp_path / "b/run", returns=[5.0])
    for each in (open_run(run.path), other, other):
        write_tensorboard(each, logs)
    assert shown(logs / "run/rank-0000")["episodes/return"] == [(0, 1.0), (10, 2.0), (20, 3.0)]
    assert shown(logs / "run-2/rank-0000")["episodes/return"] == [(0, 5.0)]


def test_ranks_that_left_are_exported(tmp_path) -> None:
    pytest.importorskip("tensorboardX")
    run = write_run(tmp_path / "run", returns=[3.0, -2.5, 8.0], ranks=2)
    JobFile.create(run.path, {"job_toml": run.job_toml}, 1)
    assert write_tensorboard(open_run(run.path), tmp_path / "logs") == 6


@pytest.mark.parametrize("place", ["file", "file/below"])
def test_unwritable_log_folder_is_refused(tmp_path, place) -> None:
    pytest.importorskip("tensorboardX")
    run = write_run(tmp_path / "run", returns=[1.0])
    (tmp_path / "file").write_text("")
    with pytest.raises(UserError, match=r"run: cannot be written: "):
        write_tensorboard(run, tmp_path / place)


def test_rliable_scores_have_runs_as_rows_and_games_as_columns(tmp_path, rliable_scores) -> None:
    runs = []
    for seed in (2, 1):
        for game, base in (("Pong", 10.0), ("Breakout", 100.0)):
            for method in ("push-sum", "none"):
                # Only the last 100 returns are averaged, so the first 50 do not count.
                returns = [-1000.0] * 50 + [base + seed + (method == "none")] * 100
                out = tmp_path / f"{game}-{seed}-{method}"
                runs.append(write_run(out, game=f"ALE/{game}-v5", seed=seed, method=method, returns=returns))
    scores, games = rliable_scores(runs, "training")
    assert games == ["ALE/Breakout-v5", "ALE/Pong-v5"]
    assert scores == {
        "push-sum, 1 rank": [[101.0, 11.0], [102.0, 12.0]],
        "none, 1 rank": [[102.0, 12.0], [103.0, 13.0]],
    }
    with pytest.raises(ResultsError, match=r"none, 1 rank: .*has: ALE/Breakout-v5 1, ALE/Pong-v5 2"):
        rliable_scores([run for run in runs if run.path.name != "Breakout-1-none"], "training")


def test_scores_of_evaluations(tmp_path, rliable_scores) -> None:
    run = write_run(tmp_path / "run", ranks=2, returns=[0.0] * 20)
    with pytest.raises(ResultsError, match=r"evaluation\.h5: no such evaluation"):
        rliable_scores([run], "evaluation")
    path = run.path / "evaluation.h5"
    drawn, greedy = (
        [
            EvaluatedEpisode(
                episode=k, episodic_return=float(k), length=3, end="stuck", seed=k, taken=np.zeros(3, np.int64)
            )
            for k in returns
        ]
        for returns in ((1, 2, 6), (0, 2))
    )
    save_evaluation(path, {"sample": drawn, "greedy": greedy}, {})
    assert rliable_scores([run], "evaluation")[0] == {"push-sum, 2 ranks": [[3.0]]}
    assert rliable_scores([run], "evaluation-greedy")[0] == {"push-sum, 2 ranks": [[1.0]]}
    # A file with only greedy episodes (the older format) is not read as sampled episodes.
    save_evaluation(path, {"greedy": greedy}, {})
    assert rliable_scores([run], "evaluation-greedy")[0] == {"push-sum, 2 ranks": [[1.0]]}
    with pytest.raises(
        ResultsError, match=r"evaluation\.h5: holds no episodes of --score evaluation, .* but of 'greedy'"
    ):
        rliable_scores([run], "evaluation")
    save_evaluation(path, {"sample": drawn}, {})
    assert write_rliable([run], tmp_path / "scores.json", "evaluation") == (["CartPole-v1"], [])
    assert np.isclose(rliable_scores([run], "training")[0]["push-sum, 2 ranks"][0][0], 0.5)


def test_a_run_without_episodes_has_no_score(tmp_path, rliable_scores) -> None:
    with pytest.raises(ResultsError, match="too few episodes have ended"):
        rliable_scores([write_run(tmp_path / "run")], "training")


def test_runs_with_different_settings_are_different_algorithms(tmp_path) -> None:
    settings = [{"seed": "1"}, {"seed": "2", "record.sketch_size": "64"}, {"seed": "2"}, {"learner.gamma": "0.9"}]
    runs = [open_run(make_run(tmp_path / f"run-{i}", settings=each, slope=i + 1)) for i, each in enumerate(settings)]
    _, notes = write_rliable(runs, tmp_path / "scores.json", "training")
    assert notes == [f"{tmp_path}/run-2: has seed 2, the same as {tmp_path}/run-1; each counts as a run"]
    scores = json.loads((tmp_path / "scores.json").read_text())
    assert {name.partition("ranks, ")[2]: len(rows) for name, rows in scores.items()} == {
        "learner.gamma 0.99": 3,
        "learner.gamma 0.9": 1,
    }


def test_games_of_one_algorithm_may_have_their_own_settings(tmp_path, rliable_scores) -> None:
    games = [{"environment.id": "Acrobot-v1", "learner.gamma": "0.9"}, {"environment.id": "CartPole-v1"}]
    runs = [open_run(make_run(tmp_path / f"run-{i}", settings=each)) for i, each in enumerate(games)]
    ((row,),) = rliable_scores(runs, "training")[0].values()
    assert len(row) == 2


def test_outdated_or_partly_failed_evaluation_is_refused(tmp_path) -> None:
    run = open_run(make_run(tmp_path / "run", num_updates=200))
    episode = EvaluatedEpisode(episode=1, episodic_return=2.0, length=3, end="cut", seed=1, taken=np.zeros(3, np.int64))
    for updates in ([200, 200], [200]):
        save_evaluation(run.path / "evaluation.h5", {"sample": [episode]}, {"updates": updates})
        assert write_rliable([run], tmp_path / "scores.json", "evaluation")[1] == []
    for attributes, message in (
        ({"updates": [199, 199]}, "has trained on since this evaluation"),
        ({"updates": [200], "num_failed_sample": 3}, "3 episodes failed"),
    ):
        save_evaluation(run.path / "evaluation.h5", {"sample": [episode]}, attributes)
        with pytest.raises(ResultsError, match=message):
            write_rliable([run], tmp_path / "scores.json", "evaluation")


def test_unfinished_run_among_finished_ones_is_refused(tmp_path) -> None:
    statuses = enumerate(("finished", "stopped"))
    runs = [open_run(make_run(tmp_path / each, status=each, settings={"seed": str(k)})) for k, each in statuses]
    with pytest.raises(ResultsError, match="stopped: has not finished, unlike other runs"):
        write_rliable(runs, tmp_path / "scores.json", "training")
