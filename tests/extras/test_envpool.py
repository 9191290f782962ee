"""Tasks of envpool: `make test-envpool`."""

from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.commands import Command

import galampi
from galampi.environments import Simulators, make_simulators, time_limit
from galampi.errors import UserError
from galampi.job import EnvironmentSettings
from galampi.policies.evaluation import evaluate
from galampi.policies.stored_policy import find_policy
from galampi.policies.verify import verify
from galampi.results import open_run

pytest.importorskip("envpool")


def make(task: str, seed: int = 0, **settings: Any) -> Simulators:
    environment = EnvironmentSettings(id=f"envpool/{task}", num_envs=3, **settings)
    return make_simulators(environment, seed=seed, num_threads=2, life_ends_return=False)


@pytest.mark.parametrize(
    "task",
    ["Pendulum-v1", "Acrobot-v1", "LunarLander-v3", "Hopper-v5", "CheetahRun-v1", "MiniGrid-Empty-5x5-v0"],
)
def test_time_limit_and_cut_end_episodes(task: str) -> None:
    with closing(make(task, max_episode_steps=3)) as simulators:
        simulators.cut_first_episodes(np.array([3, 1, 3]))
        simulators.reset()
        steps = [simulators.step(simulators.actuation.examples(3, None)) for _ in range(5)]
    ended = np.array([step.terminated | step.truncated for step in steps], int).T
    assert ended.tolist() == [[0, 0, 1, 0, 0], [1, 0, 0, 0, 1], [0, 0, 1, 0, 0]]
    assert not {"env_id", "elapsed_step"} & set(steps[2].numbers[0])


def test_simulator_has_the_first_seed_plus_its_index() -> None:
    with closing(make("Pendulum-v1", 5)) as one, closing(make("Pendulum-v1", 6)) as other:
        first = one.reset()
        assert first[1:].tolist() == other.reset()[:2].tolist()
        assert first.tolist() == one.reset().tolist()


def test_cut_simulators_show_the_start_of_a_new_episode() -> None:
    with closing(make("CartPole-v1")) as simulators:
        simulators.cut_first_episodes(np.array([2, 9, 2]))
        simulators.reset()
        observations = [simulators.step(np.ones(3, np.int64)) for _ in range(3)][-1].observations
    # A start lies within 0.05 of 0; each push adds 0.2 to the velocity.
    assert (np.abs(observations).max(axis=1) <= 0.05).tolist() == [True, False, True]
    assert observations[0].tolist() != observations[2].tolist()
    assert time_limit(EnvironmentSettings(id="envpool/CartPole-v1")) == 500


@pytest.mark.parametrize(
    ("task", "kwargs", "message"),
    [
        ("Pendulm-v1", {}, "envpool has no such task.*envpool/Pendulum-v1"),
        ("TicTacToe-v1", {}, "has 2 agents; must have 1"),
        ("Pendulum-v1", {"batch_size": 2}, "cannot be made: .*batch_size"),
    ],
)
def test_mistakes_are_one_line(task: str, kwargs: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=message):
        make(task, kwargs=kwargs)


def test_run_is_trained_evaluated_verified_and_loaded(tmp_path: Path) -> None:
    out, job = tmp_path / "run", ("ppo", "--environment.id", "envpool/CartPole-v1", "--total_env_steps", 20_000)
    code, output, errors = Command("train", "--out", out, *job, ranks=None).finish()
    assert code == 0, output + errors
    assert open_run(out).attributes["environment_vector"].startswith("envpool ")
    played = evaluate(find_policy(out), tmp_path / "evaluation.h5", num_episodes=5, ways=["greedy"])
    # Random actions earn 22.
    assert np.mean([episode.episodic_return for episode in played.episodes["greedy"]]) > 60
    assert [way.mismatches for way in verify(tmp_path / "evaluation.h5")] == [[]]
    assert galampi.load_policy(out)(np.zeros((7, 4))).shape == (7,)


@pytest.mark.parametrize("task", ["CliffWalking-v1", "Catch-v0"])
def test_time_limit_holds_for_tasks_that_ignore_it(task: str) -> None:
    with closing(make(task, max_episode_steps=3)) as simulators:
        first = simulators.reset()
        steps = [simulators.step(simulators.actuation.examples(3, None)) for _ in range(8)]
    assert [bool(step.truncated.all()) for step in steps] == [False, False, True, False] * 2
    assert not any(step.terminated.any() for step in steps) and not steps[3].rewards.any()
    assert task == "Catch-v0" or steps[3].observations.tolist() == first.tolist() != steps[2].observations.tolist()


@pytest.mark.parametrize("task", ["Tetris-v0", "Minesweeper-v0"])
def test_mask_of_an_integer_box_is_ignored(task: str) -> None:
    with closing(make(task)) as simulators:
        simulators.reset()
        assert simulators.masks is None
