"""Commands in the interactive shell of srun."""

import sys

import pytest
from support.commands import SMALL_JOB

TYPE_INTO = """
import os, pty, sys
pid, terminal = pty.fork()
if not pid:
    os.execvp(sys.argv[2], sys.argv[2:])
os.write(terminal, sys.argv[1].encode())
try:
    while chunk := os.read(terminal, 4096):
        os.write(1, chunk)
except OSError:
    pass
"""


@pytest.mark.one_mpi
def test_commands_in_a_shell_of_eight_tasks_run_as_one_process(cluster, tmp_path):
    (tmp_path / "job.toml").write_text(SMALL_JOB)
    commands = "galampi train job.toml --total_env_steps 500 --out run --quiet && galampi evaluate run --episodes 1"
    typed = f"cd {tmp_path}; {commands}; srun --overlap -n 2 galampi evaluate run; exit\n"
    shell = "srun", "--mpi=pmi2", "--ntasks-per-node=8", "--pty", "bash", "--norc"
    output = cluster.call(sys.executable, "-c", TYPE_INTO, typed, *shell)
    assert (tmp_path / "run/evaluation.h5").exists(), output
    assert output.count("takes one process") == 1
