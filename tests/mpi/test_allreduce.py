import numpy as np
import pytest


@pytest.mark.slow(ranks=[1, 2])
@pytest.mark.mpi(ranks=[1, 2, 3])
def test_allreduce_averages_gradients_by_samples(comm) -> None:
    """Rank r has r + 1 samples whose mean gradient is (r, 1)."""
    from galampi.gossip.allreduce import AllReduce

    allreduce = AllReduce(comm)
    gradient = np.array([comm.rank, 1], dtype=np.float32)
    allreduce.average(gradient, weight=comm.rank + 1, progress=10 * comm.rank, stop=comm.rank == 2)
    # 1 rank: 0; 2 ranks: (0 + 2 * 1) / 3; 3 ranks: (0 + 2 * 1 + 3 * 2) / 6.
    expected = {1: 0, 2: 2 / 3, 3: 8 / 6}[comm.size]
    np.testing.assert_allclose(gradient, [expected, 1], rtol=1e-6)
    np.testing.assert_array_equal(allreduce.progress, 10 * np.arange(comm.size))
    assert allreduce.stop == (comm.size == 3)


@pytest.mark.one_mpi
@pytest.mark.mpi(ranks=[1])
def test_allreduce_passes_typical_update_time_to_gives_up(comm, monkeypatch) -> None:
    """The first update counts, and a single stall does not."""
    from types import SimpleNamespace

    from galampi.gossip import waiting
    from galampi.gossip.allreduce import AllReduce

    now_s = [0.0]
    monkeypatch.setattr(waiting, "time", SimpleNamespace(monotonic=lambda: now_s[0], sleep=lambda _: None))

    class Slow:
        """A request whose first `Test` returns False."""

        def __init__(self, request) -> None:
            self.request, self.asked = request, False

        def Test(self) -> bool:  # noqa: N802
            if not self.asked:
                self.asked = True
                return False
            return bool(self.request.Test())

    slow = SimpleNamespace(
        size=1,
        rank=0,
        Iallgather=lambda *buffers: Slow(comm.Iallgather(*buffers)),
        Iallreduce=lambda *buffers: Slow(comm.Iallreduce(*buffers)),
    )
    own_s = []
    averaging = AllReduce(slow, lambda waited_s, own: own_s.append(own) or False)
    for took_s in (200, 200, 9000, 200):
        now_s[0] += took_s
        averaging.average(np.zeros(2, np.float32), weight=1, progress=1, stop=False)
    # Each update calls the callback twice, once for each collective.
    assert own_s == [200] * 8


@pytest.mark.slow(ranks=[2])
@pytest.mark.mpi(ranks=[2, 3])
def test_algorithm_1_averages_with_the_predecessor(comm) -> None:
    """On the ring every rank averages itself with its predecessor: (z_r + z_(r-1)) / 2."""
    from galampi.gossip import Mailboxes, ring
    from galampi.gossip.averaging import UniformAverage

    z = np.full(5, comm.rank, dtype=np.float32)
    mailboxes = Mailboxes(comm, ring(comm.size), z.size)
    assert mailboxes.push(0, z, weight=0.0, update=1, time_s=0.0) is z
    while not (waiting := mailboxes.poll()):
        pass
    assert UniformAverage().receive(z, waiting, round_edges=[0]) == [0]
    np.testing.assert_array_equal(z, (comm.rank + (comm.rank - 1) % comm.size) / 2)
    mailboxes.free()


def rollout(learner, observations, **rows):
    """Build the rollout that a learner's network makes of a batch."""
    from galampi.learning.rollouts.rollout import Rollout

    activations = learner.policy.trunk.new_activations(*observations.shape[:2])
    for row, observation in zip(activations[0], observations, strict=True):
        learner.policy.trunk.encode(observation, row)
    values = [learner.policy.forward([layer[t] for layer in activations])[1] for t in range(len(observations))]
    return Rollout(observations, activations, values=np.stack(values), **rows)


@pytest.mark.one_mpi
@pytest.mark.more
@pytest.mark.mpi(ranks=[3])
def test_allreduce_matches_one_learner_with_the_joint_batch(comm) -> None:
    """The ranks have unequal numbers of valid rows; the reference learner sees all rows."""
    import gymnasium as gym
    import torch
    from support.learners import on_policy_learner

    from galampi.gossip.allreduce import AllReduce
    from galampi.job import Job

    torch.set_num_threads(1)
    num_steps, num_envs, num_actions = 5, 4, 3
    learners = [
        on_policy_learner(
            Job(environment={"id": "ALE/Pong-v5"}),  # Rewards are then clipped, and not normalised.
            gym.spaces.Box(-np.inf, np.inf, (6,), np.float32),
            gym.spaces.Discrete(num_actions),
            total_simulators=num_envs * comm.size,
            seed=1,
            action_seed=comm.rank,
            device="cpu",
            precision="float32",
        )
        for _ in range(2)
    ]
    shared, whole = learners
    allreduce = AllReduce(comm)
    random = np.random.default_rng(1)
    tolerance = 0.0

    for _ in range(5):
        shape = (num_steps, num_envs * comm.size)
        batch = {
            "observations": random.normal(size=(num_steps + 1, shape[1], 6)).astype(np.float32),
            "actions": random.integers(0, num_actions, shape),
            "rewards": random.normal(size=shape).astype(np.float32),
            "terminated": random.random(shape) < 0.1,
            "truncated": np.zeros(shape, bool),
            "valid": random.random(shape) < 0.8,
        }
        part = slice(comm.rank * num_envs, (comm.rank + 1) * num_envs)
        own = rollout(shared, **{name: values[:, part].copy() for name, values in batch.items()})
        shared.compute_gradient(next(shared.minibatches(own)))
        allreduce.average(shared.gradient, own.num_valid, progress=0, stop=False)
        whole.compute_gradient(next(whole.minibatches(rollout(whole, **batch))))
        # The summation order differs, so the rounding error scales with the terms and not with their sum.
        apart = np.abs(shared.gradient - whole.gradient).max()
        assert apart < 2e-5 * np.abs(whole.gradient).max()
        # RMSprop divides by the gradient's root mean square, which is as small as epsilon where the gradient vanishes.
        tolerance += 1e-3 * apart / Job().learner.rmsprop_epsilon
        for learner in learners:
            learner.apply_gradient(1e-3)
            learner.refresh()
    print(f"{np.abs(shared.z - whole.z).max()} of {tolerance} apart")
    np.testing.assert_allclose(shared.z, whole.z, rtol=1e-6, atol=tolerance)


@pytest.mark.one_mpi
@pytest.mark.mpi(ranks=[1])
def test_time_in_which_a_rank_was_stopped_is_not_waiting(comm, monkeypatch) -> None:
    """A rank that was suspended overnight cannot know how long the other ranks ran meanwhile."""
    from types import SimpleNamespace

    from galampi.errors import LostRankError
    from galampi.gossip import waiting
    from galampi.gossip.allreduce import AllReduce

    poll_times_s = [0.0]
    monkeypatch.setattr(waiting, "time", SimpleNamespace(monotonic=lambda: poll_times_s[-1], sleep=lambda _: None))

    def answer_after(*moments_s):
        def begin(*buffers):
            request, coming = comm.Iallgather(*buffers), [*moments_s]

            def test() -> bool:
                if coming:
                    poll_times_s.append(poll_times_s[-1] + coming.pop(0))
                    return False
                return bool(request.Test())

            return SimpleNamespace(Test=test)

        return begin

    def average(*moments_s) -> None:
        slow = SimpleNamespace(size=1, rank=0, Iallgather=answer_after(*moments_s), Iallreduce=comm.Iallreduce)
        gives_up = AllReduce(slow, lambda waited_s, own_s: waited_s > 60)
        gives_up.average(np.zeros(2, np.float32), weight=1, progress=1, stop=False)

    average(1.0, 30_000.0, 1.0)
    with pytest.raises(LostRankError, match="a rank has not answered for 61 s"):
        average(*[1.0] * 70)
