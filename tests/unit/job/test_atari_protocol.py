"""Evaluations under another Atari protocol."""

import pytest
from support.commands import run_here

from galampi.errors import JobError
from galampi.job import load_job
from galampi.job.atari_protocol import for_evaluation


def test_arguments_become_settings():
    changed = for_evaluation(load_job("pong"), {"frameskip": 3, "max_noops": 0, "mode": 1}, "--kwargs").environment
    assert (changed.frame_skip, changed.max_noops, changed.kwargs) == (3, 0, {"mode": 1})
    assert for_evaluation(load_job("pong-machado"), {"preset": "mnih"}, "").environment == load_job("pong").environment
    with pytest.raises(JobError, match=r"^--kwargs: environment\.repeat_action_probability is 2"):
        for_evaluation(load_job("pong"), {"repeat_action_probability": 2}, "--kwargs")


@pytest.mark.more
def test_evaluation_names_its_protocol_and_keeps_that_of_another(tmp_path):
    from galampi import train

    train(load_job("pong", {"environment.num_envs": 1, "total_env_steps": 5}), tmp_path, quiet=True)
    command = "evaluate", tmp_path, "--greedy", "--episodes", 1, "--max-episode-steps", 5, "--kwargs"
    assert "25% sticky actions" in run_here(*command, "{repeat_action_probability=0.25}")
    assert "no sticky actions, frame skip 5" in run_here(*command, "{frame_skip=5}")
    assert len([*tmp_path.glob("evaluation-kwargs*.h5")]) == 2
