"""An experiment shows the runs and the modules as they are now."""

import hashlib
import json
import shutil

import pytest

pytest.importorskip("matplotlib")

from support.growing_runs import write_rows

from galampi import cli
from galampi.analysis.experiments.run_record import read_record
from galampi.errors import UserError
from galampi.job import dump_job, load_job
from galampi.launch.plans.plan import read_plan
from galampi.launch.plans.plan_records import read_outcome, record_sweep
from galampi.launch.plans.runs_folder import expand_experiments
from galampi.launch.plans.train_plan import train_plan
from galampi.launch.sweep_folder import lay_out, read_sweep
from galampi.results.job_file import JobFile
from galampi.results.writer import RankWriter

PLAN = """
claim = "it learns"
job = "job.toml"
num_ranks = 1
compared = "gossip.method"
baseline = "none"
threshold = 1.0
seeds = [1]
axes = { "gossip.method" = ["none"] }
"""
NAME = "method-none_seed-1"


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "plan.toml").write_text(PLAN)
    (tmp_path / "job.toml").write_text('[environment]\nid = "plant:Plant"\nkwargs.key = "secret"')
    for name in ("plant", "physics"):
        (tmp_path / f"{name}.py").write_text("GAIN = 1")
    return tmp_path


def job_of(folder):
    return load_job(folder / "job.toml", {"gossip.method": "none"})


def train(folder, out, episodic_return, status="finished"):
    """Write a run in the place of an earlier one."""
    shutil.rmtree(out, ignore_errors=True)
    modules = [f"{path.stem} {path} {hashlib.sha256(path.read_bytes()).hexdigest()}" for path in folder.glob("*.py")]
    JobFile.create(out, {"job_toml": dump_job(job_of(folder)), "status": status, "modules": modules}, 1)
    with RankWriter(out / "rank-0000.h5", rank=0) as writer:
        write_rows(writer, range(1, 12), episodic_return, start_s=episodic_return / 10)


def final_returns(folder):
    record_sweep(plan := read_plan(folder), folder)
    return [run.final_return for run in read_outcome(plan, folder).runs]


def test_run_that_was_trained_again_gets_a_new_record(folder) -> None:
    train(folder, folder / NAME, 1.0)
    assert final_returns(folder) == [1]
    shutil.rmtree(folder / NAME)
    assert final_returns(folder) == [1]
    train(folder, folder / NAME, 2.0)
    assert final_returns(folder) == [2]
    train(folder, folder / NAME, 3.0, "running")
    with pytest.raises(UserError, match="none of its runs has finished"):
        final_returns(folder)
    assert (folder / f"results/replaced/{NAME}.h5").exists()


def test_run_that_was_trained_again_in_the_folder_of_runs_gets_a_new_record(folder) -> None:
    lay_out(folder / "runs/results", {NAME: job_of(folder)})
    for episodic_return in (1.0, 2.0):
        train(folder, folder / "runs/results" / NAME, episodic_return)
        assert train_plan(read_plan(folder), folder, folder / "runs", 1) == 0
        assert final_returns(folder) == [episodic_return]


@pytest.mark.parametrize("module", ["plant", "physics"])
def test_record_of_another_version_of_a_module_is_refused(folder, module) -> None:
    train(folder, folder / NAME, 1.0)
    assert final_returns(folder) == [1]
    (folder / f"{module}.py").write_text("GAIN = 2")
    with pytest.raises(UserError, match=f"was trained with another version of the module {module}; restore"):
        final_returns(folder)
    train(folder, folder / NAME, 2.0)
    assert final_returns(folder) == [2]


@pytest.fixture
def trained(folder, monkeypatch):
    """Give the plan an arm of the module `mine`, and return the names of the runs in the order they were trained."""
    (folder / "plan.toml").write_text(PLAN.replace('["none"]', '["none", "mine:First"]'))
    (folder / "mine.py").write_text("")
    names = []

    def train_sweep(sweep, num_ranks, at_once, after_each):
        for run in (run for run in read_sweep(sweep) if run.state != "done"):
            assert not (run.out / "job.h5").exists()
            names.append(run.name.removeprefix("method-").removesuffix("_seed-1"))
            used = [folder / "mine.py"] * ("mine" in run.name)
            modules = [f"mine {path} {hashlib.sha256(path.read_bytes()).hexdigest()}" for path in used]
            about = {"job_toml": dump_job(load_job(run.job_file)), "status": "finished", "modules": modules}
            JobFile.create(run.out, about, 1)
            with RankWriter(run.out / "rank-0000.h5", rank=0) as writer:
                write_rows(writer, range(1, 12), len(names), start_s=len(names))
            after_each(run)
        return 0

    monkeypatch.setattr("galampi.launch.local_sweep.train_sweep", train_sweep)
    assert train_plan(read_plan(folder), folder, folder / "runs", 1) == 0
    return names


@pytest.mark.more
@pytest.mark.parametrize("state", ["finished", "stopped", "deleted", "not recorded"])
def test_only_runs_that_used_an_edited_module_are_trained_again(folder, trained, state) -> None:
    out = folder / "runs/results/method-mine-First_seed-1"
    if state == "deleted":
        shutil.rmtree(folder / "runs")
    elif state != "finished":
        (folder / f"results/{out.name}.h5").unlink()
        JobFile.set_status(out, "stopped" if state == "stopped" else "finished")
    (folder / "mine.py").write_text("class Second: ...")
    (folder / "plan.toml").write_text(PLAN.replace('["none"]', '["none", "mine:First", "mine:Second"]'))
    assert train_plan(plan := read_plan(folder), folder, folder / "runs", 1) == 0
    assert trained == ["none", "mine-First", "mine-First", "mine-Second"]
    assert [run.final_return for run in read_outcome(plan, folder).runs] == [1, 3, 4]
    assert (out / "before-1/job.h5").exists() == (state != "deleted")


@pytest.mark.more
def test_every_replaced_record_is_kept(folder, trained) -> None:
    for text in ("A = 1", "A = 2"):
        (folder / "mine.py").write_text(text)
        train_plan(read_plan(folder), folder, folder / "runs", 1)
    assert sorted(read_record(path).final_return for path in folder.glob("results/replaced/*.h5")) == [2, 3]


@pytest.mark.more
def test_commands_take_the_folder_of_the_runs(folder, trained) -> None:
    (folder / "runs/results").rename(folder / "runs/results-2-ranks")
    shutil.copytree(folder / "runs/results-2-ranks", folder / "runs/tuning")
    assert expand_experiments([folder / "runs", folder]) == [folder / "runs/results-2-ranks", folder]
    assert cli.run(["export", str(folder / "runs"), "--rliable", str(folder / "scores.json")]) == 0
    assert sorted(json.loads((folder / "scores.json").read_text()).values()) == [[[1]], [[2]]]


def test_record_hides_a_text_and_still_notices_its_change(folder) -> None:
    train(folder, folder / NAME, 1.0)
    assert final_returns(folder) == [1]
    content = (folder / f"results/{NAME}.h5").read_bytes()
    assert b"secret" not in content and bytes(folder) not in content
    (folder / "job.toml").write_text((folder / "job.toml").read_text().replace("secret", "other"))
    with pytest.raises(UserError, match=r"does not fit the plan: environment\.kwargs\.key"):
        final_returns(folder)
