"""Finds out whether an environment is a multi-agent game, in which each agent counts as a simulator."""

from contextlib import suppress
from typing import Any

from galampi.environments.backends.players import may_be_game, players_of
from galampi.environments.make_env import describe_id, find_creator, find_spec, user_kwargs
from galampi.environments.seeding import restored_generators
from galampi.environments.workers.pool import call_in_own_process
from galampi.errors import USER_CODE_ERRORS
from galampi.job import EnvironmentSettings
from galampi.job.user_modules import explain_user_errors

_PLAYERS: dict[tuple[Any, str], list[Any]] = {}
"""Results of `find_players`, by function and arguments."""


def is_batched(environment: EnvironmentSettings) -> bool:
    """Return whether `environment.id` is a multi-agent game, or has a `vector_entry_point` and no `entry_point`."""
    spec = find_spec(environment.for_task(0).id)
    return (spec.entry_point is None and spec.vector_entry_point is not None) or bool(find_players(environment))


def in_whole_games(environment: EnvironmentSettings, num_simulators: int) -> int:
    """Round a number of simulators up, so that no game lacks an agent."""
    num_players = len(find_players(environment)) or 1
    return -(-num_simulators // num_players) * num_players


def find_players(environment: EnvironmentSettings) -> list[Any]:
    """Return the agents of a game of PettingZoo, and none for other environments; see `players_of`.

    A function is called once to see its result. Where simulators must share workers, that needs a sign of PettingZoo.
    """
    environment = environment.for_task(0)
    if ":" not in environment.id or find_spec(environment.id).entry_point != environment.id:
        return []
    create = find_creator(environment.id)
    key, may_try = (create, repr(environment.kwargs)), environment.has_own_process or not environment.requires_workers
    if key not in _PLAYERS and may_be_game(create, may_try=may_try):
        _PLAYERS[key] = call_in_own_process(_read_players, environment)
    return _PLAYERS.get(key, [])


def _read_players(environment: EnvironmentSettings) -> list[Any]:
    subject, kwargs = describe_id(environment), user_kwargs(environment, 0)
    with restored_generators(), explain_user_errors(f"{subject}, which cannot be made:"):
        made: Any = find_creator(environment.id)(**kwargs)
    try:
        return players_of(made, subject)
    finally:
        with suppress(*USER_CODE_ERRORS):
            made.close()
