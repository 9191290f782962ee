"""Creates the learner that a job asks for."""

from typing import Any

from galampi.environments.simulators import Spaces
from galampi.job import Job
from galampi.learning.learner import BaseLearner
from galampi.learning.off_policy.learner import OffPolicyLearner
from galampi.learning.on_policy.learner import OnPolicyLearner


def make_learner(
    job: Job,
    spaces: Spaces,
    *,
    action_seed: int | tuple[int, ...] = 0,
    num_ranks: int = 1,
    device: str = "cpu",
    precision: str = "float32",
) -> BaseLearner[Any]:
    """Return the learner of one of `num_ranks` ranks, for a job that `resolve_job` has completed."""
    if job.is_replay:
        return OffPolicyLearner(job, *spaces, seed=job.seed, action_seed=action_seed, num_ranks=num_ranks)
    return OnPolicyLearner(
        job,
        *spaces,
        total_simulators=job.num_simulators(num_ranks),
        seed=job.seed,
        action_seed=action_seed,
        device=device,
        precision=precision,
        num_ranks=num_ranks,
    )
