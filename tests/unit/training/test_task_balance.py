"""Every task counts the same: the weights of simulators and ranks, the draws of a buffer, and clipping."""

import numpy as np
import pytest
from support.sites import site_learner

from galampi.learning.clipped_norm import ClippedNorm
from galampi.learning.flat_vector import FlatVector
from galampi.training.task_balance import weigh_tasks


@pytest.mark.parametrize(
    ("method", "tasks_of_ranks", "of_simulators", "of_rank", "keeps_pace"),
    [
        ("push-sum", [[0, 0, 1], [0, 1, 1]], [0.75, 0.75, 1.5], 1, False),
        ("push-sum", [[0, 0], [1, 1]], None, 1, True),
        ("push-sum", [[0], [1], [0]], None, 0.75, True),
        ("allreduce", [[1], [0], [0]], None, 1.5, False),
        ("none", [[0], [1], [0]], None, 1, False),
    ],
)
def test_weights_give_each_task_the_same_sum(method, tasks_of_ranks, of_simulators, of_rank, keeps_pace):
    learner = site_learner(gossip__method=method)
    assert weigh_tasks(learner, tasks_of_ranks, 0) == keeps_pace
    assert learner.rank_weight == of_rank
    np.testing.assert_array_equal(learner.simulator_weights, of_simulators)


@pytest.mark.parametrize(
    ("target", "changes", "num_ranks", "keeps_pace"),
    [
        ("{simulator}", {}, 2, True),
        ("{simulator}", {"learner__preset": "replay"}, 2, True),
        ("{simulator}", {"environment__tasks": [{}, {}]}, 2, True),
        ("{simulator}", {"gossip__method": "allreduce"}, 2, False),
        ("{simulator}", {}, 1, False),
        (0.5, {}, 2, False),
    ],
)
def test_ranks_with_numbered_simulators_keep_pace(target, changes, num_ranks, keeps_pace):
    settings = {"environment__tasks": [], "environment__task_placement": "mixed"} | changes
    learner = site_learner(environment__kwargs={"target": target}, **settings)
    assert weigh_tasks(learner, [[0, 1] if settings["environment__tasks"] else [0, 0]] * num_ranks, 0) == keeps_pace


@pytest.mark.parametrize(("shares", "keeps_pace", "drawn"), [(True, False, 0.5), (False, True, 0)])
def test_buffer_draws_the_tasks_that_a_rank_learns_equally_often(shares, keeps_pace, drawn):
    learner = site_learner(learner__preset="replay", learner__buffer_size=100, gossip__share_transitions=shares)
    assert weigh_tasks(learner, [[0], [1]], 0) == keeps_pace
    rows = np.zeros(250, learner.experience.transition_type)
    rows["task"][::50] = rows["reward"][::50] = 1
    rows["terminated"] = True
    for part in np.split(rows, 10):
        learner.experience.buffer.add({name: part[name] for name in rows.dtype.names})
        rewards = learner.experience.buffer.sample(4000).rewards
    assert rewards.mean() == pytest.approx(drawn, abs=0.03)


def test_ranks_clip_by_the_same_norm_though_their_gradients_differ_in_size():
    common = np.zeros((2, 1), np.float32)
    ranks = [ClippedNorm(FlatVector({}), own) for own in common]
    for _ in range(200):
        norms = [clipped(norm) for clipped, norm in zip(ranks, (1.0, 7.0), strict=True)]
        common[:] = common.mean()
    assert norms == pytest.approx([5, 5], rel=0.01)
