"""Evaluations during training, the goal, callbacks, and Ctrl-C, on one rank."""

import re
import signal
import time
from pathlib import Path

import numpy as np
import psutil
import pytest
from support.judged_envs import Paid

from galampi import load_job, open_run, train
from galampi.errors import UserError
from galampi.launch.sweep_folder import lay_out
from galampi.policies.stored_policy import find_policy
from galampi.results.checkpoint import load_checkpoint
from galampi.training.output.final_summary import describe_outcome

FOREVER = 10**9


def paid(**settings):
    """Return a job whose updates have 16 env steps and 16 episodes."""
    small = {"environment": {"id": "support.judged_envs:Paid", "num_envs": 4}, "total_env_steps": 320}
    return load_job(None, {**small, "learner": {"preset": "a2c", "rollout_length": 8}, **settings})


@pytest.mark.more
def test_evaluations_are_recorded_and_continue_after_a_resume(tmp_path) -> None:
    out, evaluation = tmp_path / "run", {"every_env_steps": 100, "kwargs": {"pay": "{simulator}", "noise": 0.01}}
    children = psutil.Process().children()
    train(paid(evaluation=evaluation), out, quiet=True)
    _, outcome = train(paid(total_env_steps=640), out, resume="yes", quiet=True)
    assert psutil.Process().children() == children
    rows = open_run(out).ranks[0].evaluations.read()
    assert {112, 320, 400, 640} <= set(rows["job_env_steps"])
    assert (np.diff(rows["update"]) > 0).all()
    # The ten episodes are spread over the four numbers after those of training, and are the same in all evaluations.
    np.testing.assert_allclose(rows["mean_return"], 5.5, atol=0.05)
    assert len(set(rows["mean_return"])) == 1 and rows["return_std"].all()
    assert outcome.mean_return == 1
    assert find_policy(out, update="best").updates == (rows["update"][-1],)
    text = describe_outcome(out, outcome)
    assert "(10 episodes, after 640 env steps)" in text
    assert "gossip" not in text and "game" not in text


def test_mean_return_of_the_outcome_includes_episodes_before_a_resume(tmp_path) -> None:
    for budget in (320, 336):
        job = paid(total_env_steps=budget, **{"environment.kwargs.noise": 1.0})
        _, outcome = train(job, tmp_path, resume="auto", quiet=True)
    episodes = open_run(tmp_path).ranks[0].episodes
    assert outcome.mean_return == pytest.approx(episodes["return"][episodes["env_steps"] >= 320].mean())


@pytest.mark.more
def test_training_neither_waits_for_an_evaluation_nor_ends_with_its_process(tmp_path, caplog) -> None:
    gate, seen = tmp_path / "gate", []

    def callback(progress):
        time.sleep(0.01)  # Leave the core to the evaluation.
        if progress.update == 30:
            gate.touch()
        if progress.evaluation:
            seen.append(progress.update)
            progress.stop()

    kwargs = {"gate": gate, "crash": tmp_path / "crashed"}
    job = paid(total_env_steps=FOREVER, evaluation={"every_env_steps": 16, "kwargs": kwargs})
    train(job, tmp_path / "run", callback=callback, quiet=True)
    assert len(seen) == 1 and seen[0] > 30
    assert "the evaluation after 16 env steps failed and is skipped: its process has ended with code 7" in caplog.text


@pytest.mark.more
def test_lucky_evaluation_does_not_reach_the_goal(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("__main__.Noisy", type("Noisy", (Paid,), {"__module__": "__main__"}), raising=False)
    settings = {"environment.id": "__main__:Noisy", "total_env_steps": FOREVER, "stop_at_return": 1.5}
    settings["seed"] = 2  # The first episode of its evaluations pays 2.2.
    settings["evaluation"] = {"every_env_steps": 16, "num_episodes": 1, "kwargs": {"noise": 1.0}}

    def callback(progress):
        time.sleep(0.01)  # Leave the core to the evaluation.
        if progress.evaluation and progress.evaluation.num_episodes == 100:
            progress.stop()

    out, outcome = train(paid(**settings), tmp_path / "run", callback=callback, quiet=True)
    assert outcome.status == "stopped"
    _, outcome = train(paid(**settings | {"stop_at_return": 0.5}), out, resume="yes", quiet=True)
    assert outcome.status == "finished"


@pytest.mark.more
def test_mistake_in_evaluation_kwargs_is_found_before_training(tmp_path) -> None:
    with pytest.raises(UserError, match=r"^evaluation: .*cannot be made.*wage"):
        train(paid(evaluation={"every_env_steps": 100, "kwargs": {"wage": 1}}), tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.more
def test_controller_is_the_best_policy_if_learning_makes_it_worse_even_across_a_stop(tmp_path) -> None:
    environment = {"id": "support.long_run_envs:Still", "controller": "support.long_run_envs:idle", "num_envs": 4}
    evaluation = {"every_env_steps": 1000, "actions": "greedy", "kwargs": {"gate": (gate := tmp_path / "gate")}}
    job = paid(environment=environment, evaluation=evaluation)
    train(job, tmp_path / "run", callback=lambda progress: progress.stop(), quiet=True)
    gate.touch()
    out, outcome = train(job, tmp_path / "run", resume="yes", quiet=True)
    rows = open_run(out).ranks[0].evaluations.read()
    assert rows["job_env_steps"].tolist() == [0, 320] and rows["mean_return"][0] == 0 > rows["mean_return"][1]
    assert find_policy(out, update="best").updates == (0,)
    assert "Keep your controller" in describe_outcome(out, outcome)


def test_goal_is_not_reached_by_the_first_successes(tmp_path) -> None:
    environment = {"id": "support.judged_envs:Doors", "num_envs": 512, "kwargs": {"patience": 20}}
    job = paid(environment=environment, total_env_steps=20_000, stop_at_return=0.95, **{"learner.learning_rate": 1e-9})
    out, outcome = train(job, tmp_path / "run", quiet=True)
    assert outcome.env_steps >= 20_000
    assert load_checkpoint(out / "kept/best/rank-0000.h5")["mean_return"] < 0.4


@pytest.mark.more
def test_goal_is_reached_across_short_starts_and_stays_reached(tmp_path) -> None:
    job, out = paid(total_env_steps=FOREVER, stop_at_return=1), tmp_path / "run"
    outcomes = [
        train(job, out, resume="auto", callback=lambda progress: progress.update % 4 or progress.stop(), quiet=True)[1]
        for _ in range(5)
    ]
    assert (outcomes[0].status, outcomes[-2].status) == ("stopped", "finished")
    assert outcomes[-1].env_steps == outcomes[-2].env_steps


@pytest.mark.more
@pytest.mark.parametrize("checkpoint", [2, "best"])
def test_run_starts_from_a_kept_policy(tmp_path, checkpoint) -> None:
    settings = {
        "checkpoint.keep_every_updates": 2,
        "environment.id": "support.lab_envs:Improving",
        "environment.kwargs.peak": 8,
    }
    old, _ = train(paid(**settings), tmp_path / "old", quiet=True)
    job = paid(total_env_steps=1, **settings, **{"learner.learning_rate": 1e-12})
    new, _ = train(job, tmp_path / "new", origin=str(old), origin_checkpoint=checkpoint, quiet=True)
    kept, size = find_policy(old, update=checkpoint), open_run(old).attributes["num_parameters"]
    assert not np.allclose(find_policy(old).z[:size], kept.z[:size], atol=1e-8)
    np.testing.assert_allclose(find_policy(new).z[:size], kept.z[:size], atol=1e-8)
    assert open_run(new).attributes["origin_updates"] == kept.updates[0]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"callback": 3}, "callback is 3; must be a function"),
        ({"origin_checkpoint": "best"}, "origin_checkpoint needs origin"),
        ({"origin": "a", "origin_checkpoint": "last"}, "origin_checkpoint is 'last'; must be"),
    ],
)
def test_bad_arguments_are_refused(tmp_path, options, message) -> None:
    with pytest.raises(UserError, match=message):
        train(paid(), tmp_path / "run", **options)


def test_callback_sees_every_update_and_its_exception_comes_after_saving(tmp_path) -> None:
    seen = []

    def callback(progress):
        seen.append((progress.update, progress.env_steps, len(progress.returns), progress.mean_return))
        return 1 / (3 - progress.update)

    with pytest.raises(ZeroDivisionError):
        train(paid(), tmp_path / "run", callback=callback, quiet=True)
    assert seen == [(1, 16, 16, 1), (2, 32, 32, 1), (3, 48, 48, 1)]
    assert (open_run(tmp_path / "run").status, find_policy(tmp_path / "run").updates) == ("stopped", (3,))


@pytest.mark.more
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_ends_a_loop_of_trainings_but_not_the_next_cell(tmp_path, number) -> None:
    outcomes = []

    def trial(name):
        def press(progress):
            signal.raise_signal(number)

        outcomes.append(train(paid(), tmp_path / name, callback=press, quiet=True)[1])

    with pytest.raises(KeyboardInterrupt, match="/a, which is saved"):
        exec("for name in 'ab': trial(name)", {"trial": trial})
    for cell in ("trial('c')", "trial('d')"):
        exec(cell, {"trial": trial})
    assert [(each.status, each.signal) for each in outcomes] == [("stopped", number.name)] * 3
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a", "c", "d"]


@pytest.mark.more
def test_documented_search_prunes_trials(tmp_path, monkeypatch) -> None:
    optuna = pytest.importorskip("optuna", reason="not installed; `pip install galampi[dev]` brings it")
    monkeypatch.chdir(tmp_path)
    page = (Path(__file__).parents[3] / "docs/evaluation.md").read_text()
    (code,) = [block for block in re.findall(r"```python\n(.*?)```", page, re.S) if "import optuna" in block]
    names = {"__name__": "__main__"}
    exec(code.replace("50_000", "8_000").replace("n_trials=20", "n_trials=6"), names)
    states = optuna.trial.TrialState
    found = {(trial.state, open_run(f"runs/search/{trial.number}").status) for trial in names["study"].trials}
    assert found == {(states.COMPLETE, "finished"), (states.PRUNED, "stopped")}


@pytest.mark.more
def test_last_evaluation_reaches_the_callback_and_the_outcome(tmp_path) -> None:
    seen = []
    _, outcome = train(paid(evaluation={"every_env_steps": 100}), tmp_path / "run", callback=seen.append, quiet=True)
    rows = [progress.evaluation for progress in seen if progress.evaluation]
    assert [row.update for row in rows] == open_run(tmp_path / "run").ranks[0].evaluations["update"].tolist()
    assert outcome.evaluation == rows[-1] and rows[-1].job_env_steps == 320


@pytest.mark.parametrize(
    ("budget", "reason"),
    [({"max_time_s": 1e-6}, "s are used, and max_time_s is 1e-06"), ({"total_env_steps": 5}, "16 env steps are done")],
)
def test_resume_that_trains_nothing_keeps_the_status(tmp_path, caplog, budget, reason) -> None:
    train(paid(), tmp_path / "run", callback=lambda progress: progress.stop(), quiet=True)
    assert train(paid(**budget), tmp_path / "run", resume="yes", quiet=True)[1] is None
    assert open_run(tmp_path / "run").status == "stopped"
    assert reason in caplog.text


def test_lower_budget_in_the_job_file_of_a_sweep_finishes_its_run(tmp_path) -> None:
    train(paid(), tmp_path / "seed-1", callback=lambda progress: progress.stop(), quiet=True)
    lay_out(tmp_path, {"seed-1": paid(total_env_steps=5)})
    train(paid(total_env_steps=5), tmp_path / "seed-1", resume="auto", quiet=True)
    assert open_run(tmp_path / "seed-1").status == "finished"
