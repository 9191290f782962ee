"""Runs that Slurm interrupts in every way resume and finish."""

import pytest
from support.commands import assert_sound
from support.mpi_libraries import srun_type

from galampi.results import open_run


@pytest.mark.promise
def test_interrupted_run_finishes(begun, case) -> None:
    folder, ended = begun[case]
    job = ended.result()
    log = "".join(path.read_text() for path in folder.glob("*.log"))
    assert job["JobState"] == "COMPLETED", log
    assert job["ExitCode"] == "0:0"
    assert_sound(folder / "run", num_ranks=2, status="finished")
    run = open_run(folder / "run")
    assert sum(int(rank.updates["env_steps"][-1]) for rank in run.ranks) >= 4000
    event, _, launcher = case
    for rank in run.ranks:
        # MPICH sometimes fails to start under pmi2. Slurm then counts a restart that the run does not record.
        restarts = len(rank.restarts["restart"])
        # The time limit stays short until the test sees the restart, so a busy machine may restart the job again.
        assert restarts >= 1 if event == "limit" else restarts == 1, log
        assert restarts <= int(job["Restarts"]) <= restarts + 4, log
        assert rank.restarts["update"][0] > 0
    reason = run.ranks[0].restarts["reason"][0]
    print(case, reason)
    if event == "limit" or (event not in ("node", "launcher") and launcher == "srun"):
        # Slurm signalled the ranks and gave them time to drain and save.
        assert reason == "resumed from checkpoints saved after a drain"
    if event == "limit":
        is_mpich = srun_type() == "pmi2"
        assert f"{'SIGTERM' if launcher == 'mpirun' and is_mpich else 'SIGUSR2'}: saving" in log
