"""Short steps at first (`learner.warm_up_messages`, `learner.warm_up_updates`), and late in a run."""

import pytest
from support.learners import start_learner

from galampi.job import load_job, resolve_presets

A2C = {"preset": "a2c", "learning_rate": 0.002, "warm_up_messages": 0}


def start(num_ranks, **settings):
    settings = {f"learner.{key}": each for key, each in ({"max_kl": 0} | settings).items()}
    job = load_job(None, {"environment.id": "Pendulum-v1", **settings})
    return start_learner(resolve_presets(job, has_large_images=False, num_simulators=16), num_ranks=num_ranks)


def take_step(learner, collector):
    learner.compute_gradient(next(learner.minibatches(collector.collect()[0])))
    learner.apply_gradient(learner.learning_rate(0))
    return learner.step_norm


@pytest.mark.parametrize(("preset", "factor"), [("a2c", 1), ("ppo-soap", 1), ("ppo", 1), ("ppo-1.0", 4)])
def test_rank_without_messages_steps_like_a_single_learner(preset, factor):
    epsilon = {"rmsprop_epsilon": 1e-20} if preset == "a2c" else {"adam_epsilon": 1e-12}
    single, of_many = (take_step(*start(num_ranks, preset=preset, **epsilon)) for num_ranks in (1, 16))
    assert of_many == pytest.approx(factor * single, rel=0.01)


@pytest.mark.parametrize(
    ("num_messages", "beta2", "share"), [(50, 0.999, 0.625), (100, 0.999, 1), (300, 0.999, 1), (100, 0.95, 1)]
)
def test_rate_grows_with_messages_and_is_resumed(num_messages, beta2, share):
    (learner, collector), (resumed, _) = (start(16, learning_rate=0.002, adam_beta2=beta2) for _ in range(2))
    for _ in range(num_messages):
        learner.compare_gradient(resumed.message)
    take_step(learner, collector)
    resumed.load_state(learner.state())
    assert resumed.learning_rate(0) == learner.learning_rate(0) == pytest.approx(0.002 * share)


@pytest.mark.parametrize("num_ranks", [1, 4])
@pytest.mark.parametrize(("num_updates", "share"), [(0, 0), (5, 0.25), (20, 1), (50, 1)])
def test_rate_grows_with_the_updates_of_all_ranks(num_ranks, num_updates, share):
    learner, _ = start(num_ranks, **A2C, rollout_length=5, warm_up_updates=20)
    fraction_done = num_updates * num_ranks * 16 * 5 / load_job(None).total_env_steps
    assert learner.learning_rate(fraction_done) == pytest.approx(0.002 * share)


@pytest.mark.parametrize(("num_ranks", "num_policies"), [(1, 1), (4, 1), (4, 4)])
@pytest.mark.parametrize(("env_steps", "share"), [(500, 1), (1000, 1), (4000, 0.5), (16_000, 0.25)])
def test_rate_falls_with_the_env_steps_of_its_policy(num_ranks, num_policies, env_steps, share):
    settings = A2C | {"learning_rate_scaling": "none", "decay_after_env_steps": 1000}
    job = load_job(None, {"environment.id": "Pendulum-v1", "learner": settings, "total_env_steps": 100_000})
    job, num_simulators = resolve_presets(job, has_large_images=False, num_simulators=16), 16 * num_ranks
    learner, _ = start_learner(job, num_ranks=num_ranks, total_simulators=num_simulators // num_policies)
    assert learner.learning_rate(env_steps * num_policies / 100_000) == pytest.approx(0.002 * share)
