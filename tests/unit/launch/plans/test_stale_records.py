"""An experiment shows the runs and the modules as they are now."""

import hashlib
import shutil

import pytest

pytest.importorskip("matplotlib")

from support.growing_runs import write_rows

from galampi.errors import UserError
from galampi.job import dump_job, load_job
from galampi.launch.plans.plan import read_plan
from galampi.launch.plans.plan_records import read_outcome, record_sweep
from galampi.launch.plans.train_plan import train_plan
from galampi.launch.sweep_folder import lay_out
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


def test_record_hides_a_text_and_still_notices_its_change(folder) -> None:
    train(folder, folder / NAME, 1.0)
    assert final_returns(folder) == [1]
    content = (folder / f"results/{NAME}.h5").read_bytes()
    assert b"secret" not in content and bytes(folder) not in content
    (folder / "job.toml").write_text((folder / "job.toml").read_text().replace("secret", "other"))
    with pytest.raises(UserError, match=r"does not fit the plan: environment\.kwargs\.key"):
        final_returns(folder)
