"""The learner's settings that training chooses."""

import re

import pytest
from support.old_jobs import dump_as_0_1, dump_without

from galampi.algorithms.on_policy.presets import DEFAULTS
from galampi.errors import UserError
from galampi.job import dump_job, flatten_settings, load_job, parse_job, resolve_presets, take_stored_settings

SOAP = {"learner.optimizer": "soap"}


@pytest.mark.parametrize(
    ("settings", "has_small_images", "expected"),
    [
        ({}, False, ("adam", 4)),
        (SOAP, False, ("soap", 8)),
        (SOAP, True, ("soap", 4)),
        (SOAP | {"network.recurrent": "gru"}, False, ("soap", 4)),
        (SOAP | {"learner.preset": "ppo"}, False, ("soap", 4)),
        (SOAP | {"learner.preset": "a2c"}, False, ("soap", 1)),
    ],
)
def test_only_auto_on_vectors_has_the_values_for_soap(settings, has_small_images, expected) -> None:
    job = load_job(None, settings)
    learner = resolve_presets(job, has_large_images=False, has_small_images=has_small_images, num_simulators=16).learner
    assert (learner.optimizer, learner.num_epochs) == expected


@pytest.mark.parametrize(
    ("settings", "num_simulators", "expected"),
    [
        ({}, 4, (64, 0.5e-3)),
        ({}, 16, (64, 1e-3)),
        ({}, 64, (32, 2**0.5 * 1e-3)),
        ({}, 256, (16, 2e-3)),
        ({}, 4096, (8, 8**0.5 * 1e-3)),
        (SOAP, 16, (64, 3e-3)),
        (SOAP, 4096, (8, 8**0.5 * 3e-3)),
        # A recurrent policy learns to remember over a whole rollout.
        ({"network.recurrent": "gru"}, 64, (64, 2e-3)),
        ({"learner.rollout_length": 64}, 64, (64, 2e-3)),
        ({"learner.preset": "ppo"}, 64, (64, 2e-3)),
        ({"learner.learning_rate_scaling": "sqrt"}, 64, (32, 2e-3)),
        ({"learner.learning_rate": 3e-4}, 64, (32, 3e-4)),
    ],
)
def test_ppo_has_shorter_rollouts_with_many_simulators(settings, num_simulators, expected) -> None:
    learner = resolve_presets(load_job(None, settings), has_large_images=False, num_simulators=num_simulators).learner
    assert (learner.rollout_length, learner.scaled_learning_rate(num_simulators)) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, 0.005),
        ({"learner.preset": "ppo"}, 0.005),
        ({"learner.preset": "a2c"}, 0.01),
        ({"learner.entropy_coefficient": 0.01}, 0.01),
    ],
)
def test_entropy_bonus_of_ppo_is_shared_by_the_components_of_an_action(settings, expected) -> None:
    job = resolve_presets(load_job(None, settings), has_large_images=False, num_simulators=16, action_size=6)
    assert job.learner.entropy_coefficient == pytest.approx(expected)
    stored = parse_job(dump_job(job), "job.h5")
    assert resolve_presets(stored, has_large_images=False, num_simulators=64, action_size=1) == job


@pytest.mark.parametrize(
    ("settings", "has_large_images", "expected"),
    [
        ({}, False, 0.03),
        ({"learner.preset": "ppo"}, True, 0),
        ({"learner.preset": "a2c"}, False, 0),
        ({"learner.learning_rate": 3e-3}, False, 0.03),
        ({"learner.learning_rate": 3e-3, "learner.max_kl": 0.01}, False, 0.01),
    ],
)
def test_only_the_learning_rate_of_ppo_on_vectors_is_limited(settings, has_large_images, expected) -> None:
    job = resolve_presets(load_job(None, settings), has_large_images=has_large_images, num_simulators=16)
    assert job.learner.max_kl == expected


def test_stored_run_without_a_limit_on_the_kl_divergence_gets_none() -> None:
    stored = resolve_presets(load_job(), has_large_images=False, num_simulators=16)
    earlier = parse_job(dump_as_0_1(stored, "max_kl"), "job.h5")
    assert resolve_presets(earlier, has_large_images=False, num_simulators=16).learner.max_kl == 0


def test_a2c_keeps_its_rollouts_with_many_simulators() -> None:
    learner = resolve_presets(load_job("quick-start"), has_large_images=True, num_simulators=64).learner
    assert (learner.preset, learner.rollout_length, learner.learning_rate_scaling) == ("a2c", 5, "sqrt")


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, ("ppo-soap", 64, 0.5)),
        ({"learner.optimizer": "adam"}, ("ppo", 64, 0.5)),
        ({"network.recurrent": "gru"}, ("ppo", 64, 0.5)),
        ({"learner.preset": "ppo-1.0"}, ("ppo-1.0", 64, 1.0)),
        ({"learner.preset": "a2c"}, ("a2c", 32, 0.5)),
    ],
)
def test_continuous_actions_have_their_own_defaults(settings, expected) -> None:
    job = resolve_presets(load_job("hopper", settings), has_large_images=False, num_simulators=16, is_continuous=True)
    assert (job.learner.preset, job.learner.rollout_length, job.learner.initial_action_std) == expected
    assert job.learner.normalize_observations == "auto"


PONG = {"environment.id": "ALE/Pong-v5"}


@pytest.mark.parametrize(
    ("name", "settings", "preset"),
    [
        (None, PONG, "ppo"),
        (None, {"environment.id": "ALE/KungFuMaster-v5"}, "ppo"),
        (None, PONG | {"learner.optimizer": "adam"}, "ppo"),
        (None, PONG | {"learner.optimizer": "rmsprop"}, "ppo"),
        (None, {"seed": 5}, "ppo"),
        *((name, {}, "a2c") for name in ("quick-start", "pong", "pong-machado", "breakout", "qbert", "seaquest")),
        *((name, {}, "a2c") for name in ("space-invaders", "beam-rider")),
    ],
)
def test_large_images_are_learnt_by_ppo_unless_the_job_is_written_for_a2c(name, settings, preset) -> None:
    assert resolve_presets(load_job(name, settings), has_large_images=True, num_simulators=16).learner.preset == preset


@pytest.mark.parametrize(
    ("settings", "num_ranks", "momentum"),
    [
        ({}, 1, 0.6),
        ({}, 64, 0.6),
        ({"gossip.method": "allreduce"}, 16, 0.6),
        ({"learner.rmsprop_momentum": 0}, 16, 0),
    ],
)
@pytest.mark.parametrize("name", ["pong", "half-cheetah"])
def test_momentum_of_a2c_is_the_same_for_all_methods_and_ranks(name, settings, num_ranks, momentum) -> None:
    job = load_job(name, settings)
    job = resolve_presets(job, has_large_images=name == "pong", num_simulators=job.num_simulators(num_ranks))
    assert job.learner.rmsprop_momentum == momentum


@pytest.mark.parametrize(
    ("name", "settings", "expected"),
    [
        *((name, {}, (1e-6, 100)) for name in ("quick-start", "pong", "breakout", "qbert", "seaquest", "beam-rider")),
        ("space-invaders", {"gossip.method": "allreduce"}, (1e-6, 100)),
        ("pong", {"learner.warm_up_updates": 0}, (1e-5, 0)),
        ("pong", {"learner.center_images": False}, (1e-5, 0)),
        ("pong", {"learner.optimizer": "rmsprop-tf"}, (1e-5, 0)),
        ("pong-ppo", {}, (1e-5, 0)),
    ],
)
def test_rmsprop_on_centered_images_has_a_warm_up_and_a_small_epsilon(name, settings, expected) -> None:
    learner = resolve_presets(load_job(name, settings), has_large_images=True, num_simulators=64).learner
    assert (learner.rmsprop_epsilon, learner.warm_up_updates) == expected


@pytest.mark.parametrize(
    ("name", "learner", "schedule"),
    [
        ("pong", {}, "inverse-sqrt"),
        ("pong", {"warm_up_updates": 0}, "inverse-sqrt"),
        ("pong", {"learning_rate_schedule": "constant"}, "constant"),
        ("pong", {"center_images": False}, "constant"),
        ("pong-ppo", {"decay_after_env_steps": 0}, "linear"),
        ("pong", {"center_images": False, "decay_after_env_steps": 5}, "inverse-sqrt"),
    ],
)
def test_late_decay_is_a_schedule_that_does_not_depend_on_the_warm_up(name, learner, schedule) -> None:
    job = resolve_presets(load_job(name, {"learner": learner}), has_large_images=True, num_simulators=64)
    assert job.learner.learning_rate_schedule == schedule


@pytest.mark.parametrize(
    ("schedule", "decay", "expected"),
    [("constant", 0, "constant"), ("constant", 5, "inverse-sqrt"), ("linear", 5, "linear")],
)
def test_job_of_1_4_keeps_its_decay_and_its_single_round(schedule, decay, expected) -> None:
    text = f"version = 4\n[learner]\nlearning_rate_schedule = '{schedule}'\ndecay_after_env_steps = {decay}"
    job = parse_job(text, "job.h5")
    assert (job.learner.learning_rate_schedule, job.gossip.rounds) == (expected, 1)


@pytest.mark.parametrize(
    ("name", "settings", "kind"),
    [
        *((name, {}, "cnn-lean") for name in ("quick-start", "pong", "pong-machado", "breakout", "qbert", "seaquest")),
        *((name, {}, "cnn-lean") for name in ("space-invaders", "beam-rider")),
        ("pong", {"network.kind": "cnn-small"}, "cnn-small"),
        ("pong-ppo", {}, "auto"),
        (None, {"environment.id": "support.image_envs:Corners", "learner.preset": "a2c"}, "auto"),
    ],
)
def test_a2c_on_atari_takes_the_lean_network(name, settings, kind) -> None:
    assert resolve_presets(load_job(name, settings), has_large_images=True, num_simulators=16).network.kind == kind


@pytest.mark.parametrize("name", ["pong", "quick-start"])
@pytest.mark.parametrize("kind", ["cnn", "auto"])
def test_run_of_1_3_keeps_network_and_optimizer_under_the_name_of_its_job(name, kind) -> None:
    problem = {"has_large_images": True, "num_simulators": 64}
    settings = {"network.kind": kind, "learner.rmsprop_momentum": 0.9, "learner.warm_up_updates": 0}
    settings |= {"learner.learning_rate_schedule": "constant", "learner.decay_after_env_steps": 0, "gossip.rounds": 1}
    stored = resolve_presets(load_job(name, settings), **problem)
    text = dump_without(stored, "version", "warm_up_updates", "decay_after_env_steps", "rounds")
    stored_now = parse_job("version = 3\n" + text, "job.h5")
    resumed = resolve_presets(take_stored_settings(load_job(name), stored_now), **problem)
    assert flatten_settings(resumed) == flatten_settings(stored)


@pytest.mark.parametrize("preset", ["auto", "ppo"])
def test_ppo_has_its_own_defaults_for_large_images(preset) -> None:
    job = load_job(None, PONG | {"learner.preset": preset, "learner.num_minibatches": 8})
    # A submitted job is written and read again before its preset is resolved.
    job = parse_job(dump_job(job, only_given=True), "job.toml")
    learner = resolve_presets(job, has_large_images=True, num_simulators=16).learner
    assert (
        learner.model_dump().items()
        >= (DEFAULTS["ppo", "large images"] | {"num_minibatches": 8, "optimizer": "adam"}).items()
    )


@pytest.mark.parametrize(
    ("settings", "num_simulators", "expected"),
    [
        ({}, 16, (32, 4, 1.2e-3)),
        ({}, 64, (32, 8, 2**0.5 * 1.2e-3)),
        ({}, 256, (32, 16, 2.4e-3)),
        ({}, 4096, (32, 16, 2.4e-3)),
        ({"learner.num_minibatches": 8}, 256, (32, 8, 2.4e-3)),
        ({"learner.learning_rate": 3e-4}, 256, (32, 16, 3e-4)),
        ({"learner.rollout_length": 8}, 64, (8, 4, 2.4e-3)),
        ({"network.recurrent": "gru"}, 64, (32, 4, 2.4e-3)),
    ],
)
def test_ppo_on_large_images_has_more_minibatches_with_many_simulators(settings, num_simulators, expected) -> None:
    job = load_job(None, PONG | settings)
    learner = resolve_presets(job, has_large_images=True, num_simulators=num_simulators).learner
    chosen = (learner.rollout_length, learner.num_minibatches, learner.scaled_learning_rate(num_simulators))
    assert chosen == pytest.approx(expected)


@pytest.mark.parametrize("has_large_images", [False, True])
@pytest.mark.parametrize("num_simulators", [4, 16, 256])
def test_typing_a_default_changes_nothing(has_large_images, num_simulators) -> None:
    problem = {"has_large_images": has_large_images, "num_simulators": num_simulators, "action_size": 3}
    expected = resolve_presets(load_job(), **problem)
    for key, value in flatten_settings(expected).items():
        if key == "environment.id" or (key.startswith("learner.") and not re.search("preset|rmsprop", key)):
            assert resolve_presets(load_job(None, {key: value}), **problem) == expected, key


def test_job_that_names_auto_fits_its_own_run() -> None:
    job = load_job(None, {"learner.preset": "auto"})
    stored = resolve_presets(job, has_large_images=False, num_simulators=16)
    assert take_stored_settings(job, stored) == stored


@pytest.mark.parametrize("settings", [{}, {"learner.preset": "ppo"}, {"learner.optimizer": "adam"}])
def test_value_factor_needs_soap(settings) -> None:
    factor = {"learner.soap_value_factor": 2.0}
    assert load_job(None, settings | factor | SOAP).learner.soap_value_factor == 2
    with pytest.raises(UserError, match="soap_value_factor"):
        load_job(None, settings | factor)
