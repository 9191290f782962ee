"""A job with a vector environment, through the commands."""

from collections.abc import Callable
from pathlib import Path

import pytest
from support.commands import Command

from galampi.results import open_run

pytestmark = pytest.mark.more


@pytest.mark.one_mpi
@pytest.mark.slow
def test_vector_environment_trains_and_resumes(galampi: Callable[..., Command], tmp_path: Path) -> None:
    out = tmp_path / "run"
    job = "ppo", "--environment.id", "support.vector_envs:Limited-v0", "--modules_folder", Path(__file__).parents[1]
    for arguments in ((*job, "--total_env_steps", 2000), ("--resume", "--total_env_steps", 4000)):
        code, output, errors = galampi("train", "--out", out, *arguments, ranks=None).finish()
        assert code == 0, output + errors
    (rank,) = open_run(out).ranks
    assert set(rank.episodes["length"]) == set(rank.episodes["steps"]) == {4}
    # The attribute job_env_steps continues after the resume.
    assert rank.episodes["level"][-1] >= 2000
