"""Lets every task count the same, however many simulators it has, and however fast they are."""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from mpi4py import MPI

from galampi.gossip.waiting import Waiting
from galampi.learning.learner import BaseLearner

MAX_LEAD = 4
"""Number of updates by which a rank may be ahead of the slowest one, if they have different tasks or numbers."""


def weigh_tasks(learner: BaseLearner[Any], tasks_of_ranks: Sequence[Sequence[int]], rank: int) -> bool:
    """Set a learner's weights from the task of each simulator of each rank. Return whether ranks must keep `Pace`.

    A rank that sees all tasks, or learns alone, weighs its own tasks equally. Its speed then favours no task. But
    simulators that get their numbers may all differ, and no rank has those of another.
    """
    job = learner.policy.job
    own, num_tasks = np.array(tasks_of_ranks[rank]), len(job.environment.tasks)
    # With other methods, and in a repeatable job, the ranks wait for each other anyway.
    may_lead = len(tasks_of_ranks) > 1 and job.gossip.traits.gossips and not job.gossip.repeatable
    if not num_tasks:
        return may_lead and job.environment.is_numbered
    has_all_transitions = learner.experience is not None and job.gossip.relays_transitions
    is_balanced = has_all_transitions or all(len(set(tasks)) == num_tasks for tasks in tasks_of_ranks)
    counted = own if is_balanced or not job.gossip.traits.one_policy else np.concatenate(tasks_of_ranks)
    weights = len(counted) / len(set(counted)) / np.bincount(counted)[own]
    learner.rank_weight = float(weights.mean())
    if learner.experience:
        shares = np.ones(num_tasks) if has_all_transitions else np.bincount(own, weights, num_tasks)
        learner.experience.set_tasks(own, shares)
    elif np.ptp(weights):
        learner.simulator_weights = (weights / weights.mean()).astype(np.float32)
    return may_lead and (job.environment.is_numbered or not is_balanced)


class Pace:
    """Lets a rank wait while it is `MAX_LEAD` updates ahead of another, so that all learn at the same rate.

    Each update enters a barrier without waiting, and waits for the barrier of an earlier update. Messages could not
    carry this news, because a rank that waits sends none.
    """

    def __init__(self, comm: MPI.Intracomm, gives_up: Callable[[float, float], bool]) -> None:
        """Collective over comm; `gives_up` is that of `Waiting`."""
        self._comm, self._waiting = comm.Dup(), Waiting(gives_up, 1)
        self._barriers, self._num_updates = deque[MPI.Request](), 0

    def may_update(self, must_stop: Callable[[], bool]) -> bool:
        """Wait for the next update's turn; return False if the job stops first. Raise LostRankError as `Waiting`."""
        self._waiting.begin_step()
        self._barriers.append(self._comm.Ibarrier())
        self._num_updates += 1
        if len(self._barriers) > MAX_LEAD:
            self._waiting.until(lambda: self._barriers[0].Test() or must_stop())
            if self._barriers[0]:  # A finished request is null.
                return False
            self._barriers.popleft()
        return True

    def close(self, comm: MPI.Intracomm) -> None:
        """Finish the barriers that only some ranks have entered. Collective over comm."""
        num_missing = comm.allreduce(self._num_updates, MPI.MAX) - self._num_updates
        MPI.Request.Waitall([*self._barriers, *(self._comm.Ibarrier() for _ in range(num_missing))])
        self._comm.Free()
