"""The files and commands of docs/tutorial.md, after the installation."""

import re
import shlex
import signal
import subprocess
from pathlib import Path

import pytest
from support.limits import DEADLOCK_S

from galampi import final_return

TUTORIAL = (Path(__file__).parents[2] / "docs/tutorial.md").read_text()


def without_numbers(text):
    return " ".join(re.sub(r"-?\d[\d,.]*(e-\d+)?", "N", text).split())


@pytest.mark.one_mpi
@pytest.mark.slow
def test_commands_of_the_tutorial_work(cluster, tmp_path):
    for name, text in re.findall(r"^`(\w+\.\w+)`\n\n```\w+\n(.*?)```", TUTORIAL, re.M | re.S):
        (tmp_path / name).write_text(text)
    for command, shown in re.findall(r"^\$ ([^\n]*)\n(.*?)(?=^\$ |^```)", TUTORIAL, re.M | re.S):
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        # Other tests preempt and kill the first nodes.
        words = shlex.split(command.replace("sbatch --", "sbatch --nodelist=n8 --"))
        process = subprocess.Popen(words, cwd=tmp_path, env=cluster.environment, **streams)
        if "^C" in shown:
            cluster.wait_for((tmp_path / "runs/long/job.h5").exists)
            process.send_signal(signal.SIGINT)
        printed = process.communicate(timeout=DEADLOCK_S)[0].replace(f"{tmp_path}/", "")
        assert process.returncode == 0 or "^C" in shown, printed
        for line in shown.splitlines():
            # Chance decides which policy is the best.
            if line not in ("...", "^C") and "best policy" not in line:
                assert without_numbers(line) in without_numbers(printed), printed
    # Random play has -250.
    assert min(final_return(tmp_path / "runs" / name)[0] for name in ("room", "long", "cluster")) > -25
