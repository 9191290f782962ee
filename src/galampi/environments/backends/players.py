"""Multi-agent games of PettingZoo in which all agents act at once, as a vector environment with a row for each."""

import sys
from collections.abc import Callable, Mapping
from functools import cache, partial
from importlib.util import find_spec
from typing import Any

import numpy as np
from gymnasium.vector import AutoresetMode, VectorEnv
from gymnasium.vector.utils import batch_space, concatenate, create_empty_array, iterate

from galampi.environments.api_checks import read_info_numbers
from galampi.environments.nan_check import InvalidResultError
from galampi.environments.seeding import seed_spaces
from galampi.environments.spaces.action_masks import MASK_KEY
from galampi.errors import UserError

WAITING_KEY = "waiting_players"
"""Key of `Step.waiting` in the info."""


@cache
def registered_game(name: str) -> Callable[..., Any]:
    """Return the function that creates a game of PettingZoo's registry; the same object for the same name."""
    pettingzoo = sys.modules["pettingzoo"]
    return partial(pettingzoo.make, "parallel" if name in pettingzoo.parallel_registry else "aec", name)


def registered_games() -> list[str]:
    """Return the ids in PettingZoo's registry, if that is imported."""
    return [
        name for kind in ("parallel", "aec") for name in getattr(sys.modules.get("pettingzoo"), f"{kind}_registry", ())
    ]


def may_be_game(create: Any, *, may_try: bool) -> bool:
    """Return whether a class or function may give an environment of PettingZoo; only a call shows it for a function."""
    if isinstance(create, type):
        return any(base.__module__.startswith("pettingzoo.") for base in create.__mro__)
    return "pettingzoo" in sys.modules or (may_try and find_spec("pettingzoo") is not None)


def players_of(env: Any, subject: str) -> list[Any]:
    """Return the agents of a `ParallelEnv`, and none for other objects; raise UserError for an unfit game."""
    if (pettingzoo := sys.modules.get("pettingzoo")) is None:
        return []
    if isinstance(env, pettingzoo.AECEnv):
        raise UserError(
            f"{subject}, a game of turns (AECEnv); must be a ParallelEnv: name the game's parallel_env if its agents "
            "act at once, or else write a gymnasium environment in which a fixed policy moves for the opponents"
        )
    if not isinstance(env, pettingzoo.ParallelEnv):
        return []
    if not (players := list(getattr(env, "possible_agents", ()))):
        raise UserError(f"{subject}, which has no possible_agents; must list its agents there")
    for name, remedy in (("observation_space", "pad_observations_v0"), ("action_space", "pad_action_space_v0")):
        first, *others = map(getattr(env, name), players)
        for player, space in zip(players[1:], others, strict=True):
            if space != first:
                raise UserError(
                    f"{subject}, whose {name} is {first} for {players[0]!r} and {space} for {player!r}; agents share "
                    f"one policy, so their spaces must be equal: wrap the game in SuperSuit's {remedy}"
                )
    return players


class Players(VectorEnv[Any, Any, Any]):
    """Several games; the rows of a game follow the order of its `possible_agents`.

    An agent whose episode ends waits until no agent is left. The step after that resets the game.

    Attributes:
        players: Agents of one game.
        envs: The games.
        infos: Newest info of each row's agent.
        reports_infos: Whether the info holds the agents' numbers at every step, not only at their last.
    """

    reports_infos = False

    def __init__(self, create: Callable[[int], Any], min_rows: int, max_episode_steps: int) -> None:
        """Create each game by `create(index of its first row)`. Truncate after `max_episode_steps`, unless it is 0."""
        self.envs = [create(0)]
        self.players = list(self.envs[0].possible_agents)
        num_games = -(-min_rows // len(self.players))
        self.envs += [create(game * len(self.players)) for game in range(1, num_games)]
        self.num_envs, self.metadata = num_games * len(self.players), {"autoreset_mode": AutoresetMode.NEXT_STEP}
        self.single_observation_space = self.envs[0].observation_space(self.players[0])
        self.single_action_space = self.envs[0].action_space(self.players[0])
        self.observation_space = batch_space(self.single_observation_space, self.num_envs)
        self.action_space = batch_space(self.single_action_space, self.num_envs)
        self._max_steps, self._num_steps = max_episode_steps or np.inf, [0] * num_games
        self._observations: list[Any] = [None] * self.num_envs
        self.infos: list[Mapping[Any, Any]] = [{}] * self.num_envs
        # For each game, the rows of the agents whose episodes run.
        self._playing: list[dict[Any, int]] = [{} for _ in self.envs]

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        """Reset all games, each with the seed of its first row."""
        info: dict[str, Any] = {}
        for game in range(len(self.envs)):
            self._reset_game(game, None if seed is None else seed + game * len(self.players), info)
        return self._stacked(), info

    def step(self, actions: Any) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        """Step each game with the actions of its remaining agents, or reset it if there are none."""
        by_row = list(iterate(self.action_space, actions))
        rewards, (terminated, truncated) = np.zeros(self.num_envs), np.zeros((2, self.num_envs), np.bool_)
        info: dict[str, Any] = {}
        for game, (env, playing) in enumerate(zip(self.envs, self._playing, strict=True)):
            if not playing:
                self._reset_game(game, None, info)
                continue
            observations, paid, terminations, truncations, infos = env.step(
                {player: by_row[row] for player, row in playing.items()}
            )
            self._num_steps[game] += 1
            for player in paid.keys() - playing.keys():
                if paid[player] and player in self.players:
                    raise InvalidResultError(
                        f"the agent {player!r} gets a reward after its episode has ended; pay it in the agent's last "
                        "step, or let the agent stay in the game, with actions that do nothing"
                    )
            is_cut, remaining = self._num_steps[game] >= self._max_steps, set(env.agents)
            for player, row in list(playing.items()):
                rewards[row], truncated[row] = paid.get(player, 0.0), truncations.get(player, False) or is_cut
                terminated[row] = terminations.get(player, False) or (player not in remaining and not truncated[row])
                has_ended = terminated[row] or truncated[row]
                if has_ended:
                    del playing[player]
                if has_ended or self.reports_infos:
                    self._add_info(info, read_info_numbers(infos.get(player, {})), row)
                if player in observations or not has_ended:
                    self._observe(row, player, observations, infos, info)
            if joined := [each for each in remaining if each not in playing and each in observations and not is_cut]:
                self._refuse_late([each for each in joined if not (terminations.get(each) or truncations.get(each))])
        waiting = np.ones(self.num_envs, np.bool_)
        waiting[[row for playing in self._playing for row in playing.values()]] = False
        return self._stacked(), rewards, terminated, truncated, info | {WAITING_KEY: waiting}

    def close_extras(self, **kwargs: Any) -> None:
        """Close the games."""
        for env in self.envs:
            env.close()

    def _reset_game(self, game: int, seed: int | None, info: dict[str, Any]) -> None:
        if seed is not None:
            env = self.envs[game]
            seed_spaces(env, seed, [*map(env.action_space, self.players), *map(env.observation_space, self.players)])
        observations, infos = self.envs[game].reset(seed=seed)
        self._refuse_late([player for player in self.players if player not in self.envs[game].agents])
        self._playing[game] |= {player: game * len(self.players) + k for k, player in enumerate(self.players)}
        self._num_steps[game] = 0
        for player, row in self._playing[game].items():
            self._observe(row, player, observations, infos, info)

    def _observe(
        self, row: int, player: Any, observations: Mapping[Any, Any], infos: Mapping[Any, Any], info: dict[str, Any]
    ) -> None:
        """Keep the observation of an agent, and add its action mask to `info`."""
        if player not in observations:
            raise InvalidResultError(f"there is no observation for the agent {player!r}")
        self._observations[row], self.infos[row] = observations[player], infos.get(player, {})
        if (mask := infos.get(player, {}).get(MASK_KEY)) is not None:
            info.setdefault(MASK_KEY, np.full(self.num_envs, None))[row] = mask
            info.setdefault(f"_{MASK_KEY}", np.zeros(self.num_envs, np.bool_))[row] = True

    def _refuse_late(self, players: list[Any]) -> None:
        if players:
            raise InvalidResultError(
                f"the agent {players[0]!r} joins after the reset; all possible_agents must begin together, and none "
                "may return: let an absent agent stay in the game, with actions that do nothing"
            )

    def _stacked(self) -> Any:
        space = self.single_observation_space
        out: Any = create_empty_array(space, self.num_envs)
        return concatenate(space, self._observations, out)
