"""Plays episodes with consecutive seeds, with actions from any source: a network, or a file."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from galampi.environments import Simulators, make_simulators, time_limit
from galampi.environments.find_players import in_whole_games
from galampi.environments.seeding import seed_global_generators
from galampi.errors import UserError
from galampi.job import EnvironmentSettings
from galampi.results.evaluation import Actions, EvaluatedEpisode
from galampi.runtime.format_return import plural
from galampi.runtime.launcher import num_cores

STUCK_AFTER = 3000
"""Env steps without reward or lost life after which an Atari game is stuck: 200 s of play at frame skip 4."""
MAX_STEPS = 100_000
"""Env steps after which an episode is cut where the environment has no time limit."""
MAX_SIMULATORS = 16
"""Maximum number of episodes played at once."""
_PROGRESS_PERIOD_S = 10.0

Choose = Callable[[np.ndarray, np.ndarray], np.ndarray]
"""Function from observations [B, ...] and `life_lost` [B] of the last step to actions [B, *shape]."""


@dataclass(frozen=True)
class EpisodeLimits:
    """Limits of an episode in env steps; None where there is no limit."""

    time_limit: int | None  # The environment's limit; it wins a tie with the other limits.
    stuck_after: int | None  # Steps without reward or lost life that end an Atari game.
    max_episode_steps: int | None


def find_episode_limits(
    environment: EnvironmentSettings, stuck_after: int | None, max_episode_steps: int | None
) -> EpisodeLimits:
    """Return the limits on the episodes of an environment. Only Atari games get stuck unless `stuck_after` is given."""
    limit = time_limit(environment)
    if stuck_after is None and environment.is_atari:
        stuck_after = STUCK_AFTER
    if max_episode_steps is None and limit is None:
        max_episode_steps = MAX_STEPS
    return EpisodeLimits(limit, stuck_after, max_episode_steps)


class FilmedStep(NamedTuple):
    """One recorded step of the episode that the video replays."""

    action: np.ndarray
    reward: float
    terminated: bool
    truncated: bool


def play_episodes(
    environment: EnvironmentSettings,
    limits: EpisodeLimits,
    actions: Actions,
    choose_for: Callable[[Simulators, int], Choose],
    *,
    num_episodes: int,
    first_seed: int,
    job_env_steps: int,
    report_progress: Callable[[str], None],
    filmed: list[FilmedStep] | None = None,
    first_number: int = 0,
    num_numbers: int = 0,
) -> Iterator[EvaluatedEpisode]:
    """Play episodes, about `MAX_SIMULATORS` at once and in whole games, and yield each when it ends.

    `choose_for` gets simulators and the index of their first episode, and returns the function that chooses their
    actions. The steps of the first episode are appended to `filmed`. The simulators of each batch are numbered from
    `first_number`; with `num_numbers`, episode i has the number i modulo that instead. Raise UserError if the
    environment is unknown, or a simulator raises an exception before its episode has ended, or breaks gymnasium's API.
    """
    reported_s, any_ended = time.monotonic(), False
    # Memory, cores or licences may not suffice for more solvers than a rank had.
    batch_size = min(environment.num_envs, MAX_SIMULATORS) if environment.has_own_process else MAX_SIMULATORS
    num_episodes, batch_size = in_whole_games(environment, num_episodes), in_whole_games(environment, batch_size)
    for first, num_envs in _batches(num_episodes, batch_size, num_numbers or num_episodes):
        seed, first_number = first_seed + first, first % num_numbers if num_numbers else first_number
        seed_global_generators(seed)
        batch = environment.model_copy(update={"num_envs": num_envs})
        simulators = make_simulators(
            batch, seed=seed, num_threads=min(num_envs, num_cores()), life_ends_return=True, first_number=first_number
        )
        with closing(simulators):
            simulators.set_job_env_steps(job_env_steps)
            choose = choose_for(simulators, first)
            # The policy may have drawn from the global generators since the simulators were created.
            seed_global_generators(seed, 1)
            observations = simulators.reset()
            # Scores are sums of up to 100,000 rewards: float32 would lose single points.
            returns, magnitudes = np.zeros((2, num_envs))
            idle = np.zeros(num_envs, np.int64)
            playing, life_lost = np.ones(num_envs, np.bool_), np.zeros(num_envs, np.bool_)
            taken: list[np.ndarray] = []
            while playing.any():
                taken.append(choose(observations, life_lost))
                step = simulators.step(taken[-1])
                # The failure of a vector environment cuts the episodes of all its simulators.
                for failure in step.failures:
                    if playing[[failure.simulator, *step.cut]].any():
                        raise UserError(failure.error)
                observations, rewards, terminated, truncated, life_lost = step[:5]
                if filmed is not None and first == 0 and playing[0]:
                    filmed.append(FilmedStep(taken[-1][0], float(rewards[0]), bool(terminated[0]), bool(truncated[0])))
                returns += rewards
                magnitudes += np.abs(rewards)
                idle = np.where((rewards != 0) | life_lost, 0, idle + 1)
                stuck = idle >= (limits.stuck_after or np.inf)
                is_cut = len(taken) >= (limits.max_episode_steps or np.inf)
                ended = playing & (terminated | truncated | stuck | is_cut)
                reasons = {"terminated": terminated, "truncated": truncated, "stuck": stuck, "cut": ended}
                for i in np.flatnonzero(ended).tolist():
                    yield EvaluatedEpisode(
                        episode=first + i + 1,
                        seed=seed + i,
                        episodic_return=float(returns[i]),
                        length=len(taken),
                        end=next(reason for reason, applies in reasons.items() if applies[i]),
                        taken=np.stack([each[i] for each in taken]),
                        magnitude=float(magnitudes[i]),
                    )
                    simulators.deactivate(i)
                playing &= ~ended
                any_ended |= bool(ended.any())
                if time.monotonic() >= reported_s + _PROGRESS_PERIOD_S:
                    reported_s = time.monotonic()
                    num_playing = plural(int(playing.sum()), "episode")
                    text = f"{actions:6}  {num_playing} playing, after {len(taken):,} env steps"
                    report_progress(
                        text if any_ended else f"{text}; none has ended yet, {_describe_limits(environment, limits)}"
                    )


def _batches(num_episodes: int, batch_size: int, period: int) -> Iterator[tuple[int, int]]:
    """Yield the first episode and the size of each batch; no batch crosses a multiple of `period`."""
    first = 0
    while size := min(batch_size, num_episodes - first, period - first % period):
        yield first, size
        first += size


def _describe_limits(environment: EnvironmentSettings, limits: EpisodeLimits) -> str:
    text = f"{environment.id} has no time limit"
    if limits.time_limit is not None:
        text = f"the time limit is {limits.time_limit:,}"
    if limits.max_episode_steps is not None:
        text += f", cut after {limits.max_episode_steps:,} (--max-episode-steps)"
    return text
