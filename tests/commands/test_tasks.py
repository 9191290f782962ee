"""Tasks on several ranks."""

from pathlib import Path

import numpy as np
import pytest
from support.commands import Command

from galampi import final_return, load_job, load_policy, open_run, train
from galampi.errors import UserError
from galampi.policies.evaluation import evaluate
from galampi.policies.stored_policy import checkpoint_path, find_policy
from galampi.results.checkpoint import load_checkpoint

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]

JOB = f"""
total_env_steps = 2000
modules_folder = "{Path(__file__).parents[1]}"
learner = {{ preset = "a2c", rollout_length = 8 }}
[environment]
id = "support.task_envs:Site"
num_envs = 2
task_placement = "by-rank"
kwargs = {{ pay = 0, bonus = 1, length = 1 }}
tasks = [{{ name = "a" }}, {{ name = "b", kwargs = {{ wanted = 1 }} }}]
"""


def train_two_ranks(folder, *options):
    (folder / "job.toml").write_text(JOB)
    code, _, errors = Command("train", folder / "job.toml", "--out", folder / "run", *options).finish()
    assert code == 0, errors
    return folder / "run"


def test_ranks_that_learnt_alone_play_their_own_tasks(tmp_path):
    out = train_two_ranks(tmp_path, "--gossip.method", "none")
    assert [load_policy(out, task=name)(np.zeros(1, np.float32)) for name in "ab"] == [0, 1]
    with pytest.raises(UserError, match="a policy only for each of its tasks"):
        load_policy(out)
    settings = {"num_episodes": 1, "ways": ["greedy"], "against": [str(out)]}
    for rank, own in ((None, {"a": 1, "b": 1}), (0, {"a": 1, "b": 0})):
        played = evaluate(find_policy(out, rank=rank), tmp_path / "e.h5", **settings)
        assert [each.task_returns for each in played.comparison] == [own, {"a": 1, "b": 1}]


def test_resume_on_one_rank_keeps_both_tasks_or_refuses(tmp_path):
    tasks = "[{ kwargs = { pay = 8, bonus = 0 } }, { kwargs = { pay = 2, bonus = 0, length = 5 } }]"
    out = train_two_ranks(tmp_path, "--environment.tasks", tasks, "--total_env_steps", 10**9, "--stop_at_return", 5)
    assert final_return(out)[0] == 5 == load_checkpoint(checkpoint_path(out, 0, "best"))["mean_return"]
    before = open_run(out).ranks[0].episodes.num_rows
    budget = {
        "stop_at_return": 99,
        "total_env_steps": sum(r.updates["env_steps"][-1] for r in open_run(out).ranks) + 200,
    }
    with pytest.raises(UserError, match="some of the 2 tasks without a simulator"):
        train(load_job(None, budget | {"environment.num_envs": 1}), out, resume="yes", quiet=True)
    assert open_run(out).num_ranks == 2
    assert train(load_job(None, budget), out, resume="yes", quiet=True)[1].mean_return == 5
    assert set(open_run(out).ranks[0].episodes["task"][before:]) == {0, 1}
