"""The names `galampi.learning.Learner` and `OnPolicyLearner`, with the arguments that earlier releases took."""

from typing import Any, Self

import gymnasium as gym

from galampi.accelerators.choose import Accelerated
from galampi.algorithms.on_policy import learner
from galampi.job import Job
from galampi.learning.backend import PLAIN
from galampi.learning.learner import Context


class Learner(learner.OnPolicyLearner):
    """The learner of A2C and PPO. Its other arguments are fields of `Context`."""

    def __init__(
        self,
        job: Job,
        observation_space: gym.Space[Any],
        action_space: gym.Space[Any],
        *,
        total_simulators: int,
        accelerates: bool = True,
        **others: Any,
    ) -> None:
        others.setdefault("backend", Accelerated() if accelerates else PLAIN)
        super().__init__(job, Context((observation_space, action_space), num_simulators=total_simulators, **others))

    @classmethod
    def create(cls, job: Job, context: Context) -> Self:
        """Return the learner for training. It has this class, so that a user's patch of `Learner` takes effect."""
        others = context._asdict()
        return cls(job, *others.pop("spaces"), total_simulators=others.pop("num_simulators"), **others)


OnPolicyLearner = Learner
