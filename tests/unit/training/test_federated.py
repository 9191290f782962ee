"""The transitions and parameters that stay on their rank."""

from pathlib import Path

import numpy as np
import pytest
from support.sites import site_job, site_learner

from galampi.errors import UserError
from galampi.job.shipped_files import JOBS
from galampi.job.task_placement import check_local_placement
from galampi.results.transitions import StoredFile
from galampi.training.checkpoints.start import Start
from galampi.training.transition_store import divide_files

PRIVATE, WITHOUT_TASKS = {"gossip__share_transitions": False}, {"environment__tasks": []}
WITHOUT_TASKS["environment__task_placement"] = "mixed"
MIXED = {"environment__task_placement": "mixed"}


@pytest.mark.parametrize(
    ("changes", "written", "tasks_of_ranks", "dealt", "loaded"),
    [
        (WITHOUT_TASKS, [(0,), (0,)], [set(), set()], [], [{0: (0,)}, {1: (0,)}]),
        (WITHOUT_TASKS, [(0,), (0,)], [set()], [0, 1], [{}]),
        (WITHOUT_TASKS | PRIVATE, [(0,), (0,)], [set()], [], [{0: (0,)}]),
        (WITHOUT_TASKS | PRIVATE, [(0,)], [set(), set()], [], [{0: (0,)}, {}]),
        (PRIVATE, [(0,), (1,), (0,)], [{0}, {1}, {0}], [], [{0: (0,)}, {1: (1,)}, {2: (0,)}]),
        (PRIVATE, [(0,), (1,), (0,)], [{0}, {1}], [], [{0: (0,), 2: (0,)}, {1: (1,)}]),
        (MIXED, [(0, 1)], [{0, 1}, {0, 1}], [0], [{}, {}]),
        (PRIVATE, [(0, 1)], [{0}, {1}], [], [{0: (0,)}, {0: (1,)}]),
        (PRIVATE | {"environment__task_placement": "mixed"}, [(0, 1), (0, 1)], [{0, 1}], [], [{0: (0, 1)}]),
    ],
)
def test_resume_gives_a_rank_its_own_transitions_or_those_of_its_tasks(changes, written, tasks_of_ranks, dealt, loaded):
    job, start = site_job(gossip__method="allreduce", **changes), Start()
    start.num_ranks_changed = len(written) != len(tasks_of_ranks)
    files = [StoredFile(Path(f"start-0000-rank-{k:04d}.h5"), k, 0, tasks=tasks) for k, tasks in enumerate(written)]
    for rank, expected in enumerate(loaded):
        common, own = divide_files(files, job, start, tasks_of_ranks, rank)
        assert [file.num_env_steps for file in common] == dealt
        assert {file.num_env_steps: file.tasks for file in own} == expected


@pytest.mark.parametrize(
    ("changes", "ending", "is_dealt"),
    [
        (WITHOUT_TASKS | PRIVATE, "rank-000", False),
        (MIXED | PRIVATE, "rank-000", False),
        (WITHOUT_TASKS, "rank-000", True),
        (MIXED, "rank-000", True),
        (WITHOUT_TASKS | PRIVATE, "00000", True),  # Running numbers, as up to galampi 1.3.
    ],
)
def test_copied_transitions_stay_with_their_rank_if_they_are_private(changes, ending, is_dealt):
    job = site_job(gossip__method="allreduce", **changes)
    files = [StoredFile(Path(f"from-0000-{ending}{k}.h5"), 1, 1) for k in range(3)]
    for rank in range(2):
        expected = (files, []) if is_dealt else ([], [files[rank]])
        assert divide_files(files, job, Start(), [{0, 1}, {0, 1}], rank) == expected


@pytest.mark.parametrize(
    ("changes", "num_copies"),
    [
        ({}, 2),  # The parameters, and the mean square.
        ({"learner__preset": "ppo", "learner__optimizer": "torch.optim:Adam"}, 3),
        ({"learner__preset": "ppo-soap"}, 2),
        ({"learner__preset": "replay"}, 2),
        ({"learner__preset": "model"}, 2),
    ],
)
def test_message_hides_exactly_the_local_parameters_and_their_moments(changes, num_copies):
    learner = site_learner(gossip__local=["policy"], **changes)
    learner.message[:] = learner.gradient[:] = 1
    head, vector = learner.policy.network.policy, learner.policy.vector
    with vector.local.hidden():
        assert not vector.views[head.weight].any() and not vector.views[head.bias].any()
        assert (learner.message == 0).sum() == 9 * num_copies and (learner.gradient == 0).sum() == 9
        np.testing.assert_array_equal(np.flatnonzero(learner.z == 0), learner.policy.local_indices)
    assert learner.message.all() and learner.gradient.all()


def test_target_network_keeps_its_copy_of_a_local_head(monkeypatch):
    import gymnasium as gym
    from support.sites import Site

    monkeypatch.syspath_prepend(JOBS)
    monkeypatch.setattr(Site, "action_space", gym.spaces.Discrete(2))
    learner = site_learner(learner__preset="dqn:DoubleDQN", gossip__local=["policy.w*"])
    heads = (each.network.policy.weight for each in (learner.module.policy, learner.module.target))
    assert set(learner.policy.vector.local.spans) == set(heads)


@pytest.mark.parametrize(
    ("changes", "num_ranks", "message"),
    [
        (
            {"gossip__local": ["policy", "head"]},
            2,
            "has 'head', which matches no parameter; .* policy.weight, policy.b",
        ),
        ({"gossip__local": ["policy"]} | WITHOUT_TASKS, 2, "environment.tasks is not set"),
        ({"gossip__local": ["*"]}, 2, "matches all parameters"),
        ({"gossip__local": ["policy"]}, 1, "the number of ranks is 1; must be at least 2"),
        ({"gossip__local": ["policy"], "environment__task_placement": "mixed"}, 2, "must be 'by-rank'"),
        ({"gossip__local": ["policy"], "gossip__method": "none"}, 2, "averages nothing"),
    ],
)
def test_bad_local_parameters_are_refused(changes, num_ranks, message):
    with pytest.raises(UserError, match=message):
        check_local_placement(site_learner(**changes).policy.job, num_ranks)
