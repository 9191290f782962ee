"""The comparison of the GALA paper, made small by options, on a real Slurm."""

import re
from pathlib import Path

import pytest

from galampi.analysis.experiments.run_record import read_record
from galampi.runtime.machine import processor_name

PAPER = Path(__file__).parents[2] / "experiments/paper"
METHODS = ("allreduce", "algorithm-1", "push-sum")


@pytest.mark.one_mpi
@pytest.mark.promise
def test_paper_is_submitted_requeued_and_reported(cluster, launchers, tmp_path) -> None:
    out = tmp_path / "paper"
    printed = cluster.galampi(
        *("submit", PAPER, "--out", out, "--sweep", "game=breakout", "--array-seeds", 1, "--total_env_steps", 5000),
        *("--ntasks-per-node", 2, "--environment.num_envs", 4, "--record.sketch_every_s", 0.1),
        *("--launcher", launchers[0], "--nodelist", "n7"),
    )
    assert "3 runs of 2 ranks, 15,000 env steps in all: about 0.0 core hours" in printed
    job_id = re.search(r"^submitted job (\d+);", printed, re.MULTILINE)[1]
    cluster.wait_for(lambda: len(list(out.glob("*allreduce*/checkpoint/rank-*.h5"))) == 2)
    cluster.call("scontrol", "requeue", f"{job_id}_0")
    cluster.wait_for(lambda: cluster.job(f"{job_id}_0")["Restarts"] == "1")
    assert [cluster.wait_for_end(f"{job_id}_{task}") for task in range(3)] == ["COMPLETED"] * 3

    table = cluster.galampi("experiment", out, "--picture", out / "paper.png")
    assert f"3 of 3 runs, 2 ranks each; {processor_name()}" in table
    assert re.search(r"final return +best run +successes +env steps to goal +env steps/s +distance, %", table)
    assert "env steps/s, push-sum / allreduce, 1 seed" in table
    assert (out / "paper.png").stat().st_size > 20_000
    records = [read_record(out / f"results/game-breakout_method-{method}_seed-1001.h5") for method in METHODS]
    assert [record.job.gossip.method for record in records] == ["allreduce", "gala", "push-sum"]
    assert [record.env_steps for record in records] == [5000] * 3
    assert records[1].job.gossip.topology == "ring"
    assert records[2].relative_distance > 0
