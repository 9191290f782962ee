"""Chooses the actions of an evaluation with a stored policy."""

from collections.abc import Mapping, Sequence

import numpy as np

from galampi.environments import Simulators
from galampi.environments.backends.atari import life_loss_ends_return
from galampi.environments.spaces.part_names import match_parts
from galampi.learning.policy import TrainablePolicy
from galampi.policies.actor import Actor, make_policy
from galampi.policies.play_episodes import Choose
from galampi.policies.stored_policy import StoredPolicy
from galampi.results.job_file import Attribute


class Player:
    """Plays each task with its own policy, if it has one. Builds each network once, from the spaces of a batch.

    Attributes:
        description: Settings of the last batch of simulators.
    """

    def __init__(self, stored: StoredPolicy, action_seed: int, task_names: Sequence[str | None] = ()) -> None:
        """`task_names` has the run's name for each task of the simulators, or None for a task that it does not know."""
        self._stored, self._action_seed = stored, action_seed
        self._of_tasks = [stored.for_task(name) for name in task_names or [None]]
        self._policies: dict[StoredPolicy, TrainablePolicy] = {}
        self.description: Mapping[str, Attribute] = {}

    def build(self, simulators: Simulators) -> TrainablePolicy:
        """Return the policy for the task of a batch; raise UserError if it does not fit the simulators."""
        if (own := self._of_tasks[simulators.tasks[0]]) not in self._policies:
            observation_space = match_parts(self._stored.parts, *simulators.spaces())
            self._policies[own] = make_policy(own, observation_space, simulators.spaces()[1], self._action_seed)
        return self._policies[own]

    def choose_for(self, simulators: Simulators, first: int, *, is_greedy: bool) -> Choose:
        """Return a function that acts by the policy."""
        # Old runs do not record the order of Dict keys; all batches then use the order of the first.
        simulators.match_parts(self._stored.parts or str(self.description.get("parts", "")))
        self.description, environment = simulators.description, self._stored.job.environment
        actor = Actor(self.build(simulators), simulators.num_envs, is_greedy=is_greedy)
        # In training a lost life may end the return, which also resets the hidden state.
        resets_on_life_loss = life_loss_ends_return(environment, self._stored.job.rollouts.life_ends_return)

        def choose(observations: np.ndarray, life_lost: np.ndarray, playing: np.ndarray) -> np.ndarray:
            return actor(observations, simulators.masks, life_lost if resets_on_life_loss else None)

        return choose
