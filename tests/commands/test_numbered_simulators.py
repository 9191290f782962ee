"""Jobs whose simulators differ by their number: all of them count."""

from pathlib import Path

import pytest
from support.commands import Command

from galampi.policies.evaluation import evaluate
from galampi.policies.stored_policy import checkpoint_path, find_policy
from galampi.policies.verify import verify
from galampi.results import open_run
from galampi.results.checkpoint import load_checkpoint

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]


LEVELS = "ppo", "--environment.id", "support.pitfall_envs:Level", "--modules_folder", Path(__file__).parents[1]
BY_NUMBER = "--environment.kwargs", '{level = "{simulator}"}'
BY_TASK = "--environment.tasks", "[{kwargs = {level = 2}}, {kwargs = {level = 17}}]"


@pytest.mark.parametrize("levels", [BY_NUMBER, (*BY_TASK, "--environment.task_placement", "by-rank")])
def test_best_policy_covers_all_ranks_in_a_run_that_ends_before_they_flush(tmp_path, levels):
    limits = "--total_env_steps", 2000, "--environment.num_envs", 10, "--gossip.repeatable", "true"
    code, _, errors = Command("train", *LEVELS, *levels, *limits, "--out", tmp_path).finish()
    assert code == 0, errors
    assert load_checkpoint(checkpoint_path(tmp_path, 0, "best"))["mean_return"] == -1.5


def test_goal_best_policy_and_evaluation_cover_the_simulators_of_all_ranks(tmp_path):
    """The levels 0 to 19 pay 8 to -11: a mean of 3.5 on rank 0, and of -1.5 on both ranks."""
    limits = "--stop_at_return", 2, "--max_time_s", 5, "--total_env_steps", 10**9, "--environment.num_envs", 10
    code, _, errors = Command("train", *LEVELS, *BY_NUMBER, *limits, "--out", tmp_path).finish()
    assert code == 0, errors
    assert max(rank.updates["time_s"][-1] for rank in open_run(tmp_path).ranks) > 4
    assert load_checkpoint(checkpoint_path(tmp_path, 0, "best"))["mean_return"] == -1.5

    lines, path = [], tmp_path / "evaluation.h5"
    played = evaluate(find_policy(tmp_path), path, num_episodes=40, ways=["greedy"], report_progress=lines.append)
    assert played.returns("greedy").tolist() == [8 - level for level in range(20)] * 2
    assert not verify(path)[0].mismatches and "simulators" not in "".join(lines)
    played = evaluate(find_policy(tmp_path), path, num_episodes=4, ways=["greedy"], report_progress=lines.append)
    assert played.returns("greedy").tolist() == [8 - level for level in (0, 6, 12, 18)]
    assert lines[-1].startswith("4 episodes are spread over the run's 20 simulators")
    assert not verify(path)[0].mismatches
