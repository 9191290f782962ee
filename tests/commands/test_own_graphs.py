"""A user's graph in whole jobs."""

import pytest
from support.commands import assert_sound, run_here

from galampi.results import open_run

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]

JOB = """
environment = { id = "CartPole-v1", num_envs = 2 }
learner = { preset = "a2c" }
gossip = { topology = "hub:star", drop_probability = 0.1, repeatable = true }
"""


def test_star_trains_resumes_on_more_ranks_and_is_read_without_its_module(galampi, tmp_path) -> None:
    out, module = tmp_path / "run", tmp_path / "hub.py"
    module.write_text("def star(n):\n    return {0: range(1, n)} | {rank: [0] for rank in range(1, n)}\n")
    (tmp_path / "job.toml").write_text(JOB)
    for num_ranks, words in ((2, [tmp_path / "job.toml"]), (3, ["--resume"])):
        command = galampi("train", *words, "--out", out, "--total_env_steps", 1000 * num_ranks, ranks=num_ranks)
        code, output, errors = command.finish()
        assert code == 0, output + errors
    module.unlink()
    assert_sound(out, num_ranks=3, status="finished")
    ranks = open_run(out).ranks
    assert [list(rank.attributes["out_peers"]) for rank in ranks] == [[1, 2], [0], [0]]
    assert [set(rank.messages["sender"]) for rank in ranks] == [{1, 2}, {0}, {0}]
    assert all(rank.updates["skipped"][-1] > 0 for rank in ranks)
    run_here("report", out)
