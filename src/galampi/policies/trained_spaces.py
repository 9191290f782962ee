"""Reads spaces and masks from a run's environment, because runs of earlier releases do not record them."""

import logging
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any, NamedTuple

import gymnasium as gym

from galampi.environments.backends.players import Players, players_of
from galampi.environments.find_players import is_batched
from galampi.environments.make_env import make_environment, make_vector_environment
from galampi.environments.simulators import Spaces, spaces_of_policy
from galampi.environments.spaces.match_policy_spaces import describe_parts, has_bounds, match_parts
from galampi.environments.workers.pool import call_in_own_process
from galampi.errors import USER_CODE_ERRORS
from galampi.job import EnvironmentSettings, Job, import_modules

log = logging.getLogger(__name__)


class Interface(NamedTuple):
    """The properties of an environment that a policy needs."""

    spaces: Spaces  # Of one simulator or agent.
    players: list[Any]
    autoreset_mode: Any = None  # Of a vector environment.
    gives_masks: bool = False


def interface_of(env: Any) -> Interface:
    """Return the interface of a single environment, a vector environment or a game."""
    if players := players_of(env, "env is a " + type(env).__name__):
        return Interface((env.observation_space(players[0]), env.action_space(players[0])), players)
    if isinstance(env, gym.vector.VectorEnv):
        players = env.unwrapped.players if isinstance(env.unwrapped, Players) else []
        mode = env.metadata.get("autoreset_mode", gym.vector.AutoresetMode.NEXT_STEP)
        return Interface((env.single_observation_space, env.single_action_space), players, mode)
    return Interface((env.observation_space, env.action_space), [])


def read_interface(environment: EnvironmentSettings, *, tries_masks: bool = False) -> Interface:
    """Create the environment of a job, and return its interface; raise UserError if that fails."""
    create = make_vector_environment if is_batched(environment) else make_environment
    return call_in_own_process(partial(_read_interface, create, tries_masks), environment)


def _read_interface(create: Callable[..., Any], tries_masks: bool, environment: EnvironmentSettings) -> Interface:
    with closing(create(environment)) as env:
        interface = interface_of(env)
        with suppress(*USER_CODE_ERRORS):
            if tries_masks and not isinstance(interface.spaces[1], gym.spaces.Box):
                return interface._replace(gives_masks="action_mask" in env.reset(seed=0)[1])
        return interface


def recover_parts(job: Job, parts: str = "") -> str:
    """Return the recorded `parts` if they are complete, and else `describe_parts` of the job's environment.

    If that cannot be created, warn and return `parts`.
    """
    if has_bounds(parts):
        return parts
    try:
        import_modules(job.for_playing)
        observation_space, action_space = spaces_of_policy(job.environment, *read_interface(job.environment).spaces)
        return describe_parts(match_parts(parts, observation_space, action_space), action_space)
    except USER_CODE_ERRORS as error:
        log.warning(
            "%s those of training; this cannot be checked, because the run does not record them and its environment "
            "cannot be created: %s",
            "the bounds of the spaces must be" if parts else "the bounds, and the order of a Dict's keys, must be",
            error,
        )
        return parts
