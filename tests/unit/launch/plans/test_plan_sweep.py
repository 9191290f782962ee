"""Plans as sweeps: the options of `submit` and `sweep`, the cost, and the records of finished runs."""

import shutil
from pathlib import Path

import pytest

pytest.importorskip("matplotlib")

from support.runs import make_run

from galampi import cli
from galampi.analysis.experiments.run_record import read_record
from galampi.errors import UserError
from galampi.job import flatten_settings, load_job
from galampi.launch.plans.plan import plan_results, read_plan
from galampi.launch.plans.plan_sweep import change_plan, lay_out_plan
from galampi.launch.sweep_folder import Options, read_sweep, record_options

EXPERIMENTS = Path(__file__).parents[4] / "experiments"
PAPER = EXPERIMENTS / "paper"
ONE_GAME = ("--sweep", "game=pong", "--array-seeds", "1")


def submit(capsys, *words):
    assert cli.run(["submit", *map(str, words), "--dry-run"]) == 0
    return capsys.readouterr()


def test_paper_has_the_settings_of_the_paper() -> None:
    runs = plan_results(read_plan(PAPER), PAPER, {}).values()
    assert len(runs) == 6 * 3 * 10
    assert len({run.job.environment.id for run in runs}) == 6
    assert {(run.num_ranks, run.job.environment.num_envs, run.job.total_env_steps) for run in runs} == {(4, 16, 4e7)}
    assert {(run.job.gossip.method, run.job.gossip.topology, run.job.gossip.matches_allreduce) for run in runs} == {
        ("allreduce", "exponential", False),
        ("gala", "ring", False),
        ("push-sum", "exponential", True),
    }


def test_dry_run_tells_the_cost_and_writes_nothing(capsys, tmp_path) -> None:
    printed = submit(capsys, PAPER, "--out", tmp_path / "paper")
    hours = round(7.2e9 / read_plan(PAPER).env_steps_per_core_s / 3600)
    assert f"180 runs of 4 ranks, 7,200,000,000 env steps in all: about {hours:,} core hours" in printed.err
    assert "--array=0-179 --ntasks-per-node=4 " in printed.out
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("options", "per_node", "num_ranks"),
    [(["--nodes", 2], 2, 4), (["--ntasks-per-node", 16], 16, 16), (["--nodes", 2, "--ntasks-per-node", 8], 8, 16)],
)
def test_ranks_of_the_plan_are_spread_over_nodes_unless_given(capsys, options, per_node, num_ranks) -> None:
    printed = submit(capsys, PAPER, *ONE_GAME, *options)
    assert f"--ntasks-per-node={per_node} " in printed.out
    assert f"3 runs of {num_ranks} ranks" in printed.err


@pytest.fixture
def sweep(tmp_path) -> Path:
    """A sweep of a plan with 4 ranks, as `submit` leaves it."""
    lay_out_plan(change_plan(PAPER, {}, ["game=pong"], 1), PAPER, tmp_path, None)
    record_options(tmp_path, Options(resources={"ntasks_per_node": 4, "time": "09:00:00"}))
    return tmp_path


@pytest.mark.parametrize(
    ("options", "per_node"), [([], 4), (["--nodes", 2], 2), (["--nodes", 4, "--ntasks-per-node", 1], 1)]
)
def test_further_submission_spreads_the_same_ranks(capsys, sweep, options, per_node) -> None:
    assert f"--ntasks-per-node={per_node} --time=09:00:00 " in submit(capsys, sweep, *options).out


@pytest.mark.parametrize(
    "command",
    [
        "submit SWEEP --dry-run --nodes 3",
        "submit SWEEP --dry-run --ntasks-per-node 8",
        "submit SWEEP --dry-run -- --ntasks=2",
        "sweep SWEEP --ranks 2",
        "sweep SWEEP PLAN --sweep game=pong --array-seeds 1 --ranks 2",
    ],
)
def test_other_ranks_than_those_of_the_plan_are_refused(sweep, command) -> None:
    with pytest.raises(UserError, match=r"give each run \d ranks; must be 4, as in its plan"):
        cli.run([str({"SWEEP": sweep, "PLAN": PAPER}.get(word, word)) for word in command.split()])


def test_options_change_the_copy_of_the_plan(tmp_path) -> None:
    sweeps = ["game=breakout,pong", "method=push-sum", "environment.num_envs=4,64"]
    plan = change_plan(PAPER, {"total_env_steps": "1e6", "network.kind": "cnn-small"}, sweeps, 11)
    lay_out_plan(plan, PAPER, tmp_path, 16)
    copy = read_plan(tmp_path)
    assert (copy.num_ranks, copy.baseline, copy.seeds) == (16, "push-sum", tuple(range(1001, 1012)))
    planned = {name: run.job for name, run in plan_results(copy, tmp_path, {}).items()}
    assert {run.name: load_job(run.job_file) for run in read_sweep(tmp_path)} == planned
    assert len(planned) == 2 * 2 * 11
    job = planned["game-pong_method-push-sum_num_envs-64_seed-1011"]
    assert (job.total_env_steps, job.network.kind, job.environment.num_envs) == (10**6, "cnn-small", 64)
    # The same command continues the sweep, and another is refused.
    lay_out_plan(plan, PAPER, tmp_path, 16)
    with pytest.raises(UserError, match="holds another sweep"):
        lay_out_plan(change_plan(PAPER, {}, sweeps, 11), PAPER, tmp_path, 16)


def test_copy_finds_job_files_beside_the_original(tmp_path) -> None:
    folder = EXPERIMENTS / "delays"
    lay_out_plan(change_plan(folder, {}, ["seed=5,7"], None), folder, tmp_path, None)
    assert [run.job.seed for run in plan_results(read_plan(tmp_path), tmp_path, {}).values()] == [5] * 5 + [7] * 5


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("paper", ["--sweep", "game=tetris"], "'tetris' is not in the plan; must be among pong, breakout"),
        ("paper", ["--sweep", "gaem=pong"], "must be a setting, or an axis of the plan: game, method"),
        ("paper", ["--gossip.topology", "ring"], "the plan sets it for the case 'algorithm-1'"),
        ("paper", ["--seed", "3"], "choose its values with --sweep seed=A,B"),
        ("paper", ["--array-seeds", "0"], "must be at least 1"),
        ("paper", ["--total_env_steps", "0"], "plan.toml or options: total_env_steps is 0"),
        ("paper", ["--rehearse"], "--rehearse takes one run"),
        ("methods", ["--gossip.method", "gala"], "choose its values with --sweep gossip.method=A,B"),
        ("faster", [], "measures speed, and is no sweep"),
        ("defaults", [], "has runs of Stable-Baselines3, so it is not one sweep"),
        ("paper-small", [], "has several numbers of ranks"),
    ],
)
def test_mistakes_are_refused_before_anything_is_written(tmp_path, name, options, message) -> None:
    with pytest.raises(UserError, match=message):
        cli.run(["submit", str(EXPERIMENTS / name), "--out", str(tmp_path / "out"), *options])
    assert not list(tmp_path.iterdir())


def test_sweep_does_not_overwrite_a_plan(tmp_path) -> None:
    shutil.copy(PAPER / "plan.toml", tmp_path)
    with pytest.raises(UserError, match="holds a plan; choose another folder"):
        cli.run(["sweep", str(tmp_path), str(tmp_path), *ONE_GAME])
    assert [path.read_text() for path in tmp_path.iterdir()] == [(PAPER / "plan.toml").read_text()]


def test_experiment_records_each_finished_run_of_its_sweep_once(capsys, tmp_path) -> None:
    lay_out_plan(change_plan(PAPER, {"total_env_steps": "32000"}, ["game=pong"], 1), PAPER, tmp_path, 2)
    with pytest.raises(UserError, match="none of its runs has finished"):
        cli.run(["experiment", str(tmp_path)])
    done, running, _ = read_sweep(tmp_path)
    for run, status in ((done, "finished"), (running, "running")):
        job = load_job(run.job_file)
        settings = flatten_settings(job)
        given = {key: value for key, value in settings.items() if value != flatten_settings(load_job())[key]}
        make_run(run.out, settings=given, status=status, attributes={"processor": "of a node"})
    for is_recorded in (True, False):
        assert cli.run(["experiment", str(tmp_path)]) == 0
        printed = capsys.readouterr().out
        assert "1 of 3 runs, 2 ranks each; of a node" in printed
        assert ("recorded " in printed) == is_recorded
    assert read_record(tmp_path / f"results/{done.name}.h5").steps_per_s == pytest.approx(1600)
