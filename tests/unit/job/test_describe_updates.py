"""The lines on the updates of a job."""

import pytest

from galampi.job import describe_updates, load_job

PENDULUM = {"environment.id": "Pendulum-v1"}
PONG = {"environment.id": "ALE/Pong-v5", "total_env_steps": 10**6}
A2C = PONG | {"learner.preset": "a2c"}


@pytest.mark.parametrize(
    ("settings", "num_ranks", "expected"),
    [
        (PENDULUM, 16, "length 16, minibatch size 32 on each rank, optimizer steps per update 32, updates about 62"),
        ({**PENDULUM, "environment.num_envs": 1}, 16, "length 64, minibatch size 8 on each rank"),
        ({**PENDULUM, "gossip.method": "none"}, 2, "length 64, minibatch size 128 on each rank"),
        (PONG, 1, "PPO: simulators 16, env steps of each 62,500, rollout length 32, minibatch size 128 on each rank"),
        (A2C, 2, "A2C: simulators 32, env steps of each 31,250, rollout length 5, minibatch size 80 on each rank"),
        ({"learner.preset": "replay", "total_env_steps": 20_000}, 16, "replay: simulators 256, env steps of each 79,"),
        (PENDULUM, 1, "(with large images or continuous actions, the updates may differ)"),
    ],
)
def test_updates_are_described_in_one_line(settings, num_ranks, expected):
    (line,) = describe_updates(load_job(None, settings), num_ranks)
    assert expected in line
    assert ("may differ" in line) == (settings.get("environment.id") == "Pendulum-v1")


def test_small_budget_gets_a_warning_whose_advice_ends_it():
    _, warning = describe_updates(load_job(None, PENDULUM), 128)
    assert "each of 2,048 simulators 123 env steps" in warning and "raise it to 524,288" in warning
    assert len(describe_updates(load_job(None, {**PENDULUM, "total_env_steps": 524_288}), 128)) == 1


@pytest.mark.parametrize(
    ("settings", "end"),
    [
        ({"learner.preset": "a2c"}, "updates left about 25"),
        ({"learner.preset": "replay"}, "optimizer steps left on new env steps about 4,000"),
        ({"learner.preset": "replay", "gossip.method": "none"}, "optimizer steps left on new env steps about 2,000"),
    ],
)
def test_line_after_a_resume_counts_what_is_left(settings, end):
    job = load_job(None, PENDULUM | {"total_env_steps": 10**6, "environment.num_envs": 16} | settings)
    (line,) = describe_updates(job, 2, is_resolved=True, num_done=996_000)
    assert line.endswith(end)
