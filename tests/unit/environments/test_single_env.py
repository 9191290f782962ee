"""Custom environments: creation, errors, action masks and worker processes."""

import sys
from contextlib import closing
from types import SimpleNamespace

import gymnasium as gym
import numpy as np
import psutil
import pytest
import torch
from ale_py.vector_env import AtariVectorEnv
from support import envs
from support.learners import on_policy_learner
from support.limits import DEADLOCK_S

from galampi.environments import make_simulators
from galampi.environments.make_env import make_environment
from galampi.environments.spaces.action_encoding import Actuation
from galampi.environments.spaces.observation_encoding import Encoding
from galampi.errors import UserError
from galampi.job import EnvironmentSettings, Wrapper, parse_job
from galampi.learning.rollouts.collector import RolloutCollector

pytestmark = pytest.mark.timeout(DEADLOCK_S)


def make(name="Counter", *, num_envs=2, num_threads=1, first_number=0, **settings):
    environment = EnvironmentSettings(id=f"support.envs:{name}", num_envs=num_envs, **settings)
    return make_simulators(
        environment, seed=3, num_threads=num_threads, life_ends_return="auto", first_number=first_number
    )


def steps(simulators, num_steps):
    """Step the simulators with an arbitrary action and return the results."""
    simulators.reset()
    examples = simulators.actuation.examples
    return [simulators.step(examples(simulators.num_envs, simulators.masks)) for _ in range(num_steps)]


@pytest.mark.parametrize("vectorization", ["sync", "async"])
def test_kwargs_get_the_number_of_the_simulator(vectorization):
    simulators = make(
        num_envs=3, first_number=6, kwargs={"number": "{simulator}"}, vectorization=vectorization, num_threads=2
    )
    np.testing.assert_array_equal(simulators.reset(), [[6, 0], [7, 0], [8, 0]])
    step = simulators.step(np.zeros(3, np.int64))
    np.testing.assert_array_equal(step.observations, [[6, 1], [7, 1], [8, 1]])
    assert simulators.description["num_processes"] == (2 if vectorization == "async" else 1)
    simulators.close()


def test_kwargs_and_wrappers_reach_the_environment(monkeypatch):
    seen = {}
    monkeypatch.setattr(
        envs.Counter, "__init__", lambda self, **kwargs: seen.update(kwargs) or setattr(self, "number", 1)
    )
    monkeypatch.setattr(envs.Counter, "episode", 0, raising=False)
    monkeypatch.setattr(envs.Counter, "fault", "", raising=False)
    kwargs = {"sizes": (1, (2, 3)), "file": "level-{simulator}.txt", "deep": {"port": "{simulator}"}, "text": "{x}"}
    kwargs |= {"grid": (("{simulator}", 1), [{"at": "{simulator}"}])}
    wrappers = (
        "support.envs:Scaled",
        Wrapper(wrapper="support.envs:Scaled", kwargs={"by": 5.0}),
        "support.envs:Negated",
    )
    simulators = make(kwargs=kwargs, wrappers=wrappers, num_envs=1, first_number=4)
    assert seen == {
        "sizes": [1, [2, 3]],
        "file": "level-4.txt",
        "deep": {"port": 4},
        "text": "{x}",
        "grid": [[4, 1], [{"at": 4}]],
    }
    np.testing.assert_array_equal(simulators.reset(), [[-10, 0]])


def test_max_episode_steps_truncates_episodes():
    taken = steps(make(max_episode_steps=2), 4)
    assert [step.truncated.tolist() for step in taken] == [[False] * 2, [True] * 2, [False] * 2, [False] * 2]


FOUR = "a tuple of 4; must be (observation, reward, terminated, truncated, info)"


@pytest.mark.parametrize("num_processes", [1, 2])
@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("no constructor", "which cannot be made: RuntimeError: the license server is down"),
        ("reset raises", "support.envs:Counter, simulator 4: its reset raises RuntimeError: no ground"),
        ("reset without info", "simulator 4: reset returned array([0., 0.], dtype=float32); must be (obs"),
        ("four values", f"support.envs:Counter, simulator 4, step 3 of episode 1: step returned {FOUR}"),
        ("wrong shape", "step 3 of episode 1: the observation is of shape (3,) and type float64; must be numbers of"),
        ("no reward", "simulator 4, step 3 of episode 1: the reward is None; must be a number"),
        ("no info", "simulator 4, step 3 of episode 1: the info that step returned is None; must be a dict"),
        ("info for end", "simulator 4, step 3 of episode 1: terminated is {}; must be true or false"),
    ],
)
def test_invalid_step_results_are_refused(fault, message, num_processes):
    vectorization = "sync" if num_processes == 1 else "async"
    with pytest.raises(UserError) as error:
        steps(make(kwargs={"fault": fault}, first_number=4, num_threads=num_processes, vectorization=vectorization), 4)
    assert message in str(error.value) and "\n" not in str(error.value)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"kwargs": {"size": 3}}, "which cannot be made: TypeError: Counter.__init__() got an unexpected keyword"),
        (
            {"wrappers": ("support.envs:None_",)},
            "environment.wrappers names 'support.envs:None_'; module 'support.envs' has no such",
        ),
        (
            {"wrappers": ("support.envs:NotAWrapper",)},
            "'support.envs:NotAWrapper', which cannot wrap support.envs:Counter: TypeErr",
        ),
        ({"wrappers": ("no_such:W",)}, "environment.wrappers names 'no_such:W'; module 'no_such' cannot be imported"),
        ({"action_mask": "allowed"}, "environment.action_mask is 'allowed'; must be a key"),
        (
            {"name": "MaskedBox", "action_mask": "allowed"},
            "action_mask does nothing: the actions of support.envs:MaskedBox are",
        ),
    ],
)
def test_environments_that_cannot_be_created_are_refused(settings, message):
    with pytest.raises(UserError) as error:
        make(**settings)
    assert message in str(error.value) and "\n" not in str(error.value)


def test_info_may_hold_any_values():
    assert len(steps(make(kwargs={"fault": "ragged info"}), 7)) == 7


def test_episode_numbers_come_from_the_last_info():
    taken = steps(make(num_envs=1), 6)
    assert [step.numbers for step in taken] == [{}, {}, {}, {}, {0: {"level": 5, "won": 1}}, {}]


@pytest.mark.parametrize("num_processes", [1, 2])
def test_simulator_restarts_after_an_exception(num_processes):
    simulators = make(
        num_envs=3,
        kwargs={"fault": "raises", "number": "{simulator}"},
        num_threads=num_processes,
        vectorization="sync" if num_processes == 1 else "async",
        wrappers=("support.envs:FaultOnce",),
    )
    taken = steps(simulators, 6)
    (failure,) = taken[2].failures
    assert (failure.simulator, failure.episode) == (1, 1)
    assert (
        failure.error
        == "support.envs:Counter, simulator 1, step 3 of episode 1: ZeroDivisionError: the simulator broke"
    )
    assert "in step" in failure.traceback and failure.traceback.startswith("Traceback")
    assert [step.truncated.tolist() for step in taken[:4]] == [
        [False] * 3,
        [False] * 3,
        [False, True, False],
        [False] * 3,
    ]
    # The failed simulator restarts while the others take their fourth and fifth steps.
    np.testing.assert_array_equal(taken[3].observations, [[0, 4], [1, 0], [2, 4]])
    assert taken[4].terminated.tolist() == [True, False, True]
    np.testing.assert_array_equal(taken[5].observations, [[0, 0], [1, 2], [2, 0]])
    assert not any(step.failures for step in taken[:2] + taken[3:])
    simulators.close()


def make_collector(name, **settings):
    job = parse_job("", "test", {"environment.id": f"support.envs:{name}", "environment.num_envs": "1", **settings})
    simulators = make_simulators(job.environment, seed=5, num_threads=1, life_ends_return="auto")
    learner = on_policy_learner(
        job,
        simulators.single_observation_space,
        simulators.single_action_space,
        total_simulators=1,
        seed=1,
        action_seed=(1, 0),
        device="cpu",
        precision="float32",
    )
    return RolloutCollector(job, simulators, learner.policy), learner


def test_failed_episode_is_truncated_and_not_counted():
    collector, _ = make_collector(
        "Counter", **{"environment.kwargs": '{fault = "raises"}', "learner.rollout_length": "8"}
    )
    rollout, episodes = collector.collect()
    # Every instance fails in its first episode: two good steps, a failing step, then a reset row.
    np.testing.assert_array_equal(rollout.truncated[:, 0], [0, 0, 1, 0, 0, 0, 1, 0])
    np.testing.assert_array_equal(rollout.valid[:, 0], [1, 1, 0, 0, 1, 1, 0, 0])
    assert not rollout.terminated.any() and not episodes
    assert [failure.episode for failure in collector.failures] == [1, 2]


def test_sys_exit_in_an_environment_is_a_failure():
    collector, _ = make_collector(
        "Counter", **{"environment.kwargs": '{fault = "exits"}', "learner.rollout_length": "8"}
    )
    collector.collect()
    assert [failure.error.rpartition(": ")[2] for failure in collector.failures] == ["SystemExit"] * 2


@pytest.mark.parametrize("where", ["info", "observation"])
def test_masked_actions_are_never_taken_or_learned(where):
    """The environment allows one action per step and raises on any other, so the entropy is 0."""
    settings = {"environment.kwargs": f'{{where = "{where}"}}', "learner.rollout_length": "20"}
    if where == "observation":
        settings["environment.action_mask"] = "allowed"
    collector, learner = make_collector("Masked", **settings)
    rollout, episodes = collector.collect()
    assert not collector.failures and len(episodes) == 3
    assert rollout.masks.shape == (20, 1, 5)
    np.testing.assert_array_equal(rollout.masks[:3, 0], [[1, 0, 1, 0, 0], [0, 1, 0, 1, 0], [1, 0, 0, 0, 1]])
    losses = learner.compute_gradient(next(learner.minibatches(rollout)))
    assert abs(losses.entropy) < 1e-6 and abs(losses.policy_loss) < 1e-6
    assert np.isfinite(learner.gradient).all()
    # The mask is not part of the network's input.
    assert collector._simulators.encoding.shape == (2,)


def test_one_and_several_processes_give_equal_results():
    histories = []
    for vectorization in ("sync", "async"):
        simulators = make_simulators(
            EnvironmentSettings(id="CartPole-v1", num_envs=5, vectorization=vectorization),
            seed=7,
            num_threads=2,
            life_ends_return="auto",
        )
        rng = np.random.default_rng(0)
        history = [simulators.reset()]
        for _ in range(60):
            step = simulators.step(rng.integers(0, 2, 5))
            history += [step.observations, step.rewards, step.terminated, step.truncated]
        histories.append([part.tobytes() for part in history])
        simulators.close()
    assert histories[0] == histories[1]


def test_only_slow_simulators_run_in_several_processes(monkeypatch):
    with closing(make("SlowReset", num_envs=4, num_threads=2)) as slow:
        assert slow.description["num_processes"] == 4
    # Freeze the clock, because a busy machine could make fast simulators look slow.
    monkeypatch.setattr(
        "galampi.environments.workers.choose_num_workers.time", SimpleNamespace(perf_counter=float, process_time=float)
    )
    assert make(num_envs=4, num_threads=2).description["num_processes"] == 1


def test_timing_a_simulator_keeps_the_state_of_global_generators():
    import random

    random.seed(3)
    np.random.seed(3)
    torch.manual_seed(3)

    def states():
        return random.getstate(), np.random.get_state()[1].tolist(), torch.get_rng_state().tolist()

    expected = states()
    make("DrawsGlobally", num_threads=2)
    assert states() == expected


def test_simulator_may_start_and_end_processes():
    simulators = make("StartsProcesses", num_threads=2, vectorization="async")
    served = [psutil.Process(worker._pid) for worker in simulators._pool._workers]
    helpers = [child for process in served for child in process.children(recursive=True)]
    assert len(served) == 2 and len(helpers) == 4
    steps(simulators, 6)
    simulators.close()
    assert not psutil.wait_procs([*served, *helpers], timeout=DEADLOCK_S)[1]


def test_simulators_of_different_spaces_are_refused():
    with pytest.raises(
        UserError, match="action_space of simulator 1 is Discrete\\(3\\); must equal the other simulators"
    ):
        make("ManyActions", kwargs={"size": "{simulator}"})


@pytest.mark.parametrize("dtype", [np.int32, np.uint8, np.int64])
def test_actions_have_the_dtype_of_their_space(dtype):
    space = gym.spaces.Discrete(3, dtype=dtype)
    action = Actuation(space)(np.int64(2))
    assert space.contains(action) and action == 2 and action.dtype == dtype
    switches = gym.spaces.Box(0, 1, (3,), np.bool_)
    assert Actuation(switches)(np.array([-0.9, -0.1, 0.1])).tolist() == [False, False, True]


def test_simulators_of_different_spaces_are_refused_between_processes():
    with pytest.raises(
        UserError, match="action_space of simulator 1 is Discrete\\(3\\); must equal the other simulators"
    ):
        make("ManyActions", kwargs={"size": "{simulator}"}, num_threads=2, vectorization="async")


def test_exceptions_while_closing_are_logged(caplog):
    simulators = make("Counter", num_envs=2, wrappers=("support.envs:CloseRaises",), vectorization="sync")
    simulators.reset()
    simulators.close()
    assert caplog.text.count("closing a simulator of support.envs:Counter: AttributeError: no viewer") == 2


def test_lives_come_from_the_emulator_and_not_from_info():
    environment = EnvironmentSettings(id="ALE/Breakout-v5", num_envs=1, wrappers=("support.envs:WithoutInfo",))
    simulators = make_simulators(environment, seed=3, num_threads=1, life_ends_return=True)
    simulators.reset()
    simulators.step(np.ones(1, np.int64))
    assert sum(bool(simulators.step(np.full(1, 2)).life_lost[0]) for _ in range(300)) >= 1


def test_max_episode_frames_may_exceed_the_emulator_limit():
    made = make_environment(EnvironmentSettings(id="ALE/Breakout-v5", kwargs={"mode": 0}, max_episode_frames=300_000))
    assert made.unwrapped.ale.getInt("max_num_frames_per_episode") == 0


@pytest.mark.more
@pytest.mark.parametrize(
    ("game", "frames"), [("breakout", {1, 2}), pytest.param("freeway", {0, 1, 2}, marks=pytest.mark.slow)]
)
def test_fire_counts_as_one_initial_noop(game, frames):
    """Breakout has a FIRE action; Freeway does not."""
    usual = AtariVectorEnv(game, num_envs=1, noop_max=3, use_fire_reset=True)
    seen = {int(usual.reset(seed=seed)[1]["episode_frame_number"][0]) for seed in range(10)}
    usual.close()
    other = make_environment(EnvironmentSettings(id=f"ALE/{game.capitalize()}-v5", max_noops=3, kwargs={"mode": 0}))
    assert {other.reset(seed=seed) and other.unwrapped.ale.getEpisodeFrameNumber() for seed in range(10)} == frames
    assert seen == frames


@pytest.mark.parametrize(("grayscale", "padding"), [(True, "zeros"), (False, "first")])
def test_single_game_matches_the_ale_vector(grayscale, padding):
    """The same actions give the same rewards and episode ends, and the same observations up to rounding."""
    settings = {"id": "ALE/Breakout-v5", "num_envs": 1, "max_noops": 0, "grayscale": grayscale, "image_size": 60}
    settings |= {"frame_stack": 3, "max_episode_frames": 900, "frame_padding": padding}
    usual, other = (
        make_simulators(EnvironmentSettings(**settings, **more), seed=3, num_threads=1, life_ends_return=True)
        for more in ({}, {"kwargs": {"mode": 0, "difficulty": 0}})
    )
    assert other.description["vector"] == "galampi"
    observations = usual.reset(), other.reset()
    rng = np.random.default_rng(0)
    num_ends = num_lost = score = 0
    is_lost = False
    for _ in range(260):
        assert observations[0].shape == observations[1].shape == (1, 3 if grayscale else 9, 60, 60)
        # The last observation of a lost game may come from the middle of a frame skip, and is never used.
        assert is_lost or np.abs(observations[0].astype(int) - observations[1]).max() <= 1
        actions = rng.integers(0, 4, 1)
        first, second = usual.step(actions), other.step(actions)
        for name in ("rewards", "terminated", "truncated", "life_lost"):
            assert getattr(first, name) == getattr(second, name), name
        observations = first.observations, second.observations
        is_lost = bool(first.terminated[0])
        num_ends += is_lost or bool(first.truncated[0])
        num_lost += bool(first.life_lost[0])
        score += first.rewards[0]
    assert num_ends and num_lost >= 2 and score > 0


@pytest.mark.parametrize("kwargs", [{}, {"mode": 0}])
def test_max_episode_steps_truncates_games(kwargs):
    simulators = make_simulators(
        EnvironmentSettings(id="ALE/Breakout-v5", num_envs=1, kwargs=kwargs, max_episode_steps=5, max_noops=0),
        seed=3,
        num_threads=1,
        life_ends_return="auto",
    )
    simulators.reset()
    assert [bool(simulators.step(np.zeros(1, np.int64)).truncated[0]) for _ in range(8)] == [
        *[False] * 4,
        True,
        *[False] * 3,
    ]


def test_simulator_restarts_if_close_calls_sys_exit(monkeypatch):
    monkeypatch.setattr(envs.Counter, "close", lambda self: sys.exit())
    taken = steps(make(num_envs=2, kwargs={"fault": "raises", "number": "{simulator}"}, vectorization="sync"), 6)
    assert [len(step.failures) for step in taken[:4]] == [0, 0, 2, 0]


def test_kwargs_that_cannot_be_passed_on_are_refused():
    message = r"^environment\.kwargs\.max_episode_steps cannot be set; use environment\.max_episode_steps$"
    with pytest.raises(UserError, match=message):
        make_environment(EnvironmentSettings(id="CartPole-v1", kwargs={"max_episode_steps": 100}))
    with pytest.raises(UserError, match=r"^environment\.kwargs\.continuous is true; must be false"):
        make_environment(EnvironmentSettings(id="ALE/Pong-v5", kwargs={"continuous": True}))


def test_plugin_that_fails_to_load_is_reported(monkeypatch):
    def load():
        raise ModuleNotFoundError("No module named 'jax'")

    plugin = SimpleNamespace(module="support.envs", value="support.envs:register", load=load)
    monkeypatch.setattr("galampi.environments.make_env.entry_points", lambda group: [plugin])
    with pytest.raises(
        UserError, match=r"^environment\.id: module 'support.envs' has .* plugin .* raises ModuleNotFoundError: No mod"
    ):
        make_environment(EnvironmentSettings(id="support.envs:Absent-v0"))


@pytest.mark.parametrize(("key", "setting"), [("frameskip", "frame_skip"), ("full_action_space", "full_action_space")])
def test_kwargs_that_duplicate_settings_are_refused(key, setting):
    with pytest.raises(UserError, match=rf"^environment\.kwargs\.{key} cannot be set; use environment\.{setting}$"):
        make_simulators(
            EnvironmentSettings(id="ALE/Breakout-v5", num_envs=1, kwargs={key: 1}),
            seed=3,
            num_threads=1,
            life_ends_return="auto",
        )


def test_settings_of_atari_reach_the_emulator():
    simulators = make_simulators(
        EnvironmentSettings(
            id="ALE/Pong-v5", num_envs=1, image_size=64, grayscale=False, frame_stack=2, full_action_space=True
        ),
        seed=3,
        num_threads=1,
        life_ends_return="auto",
    )
    assert simulators.reset().shape == (1, 6, 64, 64) == (1, *Encoding(simulators.single_observation_space).shape)
    assert simulators.single_action_space == gym.spaces.Discrete(18)


@pytest.mark.more
def test_preset_machado_does_not_end_returns_on_lost_lives():
    environment = parse_job('[environment]\nid = "ALE/Breakout-v5"\npreset = "machado"', "test").environment
    description = make_simulators(environment, seed=3, num_threads=1, life_ends_return="auto").description
    assert description["life_loss_ends_return"] == 0
    assert (description["repeat_action_probability"], description["full_action_space"]) == (0.25, 1)


def test_mode_changes_the_game():
    shown = []
    for mode in (0, 12):
        environment = EnvironmentSettings(id="ALE/Breakout-v5", num_envs=1, kwargs={"mode": mode}, max_noops=0)
        simulators = make_simulators(environment, seed=3, num_threads=1, life_ends_return=True)
        simulators.reset()
        shown.append(np.stack([simulators.step(np.array([1])).observations for _ in range(40)]))
    assert (shown[0] != shown[1]).any()
    with pytest.raises(UserError, match="cannot be made"):
        make_simulators(
            EnvironmentSettings(id="ALE/Breakout-v5", kwargs={"mode": 999}),
            seed=3,
            num_threads=1,
            life_ends_return=True,
        )


class Odd(gym.Env):
    """An environment whose steps return the values given to its constructor."""

    observation_space = gym.spaces.Box(0, 255, (12, 12, 3), np.uint8)
    action_space = gym.spaces.MultiDiscrete([2, 3])

    def __init__(self, observation=0, reward=0.0, info=None, terminated=False, first_info=None):
        self.answer = (np.zeros((12, 12, 3), np.uint8) + observation, reward, terminated, False, info or {})
        self.first_info = first_info or {}
        for given in (self.answer[4], self.first_info):
            if given.get("action_mask") == [[1, 0], [1, 1, 1]]:
                given["action_mask"] = list(map(np.array, given["action_mask"]))

    def reset(self, *, seed=None, options=None):
        return self.answer[0], self.first_info

    def step(self, action):
        return self.answer


ALLOWED = ((1, 0), (1, 1, 1))


@pytest.mark.parametrize(
    ("faults", "message"),
    [
        ({"observation": np.float32(0.9)}, r"the observation holds 0\.89\d*; must be a whole number from 0 to 255"),
        ({"observation": np.int64(-1)}, "the observation holds -1; must be a whole number from 0 to 255"),
        ({"observation": np.int64(256)}, "the observation holds 256; must be a whole number from 0 to 255"),
        ({"info": {"action_mask": ALLOWED}}, "step 1 of episode 1: there is an action mask, but the first reset"),
        (
            {"first_info": {"action_mask": [[1, 0], [1, [1, 1]]]}},
            "the action mask is .*; must have a number for each of 5 choices",
        ),
    ],
)
def test_values_that_could_be_misread_are_refused(monkeypatch, faults, message):
    monkeypatch.setattr(envs, "Odd", Odd, raising=False)
    with pytest.raises(UserError, match=message):
        steps(make("Odd", num_envs=1, kwargs=faults, vectorization="sync"), 1)


@pytest.mark.parametrize(("reward", "text"), [(1e39, "1e+39"), (10**400, "inf")], ids=["float", "int"])
def test_reward_beyond_float32_is_a_failure(monkeypatch, reward, text):
    monkeypatch.setattr(envs, "Odd", Odd, raising=False)
    (failure,) = steps(make("Odd", num_envs=1, kwargs={"reward": reward}, vectorization="sync"), 1)[-1].failures
    assert failure.error.endswith(f"step 1 of episode 1: the reward is {text}; must be finite as a float32")


def test_unusual_but_valid_values_are_accepted(monkeypatch):
    monkeypatch.setattr(envs, "Odd", Odd, raising=False)
    faults = {
        "observation": np.float32(7),
        "terminated": np.array(True),
        "info": {"action_mask": ALLOWED, "huge": 10**400},
        "first_info": {"action_mask": ALLOWED},
    }
    simulators = make("Odd", num_envs=1, kwargs=faults, vectorization="sync")
    (step,) = steps(simulators, 1)
    assert step.terminated.all()
    assert (step.observations == 7).all()
    assert simulators.masks.tolist() == [[True, False, True, True, True]]


def test_largest_integer_means_unbounded():
    """gymnasium stores an infinite bound of an integer space as the largest integer."""
    space = gym.spaces.Box(0, np.inf, (1,), np.int64)
    actuation = Actuation(space)
    assert actuation(np.array([3.2], np.float32)).tolist() == [3]
    assert actuation(np.array([-1.0], np.float32)).tolist() == [0]


def test_missing_class_is_reported_with_similar_names():
    message = "module 'support.envs' has no class 'Kounter' and registers no such environment; did you mean 'Counter'"
    with pytest.raises(UserError, match=message):
        make("Kounter")
