"""The estimate of r against the mean gradient of all ranks."""

from functools import partial

import gymnasium as gym
import numpy as np
import pytest
from support.learners import on_policy_learner

from galampi.algorithms.on_policy.step_rules.gradient_ratio import SKETCH_SIZE, GradientRatio
from galampi.environments import make_simulators
from galampi.job import load_job
from galampi.learning.rollouts.collector import RolloutCollector

zeros = partial(np.zeros, dtype=np.float32)


def true_ratio(gradients):
    """Return r of gradients [steps, ranks, P]."""
    return np.sqrt(np.square(np.mean(gradients, axis=1)).mean() / np.square(gradients).mean())


@pytest.mark.parametrize("correlation", [0.0, 0.1, 0.5])
@pytest.mark.parametrize("length", [100, 2000])
def test_estimate_is_the_ratio_of_random_gradients(correlation, length):
    rng = np.random.default_rng(0)
    shared, noise = (rng.normal(size=(300, num_ranks, length)) for num_ranks in (1, 4))
    gradients = np.sqrt(correlation) * shared + np.sqrt(1 - correlation) * noise
    own, sketches = np.zeros((2, length), np.float32), np.zeros((2, SKETCH_SIZE), np.float32)
    halves = [slice(0, length // 2), slice(length // 2, length)]
    sender, receiver = (GradientRatio(4, halves, sketches[k], 0.999, zeros(3), zeros) for k in range(2))
    for of_step in gradients:
        own[:] = of_step[:2]
        sender.measure(own[0], 1.0)
        receiver.receive(sketches[0])
        receiver.measure(own[1], 1.0)
    assert receiver.value == pytest.approx(true_ratio(gradients), rel=0.03)


def test_estimate_soon_forgets_the_first_gradients():
    """Before the values have their mean, all ranks have nearly the same gradient, and a long one."""
    gradients = np.random.default_rng(0).normal(size=(60, 2, 2000)).astype(np.float32)
    gradients[:5] = 3 * gradients[:5, :1]
    sketches = np.zeros((2, SKETCH_SIZE), np.float32)
    sender, receiver = (GradientRatio(16, [slice(0, 2000)], sketch, 0.99, zeros(3), zeros) for sketch in sketches)
    for of_sender, of_receiver in gradients:
        sender.measure(of_sender, 1.0)
        receiver.receive(sketches[0])
        receiver.measure(of_receiver, 1.0)
    assert receiver.value < 1.15 * 16**-0.5


def test_later_rounds_send_the_sketch_of_the_own_gradient():
    sketch = np.zeros(SKETCH_SIZE, np.float32)
    ratio = GradientRatio(4, [slice(0, 500)], sketch, 0.99, zeros(3), zeros)
    ratio.measure(np.arange(500, dtype=np.float32), 1.0)
    own = sketch.copy()
    sketch /= 2  # The mean with a message of zeros.
    ratio.receive(0 * own)
    assert own.any() and (sketch == own).all()


@pytest.mark.parametrize("num_envs", [1, 3, 5])
def test_estimate_is_right_for_few_simulators_a_rank(num_envs):
    """Four ranks have the same parameters, and do not move them."""
    settings = {"environment.num_envs": num_envs, "learner.max_grad_norm": 1e9, "learner.rmsprop_alpha": 0.999}
    settings["learner.optimizer"] = "rmsprop"
    settings["learner.pool_gradients"] = False  # It measures the ratio of the steps instead.
    job = load_job(None, {"environment.id": "CartPole-v1", "learner.normalize_returns": False, **settings})
    learners, collectors, gradients = [], [], []
    for rank in range(4):
        simulators = make_simulators(job.environment, seed=10 * rank, num_threads=1, life_ends_return=False)
        spaces = simulators.single_observation_space, simulators.single_action_space
        options = {"seed": 1, "action_seed": rank, "device": "cpu", "precision": "float32", "num_ranks": 4}
        learners.append(on_policy_learner(job, *spaces, total_simulators=4 * num_envs, **options))
        collectors.append(RolloutCollector(job, simulators, learners[-1].policy))
    for _ in range(600):  # The estimate averages the last quarter.
        gradients.append([])
        for rank, (learner, collector) in enumerate(zip(learners, collectors, strict=True)):
            learner.compute_gradient(next(learner.minibatches(collector.collect()[0])))
            gradients[-1].append(learner.gradient[: learner.parameters.size].copy())
            learner.compare_gradient(learners[rank - 1].message)
            learner.apply_gradient(0.0)
    expected = true_ratio(np.array(gradients))
    assert 0.55 < expected < 0.95
    assert [learner.gradient_ratio for learner in learners] == pytest.approx([expected] * 4, abs=0.04)


@pytest.mark.more
@pytest.mark.parametrize("recurrent", ["none", "gru"])
@pytest.mark.parametrize("optimizer", ["adam", "rmsprop"])
def test_policy_and_value_step_as_far_as_with_allreduce_if_ranks_agree_only_on_the_value(optimizer, recurrent):
    job = load_job(None, {"learner.optimizer": optimizer, "learner.max_grad_norm": 1e9, "network.recurrent": recurrent})
    spaces, rng = (gym.spaces.Box(-1, 1, (3,)), gym.spaces.Discrete(2)), np.random.default_rng(0)
    options = {"total_simulators": 16, "seed": 1, "action_seed": 1, "device": "cpu", "precision": "float32"}
    learners = [on_policy_learner(job, *spaces, num_ranks=num_ranks, **options) for num_ranks in (4, 4, 4, 4, 1)]
    names, sizes = zip(
        *((name, each.numel()) for name, each in learners[0].policy.network.named_parameters()), strict=True
    )
    of_value = np.repeat([name.startswith(("trunks.1", "recurrence.cells.1", "value")) for name in names], sizes)
    for _ in range(100):
        gradients = rng.normal(size=(4, len(of_value)))
        gradients[:, of_value] = 3 * gradients[0, of_value]
        before = np.array([learner.parameters for learner in learners])
        for learner, gradient in zip(learners, [*gradients, gradients.mean(0)], strict=True):
            learner.gradient[: len(gradient)] = gradient
            learner.compare_gradient(learners[0].message)
            learner.apply_gradient(0.01)
    steps = [learner.parameters for learner in learners] - before
    # Rank 0 only sends, so that the others compare gradients of the same step. Independent steps shrink in a mean.
    for part, share in ((of_value, 1), (~of_value, 4**-0.5)):
        assert share * np.linalg.norm(steps[1, part]) == pytest.approx(np.linalg.norm(steps[4, part]), rel=0.05)
    assert learners[1].step_norm == pytest.approx(np.linalg.norm(steps[1]), rel=1e-3)
