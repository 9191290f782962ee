"""The rule for a lost life in Atari games.

A lost life never resets the game, and episodic returns are sums over all lives. With `learner.end_return_on_life_loss`
the learner treats the step as terminal: it does not bootstrap across it, and a recurrent policy resets its hidden
state. Evaluations press FIRE after a lost life, because a deterministic policy may never do so, and Breakout waits.
"""

from contextlib import closing
from typing import Any, Literal

import gymnasium as gym

from galampi.job import EnvironmentSettings


def life_loss_ends_return(environment: EnvironmentSettings, setting: bool | Literal["auto"]) -> bool:
    """Return whether a lost life of an Atari game is terminal for the learner; `auto`: unless the preset is machado."""
    wanted = environment.preset != "machado" if setting == "auto" else setting
    return wanted and environment.is_atari


def find_fire_action(environment: EnvironmentSettings, action_space: gym.Space[Any]) -> int | None:
    """Return the FIRE action for evaluations; None if it is disabled or missing, or a wrapper changes the actions."""
    if not (environment.is_atari and environment.presses_fire):
        return None
    with closing(gym.make(environment.id, full_action_space=environment.full_action_space)) as game:
        meanings: list[str] = game.unwrapped.get_action_meanings()  # type: ignore[attr-defined]
        has_same_actions = game.action_space == action_space
    return meanings.index("FIRE") if has_same_actions and "FIRE" in meanings else None
