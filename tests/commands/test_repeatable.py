"""`gossip.repeatable` on real ranks."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.commands import FOREVER, assert_sound, has_trained, newest_checkpoint, rank_of, wait_for
from support.limits import DEADLOCK_S
from support.simulated_nodes import off_shared_memory

from galampi import open_run


@pytest.mark.more
@pytest.mark.promise
def test_runs_are_bit_equal_whichever_rank_is_slow_and_on_any_nodes(tmp_path):
    def train(slow_rank, variables):
        program = Path(__file__).parents[1] / "support/repeated_runs.py"
        command = "mpirun", "-n", "3", sys.executable, "-P", program, tmp_path / slow_rank, slow_rank
        variables = os.environ | variables | {"OMP_NUM_THREADS": "1"}
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=DEADLOCK_S, check=False)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    assert train("0", {}) == train("2", off_shared_memory(tmp_path))


@pytest.mark.slow
@pytest.mark.one_mpi
@pytest.mark.parametrize(("is_suspended", "is_signalled"), [(False, True), (True, False), (True, True)])
def test_waiting_ranks_answer_signals_and_give_up_on_a_silent_peer(
    galampi, small_job, tmp_path, is_suspended, is_signalled
):
    out = tmp_path / "run"
    options = "--gossip.repeatable", "true", "--gossip.silent_after_s", FOREVER if is_signalled else 5
    command = galampi("train", small_job, *options, "--total_env_steps", FOREVER, "--out", out, ranks=3)
    wait_for(lambda: has_trained(out, 3))
    ranks = sorted(command.ranks(), key=rank_of)
    if is_suspended:
        ranks[2].suspend()
    if is_signalled:
        ranks[1].send_signal(signal.SIGUSR1)
    code, _, errors = command.finish()
    assert code == (4 if is_suspended else 3), errors
    updates = [rank.updates["update"][-1] for rank in open_run(out).ranks[:2]]
    saved = [newest_checkpoint(out, rank)["counters"] for rank in (0, 1)]
    assert [each["update"] for each in saved] == updates
    budget = 4 * saved[0]["env_steps"]
    code, _, errors = galampi("train", "--out", out, "--resume", "--total_env_steps", budget, ranks=3).finish()
    assert code == 0, errors
    assert_sound(out, num_ranks=3, status="finished")
