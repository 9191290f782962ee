"""Vector environments: every autoreset mode gives the steps that `Simulators` promises."""

import sys
from typing import Any

import numpy as np
import pytest
from gymnasium.vector import AutoresetMode
from support.vector_envs import MODES

from galampi.algorithms.on_policy.advantages import gae
from galampi.environments import Simulators, make_simulators, time_limit
from galampi.environments.simulators import Step
from galampi.errors import UserError
from galampi.job import EnvironmentSettings

STATISTICS = "gymnasium.wrappers.vector:RecordEpisodeStatistics"


def make(name: str, kwargs: dict[str, Any] | None = None, **settings: Any) -> Simulators:
    environment = EnvironmentSettings(id=f"support.vector_envs:{name}", num_envs=2, kwargs=kwargs or {}, **settings)
    return make_simulators(environment, seed=0, num_threads=1, life_ends_return=False)


def play(simulators: Simulators, num_steps: int) -> list[Step]:
    simulators.reset()
    return [simulators.step(np.ones(2, np.int64)) for _ in range(num_steps)]


def shown(steps: list[Step]) -> list[list[float]]:
    """Return the t that each simulator shows after each step, [B][T]."""
    return np.array([step.observations[:, 0] for step in steps]).T.tolist()


@pytest.mark.parametrize("name", ["SyncCounters", "Counters"])
def test_truncated_episodes_bootstrap_from_their_last_observation(name: str) -> None:
    settings, lengths = {"action_mask": "allowed"} if name == "SyncCounters" else {}, [2, 3]
    steps = play(make(name, {"mode": "NextStep", "lengths": lengths}, **settings), 12)
    rewards, terminated, truncated = (np.array([step[field] for step in steps]) for field in (1, 2, 3))
    values = 8 * np.array([[0, 0], *np.transpose(shown(steps))], np.float32)
    returns = gae(rewards, values[:-1], values[1:], terminated, truncated, 0.5, 1.0) + values[:-1]
    # The step after the end of an episode is no transition.
    valid = np.vstack([[True, True], ~truncated[:-1]])
    # With V(t) = 8 t and gamma = 1/2: 2 + 16/2 = 10, 1 + 10/2 = 6; and 3 + 24/2 = 15, 2 + 15/2 = 9.5, 1 + 9.5/2 = 5.75.
    expected = {2: [6, 10], 3: [5.75, 9.5, 15]}
    for i, length in enumerate(lengths):
        assert returns[valid[:, i], i][: 2 * length].tolist() == 2 * expected[length]
    assert not rewards[~valid].any()


def test_same_step_gives_last_and_first_observations_at_once() -> None:
    steps = play(make("Counters", {"mode": "SameStep", "lengths": [3, 50]}), 6)
    assert shown(steps)[0] == [1, 2, 0, 1, 2, 0]
    lasts = [{i: each.tolist() for i, each in step.last_observations.items()} for step in steps]
    assert lasts == [{}, {}, {0: [3]}] * 2
    assert not any(step.cut for step in steps)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("key", ["", "allowed"])
def test_masks_and_numbers_belong_to_their_episode(mode: str, key: str) -> None:
    steps = play(make("SyncCounters", {"mode": mode, "terminates": True}, action_mask=key), 8)
    episodes = [[1, 2, 0], [1, 2, 3, 0]] if mode == "NextStep" else [[1, 0], [1, 2, 0]]
    assert shown(steps) == [(4 * each)[:8] for each in episodes]
    assert [step.numbers for step in steps[:3]] == [{}, {0: {"steps": 2}}, {1: {"steps": 3}}]
    assert [step.terminated[0] for step in steps] == (4 * [False, True, False][: len(episodes[0])])[:8]
    for step in steps:
        for i in range(2):
            assert step.masks[i].tolist() == [action != step.observations[i, 0] % 3 for action in range(3)]


@pytest.mark.parametrize("mode", MODES)
def test_first_episodes_are_cut_where_single_simulators_can_be_reset(mode: str) -> None:
    simulators = make("SyncCounters", {"mode": mode, "lengths": [4, 4]})
    simulators.cut_first_episodes(np.array([2, 4]))
    steps = play(simulators, 7)
    if mode == "NextStep":
        assert shown(steps) == [[1, 2, 0, 1, 2, 3, 4], [1, 2, 3, 4, 0, 1, 2]]
    else:
        assert shown(steps) == [[1, 2, 0, 1, 2, 3, 0], [1, 2, 3, 0, 1, 2, 3]]
    assert [(t, step.cut) for t, step in enumerate(steps) if step.cut] == [(1, [0])]


def test_first_episodes_are_not_cut_elsewhere() -> None:
    simulators = make("Counters", {"lengths": [4, 4]})
    simulators.cut_first_episodes(np.array([2, 4]))
    assert not any(step.truncated.any() for step in play(simulators, 3))


@pytest.mark.parametrize(("max_episode_steps", "length"), [(0, 4), (2, 2)])
def test_id_gives_its_arguments_and_time_limit(max_episode_steps: int, length: int) -> None:
    simulators = make("Limited-v0", max_episode_steps=max_episode_steps)
    assert play(simulators, length)[-1].truncated.all()
    assert simulators.description["autoreset_mode"] == "SameStep"
    assert (
        time_limit(EnvironmentSettings(id="support.vector_envs:Limited-v0", max_episode_steps=max_episode_steps))
        == length
    )


def test_wrappers_and_curriculum_reach_the_environment() -> None:
    simulators = make("Counters", {"mode": AutoresetMode.NEXT_STEP}, wrappers=(STATISTICS,))
    simulators.set_job_env_steps(700)
    ((index, numbers),) = play(simulators, 2)[-1].numbers.items()
    assert (index, numbers["episode.r"], numbers["level"]) == (0, 3, 700)
    assert set(numbers) == {"steps", "level", "episode.r", "episode.l", "episode.t"}


def test_exception_is_one_failure_and_restarts_all_simulators() -> None:
    steps = play(make("Counters", {"fault": "raises"}), 4)
    assert shown(steps) == [[1, 1, 0, 1]] * 2
    (failure,) = steps[1].failures
    assert failure.error.endswith("simulators 0 to 1: ZeroDivisionError: the solver broke")
    assert steps[1].truncated.all() and list(steps[1].failed) == [0, 1]


@pytest.mark.parametrize(
    ("kwargs", "settings", "message"),
    [
        ({"fault": "one reward"}, {}, r"the reward has shape \(\); must have a row for each of 2 simulators"),
        ({"fault": "one observation"}, {}, r"the observation has shape \(1, 1\); must have a row for each of 2"),
        ({"fault": "final_obs"}, {}, "has 'final_obs'; .* must then be SAME_STEP"),
        ({"fault": "no final_obs", "mode": "SameStep"}, {}, r"truncated without info\['final_obs'\]"),
        ({"mode": "Never"}, {}, "is 'Never'; must be an AutoresetMode"),
        ({"num_envs": 3}, {}, "kwargs.num_envs cannot be set; use environment.num_envs"),
        ({}, {"max_episode_steps": 5}, "cannot be made: TypeError: .* 'max_episode_steps'"),
        ({}, {"vectorization": "async"}, "vectorization must be 'auto' or 'sync'"),
        ({}, {"num_workers": 2}, "and environment.num_workers 0"),
        ({}, {"wrappers": ("gymnasium.wrappers:RecordEpisodeStatistics",)}, "which cannot wrap"),
    ],
)
def test_mistakes_are_one_line(kwargs: dict[str, Any], settings: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=message):
        play(make("Counters", kwargs, **settings), 3)


def test_missing_envpool_names_its_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "envpool", None)
    with pytest.raises(UserError, match=r"'envpool/Hopper-v5', which needs envpool: pip install '\.\[envpool\]'"):
        time_limit(EnvironmentSettings(id="envpool/Hopper-v5"))
