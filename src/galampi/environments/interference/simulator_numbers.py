"""Chooses the numbers that `"{simulator}"` gives to the simulators of an evaluation.

A number may choose a level, so the episodes must cover the numbers of training evenly. It may also name a port or a
file, so a simulator that plays beside training must not have the number of another.
"""

import os
import re
import sys
from contextlib import closing

from galampi.environments.choose_simulators import make_simulators
from galampi.environments.make_env import environment_modules
from galampi.environments.seeding import restored_generators, seed_global_generators
from galampi.environments.workers.pool import uses_package
from galampi.errors import UserError
from galampi.job import EnvironmentSettings
from galampi.job.environment_settings import NUMBER_PLACEHOLDER

_NUM_STEPS = 8
_OUTSIDE_EVENTS = re.compile(r"socket\.(bind|connect)|subprocess\.Popen|os\.(system|posix_spawn|fork.*|mkdir)")


def spread_numbers(num_episodes: int, num_numbers: int, num_players: int = 1) -> list[int]:
    """Return a number for each episode: all numbers in turn, and then one of each of equal ranges for the rest.

    The place within a range shifts from one to the next, in case a level is the number modulo something.
    """
    num_games = num_numbers // num_players
    num_rounds, rest = divmod(num_episodes // num_players, num_games)
    ranges = [range(k * num_games // rest, (k + 1) * num_games // rest) for k in range(rest)]
    games = [*range(num_games)] * num_rounds + [each[k % len(each)] for k, each in enumerate(ranges)]
    return [game * num_players + player for game in games for player in range(num_players)]


class _ReachesOutside(BaseException):
    """Not an Exception, so that no simulator catches it."""


def needs_own_numbers(environment: EnvironmentSettings, num_simulators: int) -> bool:
    """Return whether evaluations during training must have the numbers of training, and may. Call it before training.

    They must if the numbers after those of training give other episodes. They may unless a trial simulator writes a
    file, opens a connection or starts a program, or its number is part of a text.
    """
    arguments = repr(environment.model_dump(include={"kwargs", "tasks", "wrappers"}))
    is_in_text = NUMBER_PLACEHOLDER in arguments.replace(repr(NUMBER_PLACEHOLDER), "")
    if not environment.is_numbered or is_in_text or environment.requires_workers or uses_package(environment, "mpi4py"):
        return False
    is_watching = True

    def stop_outside(event: str, details: tuple[object, ...]) -> None:
        if is_watching:
            writes = event == "open" and isinstance(details[2], int) and details[2] & (os.O_WRONLY | os.O_RDWR)
            if (writes or _OUTSIDE_EVENTS.fullmatch(event)) and "__pycache__" not in str(details[0]):
                raise _ReachesOutside

    sys.addaudithook(stop_outside)
    try:
        first, again, later = (_play(environment, number) for number in (0, 0, num_simulators))
    except _ReachesOutside:
        return False
    finally:
        is_watching = False
    return first == again != later


def _play(environment: EnvironmentSettings, number: int) -> list[bytes]:
    """Return the first results of a simulator with a fixed seed; none if it fails."""
    one = environment.for_task(0).model_copy(update={"num_envs": 1})
    with restored_generators(environment_modules(one)):
        seed_global_generators(0)
        try:
            with closing(make_simulators(one, seed=0, first_number=number)) as own:
                results = [own.reset()]
                for _ in range(_NUM_STEPS):
                    results += own.step(own.actuation.examples(own.num_envs, own.masks))[:4]
        except UserError:
            return []
    return [each.tobytes() for each in results]
