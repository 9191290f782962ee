"""One scancel ends a job for good; a time limit, a preemption and a fault return it to the queue."""

import re
import time
from pathlib import Path

import pytest
from support.commands import FOREVER, SMALL_JOB, assert_sound, has_trained

pytestmark = pytest.mark.one_mpi

SLURM = Path(__file__).parents[2] / "slurm"
# It replaces `python` in `python -m galampi train|status`. After a signal it takes a second to save.
RANK = """#!/bin/bash
[[ $3 == train ]] || exit 3
while [[ $1 != --out ]]; do shift; done
mkdir -p "$2" && touch "$2/job.h5"
trap 'is_signalled=1' USR1 TERM
echo $$ >>"$2/begun"
until ((is_signalled)); do sleep 0.2; done
trap '' USR1 TERM
sleep 1
echo >>"$2/saved"
exit 3
"""
# Arguments and run folder of each batch file that requeues.
FILES = {
    "requeue": (["job.toml", "run"], "run"),
    "preempt": (["job.toml", "run"], "run"),
    "mps": (["job.toml", "run"], "run"),
    "array": (["1", ".", "job.toml"], "job_seed-1"),
    "sweep": (["."], "run"),
}


def num_lines(path: Path) -> int:
    return len(path.read_text().splitlines()) if path.exists() else 0


@pytest.mark.parametrize(
    "event", [None, *(pytest.param(event, marks=pytest.mark.slow) for event in ("limit", "preemption", "fault"))]
)
@pytest.mark.promise
def test_one_scancel_ends_the_job_of_every_batch_file(cluster, tmp_path, event) -> None:
    """An event first returns the jobs to the queue. It comes without notice, so that it looks most like scancel."""
    (tmp_path / "rank").write_text(RANK)
    (tmp_path / "rank").chmod(0o755)
    variables = f"PATH={tmp_path}:{cluster.environment['PATH']},GALAMPI_PYTHON=rank,GALAMPI_SLURM={SLURM}"
    runs = {}
    for name, (arguments, out) in FILES.items():
        (tmp_path / name / "jobs").mkdir(parents=True)
        (tmp_path / name / "jobs/0-run.toml").touch()
        job_id = cluster.call(
            *("sbatch", "--parsable", f"--chdir={tmp_path / name}", f"--export=ALL,{variables}", "--nodelist=n8"),
            *("--partition=lowest", "--ntasks-per-node=1", "--cpus-per-task=1", "--signal=B:CONT@1", "--output=log"),
            *(["--array=0"] if name in ("array", "sweep") else []),
            *(SLURM / f"{name}.sbatch", *arguments),
        )
        runs[job_id.strip()] = tmp_path / name / out
    cluster.wait_for(lambda: all(num_lines(out / "begun") for out in runs.values()))
    if event == "preemption":
        cluster.call("sbatch", "--partition=high", "--exclusive", "--nodelist=n8", "--output=/dev/null", "--wrap=true")
    for job_id, out in runs.items():
        if event == "limit":
            cluster.call("scontrol", "update", f"JobId={job_id}", "EndTime=now+2")
        elif event == "fault":
            cluster.call("bash", "-c", f"kill -KILL {(out / 'begun').read_text()}")
    num_restarts = int(event is not None)
    for job_id in runs if event == "limit" else ():
        cluster.wait_for(lambda job_id=job_id: cluster.job(job_id)["Restarts"] == "1")
        cluster.call("scontrol", "update", f"JobId={job_id}", "TimeLimit=10")
    cluster.wait_for(lambda: all(num_lines(out / "begun") > num_restarts for out in runs.values()))
    cluster.call("scancel", *runs)
    for job_id, out in runs.items():
        cluster.wait_for(lambda job_id=job_id: cluster.job(job_id)["JobState"] != "COMPLETING")
        job, log = cluster.job(job_id), (out.parent / "log").read_text()
        assert (job["JobState"], job["Restarts"]) == ("CANCELLED", str(num_restarts)), log
        assert num_lines(out / "saved") == 1 + (event in ("limit", "preemption")), log


@pytest.mark.slow
def test_scancel_in_the_grace_time_of_a_preemption_ends_the_job(cluster, tmp_path) -> None:
    """The ranks of mpirun get no signal when the grace time begins, so they still train."""
    (tmp_path / "rank").write_text(RANK)
    job_id = cluster.call(
        *("sbatch", "--parsable", f"--chdir={tmp_path}", "--partition=low", "--nodelist=n8", "--ntasks-per-node=1"),
        *("--export=ALL,GALAMPI_LAUNCHER=mpirun,GALAMPI_PYTHON=bash rank", SLURM / "requeue.sbatch", "job", "run"),
    ).strip()
    cluster.wait_for((tmp_path / "run/begun").exists)
    cluster.call("sbatch", "--partition=high", "--exclusive", "--nodelist=n8", "--output=/dev/null", "--wrap=true")
    cluster.wait_for(lambda: "T" in cluster.job(job_id).get("PreemptTime", ""))
    time.sleep(3)  # Within two seconds scancel looks like the preemption itself.
    cluster.call("scancel", job_id)
    cluster.wait_for(lambda: cluster.job(job_id)["JobState"] != "COMPLETING")
    assert cluster.job(job_id)["JobState"] == "CANCELLED"


@pytest.mark.parametrize("sweep", [[], pytest.param(["--array-seeds", 1], marks=pytest.mark.slow)])
def test_scancel_saves_the_run_and_ends_its_chain(cluster, tmp_path, sweep) -> None:
    (tmp_path / "job.toml").write_text(SMALL_JOB)
    printed = cluster.galampi(
        *("submit", tmp_path / "job.toml", "--out", tmp_path / "run", "--total_env_steps", FOREVER, *sweep),
        *("--nodelist", "n7", "--chain", 3),
    )
    job_ids = re.search(r"^submitted jobs ([\d ]+);", printed, re.MULTILINE)[1].split()
    out = tmp_path / "run" / ("seed-1" if sweep else "")
    cluster.wait_for(lambda: has_trained(out))
    cluster.call("scancel", job_ids[0])
    assert [cluster.wait_for_end(job_id) for job_id in job_ids] == ["CANCELLED"] * 3
    assert_sound(out, num_ranks=2, status="stopped")
