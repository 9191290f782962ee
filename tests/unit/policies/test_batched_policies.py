"""Stored policies of vector environments."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from support.vector_envs import Counters

import galampi
from galampi.errors import UserError
from galampi.policies.evaluation import evaluate
from galampi.policies.stored_policy import find_policy
from galampi.policies.verify import verify

Store = Callable[..., Path]


@pytest.mark.parametrize("mode", ["NextStep", "SameStep"])
def test_evaluation_is_verified_although_simulators_share_a_generator(store: Store, tmp_path: Path, mode: str) -> None:
    run = store("support.vector_envs:Noisy", settings={"environment.kwargs": f'{{mode = "{mode}", lengths = [2, 9]}}'})
    played = evaluate(find_policy(run), tmp_path / "evaluation.h5", num_episodes=18, ways=["sample"])
    assert [episode.length for episode in played.episodes["sample"]] == [2, 9] * 9
    assert [way.mismatches for way in verify(tmp_path / "evaluation.h5")] == [[]]


def test_failure_takes_only_the_episodes_that_still_play(store: Store, tmp_path: Path) -> None:
    settings = {"environment.kwargs": '{fault = "raises late", lengths = [1, 9]}'}
    played = evaluate(find_policy(store("support.vector_envs:Counters", settings=settings)), tmp_path / "evaluation.h5")
    assert ["the solver broke" in episode.error for episode in played.episodes["sample"]] == [False, True] * 5


def test_film_is_refused_before_any_episode(store: Store, tmp_path: Path) -> None:
    stored = find_policy(store("support.vector_envs:Counters"))
    with pytest.raises(UserError, match="Counters is a vector environment and allows no video"):
        evaluate(stored, tmp_path / "evaluation.h5", video=tmp_path / "film.mp4")
    assert not (tmp_path / "evaluation.h5").exists()


def test_loaded_policy_has_the_spaces_of_one_simulator(store: Store) -> None:
    run, env = store("support.vector_envs:Counters"), Counters(5)
    for policy in (galampi.load_policy(run), galampi.load_policy(run, env=env)):
        assert policy.action_space == env.single_action_space
        assert policy(env.reset()[0]) in env.action_space
        assert policy(np.zeros(1)) in env.single_action_space
