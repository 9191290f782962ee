"""Set-up of a rank."""

import subprocess
from contextlib import closing
from types import SimpleNamespace

import numpy as np
import pytest
from support import long_run_envs

from galampi import train
from galampi.errors import UserError
from galampi.gossip.job_control import JobControl
from galampi.job import load_job, parse_job
from galampi.policies.stored_policy import find_policy
from galampi.training import setup
from galampi.training.checkpoints.start import Start
from galampi.training.learning_setup import make_learning

ENVS = "support.long_run_envs"


def gust_job(environment):
    environment = {"id": f"{ENVS}:Gust", "num_envs": 1, "own_process": False} | environment
    return load_job(None, {"environment": environment, "learner.preset": "a2c", "total_env_steps": 1})


@pytest.mark.parametrize(
    ("environment", "name"),
    [
        ({"wrappers": ["gymnasium.wrappers:NormalizeObservation"]}, "NormalizeObservation"),
        ({"wrappers": [f"{ENVS}:Derived"]}, "Derived"),
        ({"wrappers": [f"{ENVS}:OwnNormalizer"]}, "OwnNormalizer"),
        ({"wrappers": [f"{ENVS}:Standardize"]}, "Standardize"),
        ({"wrappers": [f"{ENVS}:Center"]}, "Center"),
        ({"id": f"{ENVS}:normalized_gust"}, "NormalizeReward"),
        ({"id": f"{ENVS}:Gusts", "wrappers": ["gymnasium.wrappers.vector:NormalizeReward"]}, "NormalizeReward"),
        pytest.param({"wrappers": [f"{ENVS}:Derived"], "num_workers": 1}, "Derived", marks=pytest.mark.more),
        ({"id": f"{ENVS}:NormalizedGusts"}, "NormalizeReward"),
        pytest.param({"id": f"{ENVS}:Remote"}, "Remote", marks=pytest.mark.more),
        ({"wrappers": [f"{ENVS}:Adapter"]}, "VecNormalize"),
    ],
)
def test_wrappers_that_learn_statistics_are_refused(tmp_path, environment, name) -> None:
    with pytest.raises(UserError, match=f"would lack the statistics of {name};"):
        train(gust_job(environment), tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize("name", ["Frozen", "FixedNormalizer", "EpisodeNormalizer"])
def test_wrappers_that_keep_nothing_from_earlier_episodes_are_taken(tmp_path, name) -> None:
    train(gust_job({"wrappers": [f"{ENVS}:{name}"]}), tmp_path / "run")


def test_run_that_was_stored_with_running_means_resumes(tmp_path, monkeypatch, caplog) -> None:
    job = gust_job({"wrappers": [f"{ENVS}:Frozen"]})
    train(job, tmp_path / "run")
    monkeypatch.setattr(f"{ENVS}.Frozen.__init__", long_run_envs.Derived.__init__)
    train(job.model_copy(update={"total_env_steps": 20}), tmp_path / "run", resume="yes")
    find_policy(tmp_path / "run")
    assert "the policy lacks the statistics of Frozen" in caplog.text


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"environment.id": "Taxi-v4"}, "Taxi-v4 gives action masks, which learner.preset 'dqn:DoubleDQN' does not"),
        ({"environment.id": f"{ENVS}:Mesh", "learner": {"preset": "model"}}, "2,049 observed .* more than 2,048"),
    ],
)
def test_learner_refuses_an_environment_that_it_cannot_learn(tmp_path, settings, message) -> None:
    job = load_job(None if "learner" in settings else "cartpole-dqn", settings | {"total_env_steps": 1})
    with pytest.raises(UserError, match=message):
        train(job, tmp_path / "run")


@pytest.mark.parametrize(
    ("waited_s", "own_s", "caught", "announced", "is_over"),
    [
        (59, 0.1, None, False, False),
        (61, 0.1, None, False, True),
        # A rank whose own update takes 300 s waits twice that long.
        (599, 300, None, False, False),
        (601, 300, None, False, True),
        (4, 300, "SIGTERM", False, False),
        (6, 300, "SIGTERM", False, True),
        (0, 0.1, None, True, True),
    ],
)
def test_allreduce_waits_longer_on_slow_ranks(waited_s, own_s, caught, announced, is_over) -> None:
    mailboxes = SimpleNamespace(
        loss_announced=announced, promised_s=0, announce_stop=lambda: None, num_beats=np.zeros(2)
    )
    control = JobControl(mailboxes, parse_job("", "test").gossip, lambda: caught is not None)
    assert control.gives_up_average(waited_s, own_s) is is_over


def test_policy_of_another_network_is_refused() -> None:
    job = parse_job("precision = 'float32'\n[environment]\nid = 'CartPole-v1'\nnum_envs = 1\n", "test")
    placement = SimpleNamespace(num_torch_threads=1, num_threads=1, rank_on_node=0, num_ranks_on_node=1)
    start = Start(learner={"z": np.zeros(3, np.float32)}, origin={"origin": "/runs/first"})
    with pytest.raises(UserError, match="holds 3 parameters"):
        make_learning(job, placement, 0, 1, start)


@pytest.mark.parametrize(
    ("settings", "rank", "first_ends"),
    [
        ({}, 0, [2, 6]),
        ({}, 1, [4, 8]),
        ({"learner.stagger_episodes": False}, 0, [8, 8]),
        ({"environment.id": "Pendulum-v1"}, 0, [2, 6]),
        ({"environment.id": "Pendulum-v1", "environment.vectorization": "async"}, 1, [4, 8]),
    ],
)
def test_first_episodes_are_staggered_and_only_whole_ones_are_counted(settings, rank, first_ends) -> None:
    environment = {"id": "CartPole-v1", "num_envs": 2, "max_episode_steps": 8}
    job = load_job(None, {"environment": environment, "learner.rollout_length": 18, **settings})
    placement = SimpleNamespace(num_torch_threads=1, num_threads=2, rank_on_node=0, num_ranks_on_node=1)
    learning = make_learning(job, placement, rank, 2)
    with closing(learning.simulators):
        rollout, episodes = learning.collector.collect()
    ends = [(np.flatnonzero(column) + 1).tolist()[:2] for column in rollout.truncated.T]
    # The step after an end only resets the simulator.
    assert ends == [[first, first + 9] for first in first_ends]
    assert [each.length for each in episodes] == [8] * (2 + first_ends.count(8))


def test_git_commit_is_that_of_the_package(tmp_path, monkeypatch) -> None:
    """The commit of a user's project that merely contains the virtual environment is not recorded."""
    module = tmp_path / ".venv/galampi/setup.py"
    module.parent.mkdir(parents=True)
    module.touch()

    def git(*words):
        identity = ("-c", "user.name=a", "-c", "user.email=a@b")
        done = subprocess.run(["git", *identity, *words], cwd=tmp_path, check=True, capture_output=True, text=True)
        return done.stdout.strip()

    git("init", "--quiet")
    git("commit", "--quiet", "--allow-empty", "--message", "theirs")
    monkeypatch.setattr(setup, "__file__", str(module))
    assert setup._git_commit() == ""
    git("add", "--force", ".venv")
    git("commit", "--quiet", "--message", "ours")
    assert setup._git_commit() == git("rev-parse", "HEAD")
