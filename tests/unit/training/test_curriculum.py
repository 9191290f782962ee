"""The levels of a curriculum have different returns, which say nothing about learning."""

from galampi import load_job, open_run, train
from galampi.policies.stored_policy import find_policy
from galampi.training.output.final_summary import describe_outcome


def test_harder_level_is_no_fall_and_has_the_best_policy(tmp_path):
    environment = {"id": "support.long_run_envs:Gust", "num_envs": 4, "wrappers": ["support.long_run_envs:Harder"]}
    job = load_job(None, {"environment": environment, "learner.preset": "a2c", "total_env_steps": 400})
    _, outcome = train(job, tmp_path, quiet=True)
    returns = open_run(tmp_path).ranks[0].episodes["return"]
    assert returns[-100:].max() < returns[:100].min()
    assert "  diagnosis  " not in describe_outcome(tmp_path, outcome)
    assert find_policy(tmp_path, update="best").updates == find_policy(tmp_path).updates
