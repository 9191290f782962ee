"""Reads spaces and masks from a run's environment, because runs of earlier releases do not record them."""

import logging
from contextlib import closing, suppress
from typing import Any

import gymnasium as gym

from galampi.environments.backends.players import players_of
from galampi.environments.make_env import is_batched, make_environment, make_vector_environment
from galampi.environments.simulators import Spaces, spaces_of_policy
from galampi.environments.spaces.part_names import describe_parts, has_bounds, match_parts
from galampi.errors import USER_CODE_ERRORS
from galampi.job import EnvironmentSettings, Job, import_modules

log = logging.getLogger(__name__)


def make_any_environment(environment: EnvironmentSettings) -> Any:
    """Create the single or the vector environment of a job; raise UserError if that fails."""
    return make_vector_environment(environment) if is_batched(environment) else make_environment(environment)


def single_spaces(env: Any) -> Spaces:
    """Return the observation space and the action space of one simulator of any environment, or of one player."""
    if players := players_of(env, "env is a " + type(env).__name__):
        return env.observation_space(players[0]), env.action_space(players[0])
    if isinstance(env, gym.vector.VectorEnv):
        return env.single_observation_space, env.single_action_space
    return env.observation_space, env.action_space


def recover_parts(job: Job, parts: str = "") -> str:
    """Return the recorded `parts` if they are complete, and else `describe_parts` of the job's environment.

    If that cannot be created, warn and return `parts`.
    """
    if has_bounds(parts):
        return parts
    try:
        import_modules(job.for_playing)
        with closing(make_any_environment(job.environment)) as env:
            observation_space, action_space = spaces_of_policy(job.environment, *single_spaces(env))
            return describe_parts(match_parts(parts, observation_space, action_space), action_space)
    except USER_CODE_ERRORS as error:
        log.warning(
            "%s those of training; this cannot be checked, because the run does not record them and its environment "
            "cannot be created: %s",
            "the bounds of the spaces must be" if parts else "the bounds, and the order of a Dict's keys, must be",
            error,
        )
        return parts


def gives_masks(env: Any) -> bool:
    """Return whether an environment with discrete actions has a mask in the info of a reset; False if that fails."""
    with suppress(*USER_CODE_ERRORS):
        return not isinstance(single_spaces(env)[1], gym.spaces.Box) and "action_mask" in env.reset(seed=0)[1]
    return False
