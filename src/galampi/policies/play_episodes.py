"""Plays episodes with consecutive seeds, with actions from any source: a network, or a file."""

import time
from collections import deque
from collections.abc import Callable, Container, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from galampi.environments import Simulators, make_simulators, time_limit
from galampi.environments.choose_simulators import with_same_workers
from galampi.environments.failure_limit import MAX_IN_A_ROW, pause_before_restart
from galampi.environments.find_players import in_whole_games
from galampi.environments.make_env import is_built_in
from galampi.environments.seeding import seed_global_generators
from galampi.errors import UserError
from galampi.job import EnvironmentSettings
from galampi.policies.episode_details import EpisodeDetails
from galampi.results.evaluation import EvaluatedEpisode
from galampi.runtime.format_return import plural
from galampi.runtime.launcher import num_cores

STUCK_AFTER = 3000
"""Env steps without reward or lost life after which an Atari game is stuck: 200 s of play at frame skip 4."""
MAX_STEPS = 100_000
"""Env steps after which an episode is cut where the environment has no time limit."""
MAX_SIMULATORS = 16
"""Maximum number of episodes played at once."""
_PROGRESS_PERIOD_S = 10.0

Choose = Callable[[np.ndarray, np.ndarray, np.ndarray], np.ndarray]
"""Function from observations [B, ...], `life_lost` [B] and `playing` [B] to actions [B, *shape]."""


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


def choose_batch_size(environment: EnvironmentSettings, num_trained: int) -> int:
    """Return how many episodes play at once, after training with `num_trained` simulators on all ranks.

    Licences may not suffice for more simulators than the job had, nor memory for more solvers than a rank had.
    """
    if environment.has_own_process:
        return min(environment.num_envs, MAX_SIMULATORS)
    return MAX_SIMULATORS if is_built_in(environment) else min(num_trained or environment.num_envs, MAX_SIMULATORS)


@dataclass(kw_only=True)
class EpisodeSeries:
    """Episodes with consecutive seeds, which several sources of actions may play in turn."""

    environment: EnvironmentSettings
    limits: EpisodeLimits
    num_episodes: int  # Rounded up to whole games, as `batch_size` is.
    batch_size: int
    first_seed: int
    job_env_steps: int
    report_progress: Callable[[str], None] = lambda line: None
    first_number: int = 0  # Number of the first simulator of each batch.
    num_numbers: int = 0  # Unless it is 0, episode i has `first_number` + i modulo this instead.
    has_details: bool = False  # Whether simulators report raw results, and episodes have `EpisodeDetails`.
    on_first_reset: Callable[[Simulators], None] = lambda simulators: None
    _has_started: bool = False

    def play(
        self,
        name: str,
        choose_for: Callable[[Simulators, int], Choose],
        filmed: list[FilmedStep] | None = None,
        only: Container[int] | None = None,
    ) -> Iterator[EvaluatedEpisode]:
        """Play all episodes, or `only` those with some indices, and yield each when it ends or fails.

        `choose_for` gets simulators and the index of their first episode, and returns the function that chooses their
        actions. The steps of the first episode are appended to `filmed`. Raise UserError if simulators cannot be
        created, keep failing in their reset, or break gymnasium's API.
        """
        self._name, self._reported_s, self._has_any_ended, num_in_a_row = name, time.monotonic(), False, 0
        total, size, game = (in_whole_games(self.environment, n) for n in (self.num_episodes, self.batch_size, 1))
        batches = deque(_batches(total, size, self.num_numbers or total))
        while batches:
            first, size = batches.popleft()
            if not (playing := np.array([only is None or first + i in only for i in range(size)])).any():
                continue
            time.sleep(pause_before_restart(num_in_a_row) * self._has_started)
            with closing(self._create(first, size)) as simulators:
                choose = choose_for(simulators, first)
                # The policy may have drawn from the global generators since the simulators were created.
                seed_global_generators(self.first_seed + first, 1)
                try:
                    observations, num_in_a_row = simulators.reset(), 0
                except UserError as error:
                    if (num_in_a_row := num_in_a_row + 1) > MAX_IN_A_ROW:
                        raise
                    if size > game:  # Played one by one, the other episodes do not fail.
                        batches.extendleft((k, game) for k in reversed(range(first, first + size, game)))
                    else:
                        yield from (self._failed(first + i, str(error)) for i in np.flatnonzero(playing).tolist())
                    continue
                if not self._has_started:
                    self._has_started = True
                    self.on_first_reset(simulators)
                yield from self._play_batch(simulators, first, observations, playing, choose, None if first else filmed)

    def _create(self, first: int, size: int, num_in_a_row: int = 0) -> Simulators:
        """Create simulators; try again if an earlier batch may still hold their licences or ports."""
        seed_global_generators(seed := self.first_seed + first)
        try:
            simulators = make_simulators(
                self.environment.model_copy(update={"num_envs": size}),
                seed=seed,
                num_threads=min(size, num_cores()),
                life_ends_return=True,
                first_number=self.first_number + first % (self.num_numbers or 1),
            )
        except UserError as error:
            if not self._has_started or num_in_a_row >= MAX_IN_A_ROW:
                raise
            if not num_in_a_row:
                self.report_progress(f"{error}; trying again for a minute")
            time.sleep(pause_before_restart(num_in_a_row + 1))
        else:
            if size > 1:
                self.environment = with_same_workers(self.environment, simulators)
            simulators.set_job_env_steps(self.job_env_steps)
            simulators.report_raw(self.has_details)
            return simulators
        return self._create(first, size, num_in_a_row + 1)

    def _failed(self, index: int, error: str) -> EvaluatedEpisode:
        seed, taken = self.first_seed + index, np.zeros(0)
        return EvaluatedEpisode(
            episode=index + 1, seed=seed, episodic_return=np.nan, length=0, end="failed", taken=taken, error=error
        )

    def _play_batch(
        self,
        simulators: Simulators,
        first: int,
        observations: np.ndarray,
        playing: np.ndarray,
        choose: Choose,
        filmed: list[FilmedStep] | None,
    ) -> Iterator[EvaluatedEpisode]:
        limits, size, taken = self.limits, simulators.num_envs, list[np.ndarray]()
        # Scores are sums of up to 100,000 rewards: float32 would lose single points.
        (returns, magnitudes, idle), life_lost = np.zeros((3, size)), np.zeros(size, np.bool_)
        details = [EpisodeDetails(simulators, i, keeps_steps=first + i == 0) for i in range(size)]
        for i in np.flatnonzero(~playing).tolist():
            simulators.deactivate(i)
        while playing.any():
            taken.append(choose(observations, life_lost, playing))
            step = simulators.step(taken[-1])
            observations, rewards, terminated, truncated, life_lost = step[:5]
            if filmed is not None and playing[0] and 0 not in step.failed:
                filmed.append(FilmedStep(taken[-1][0], float(rewards[0]), bool(terminated[0]), bool(truncated[0])))
            for i in {*np.flatnonzero(playing).tolist()} - {*step.failed} if self.has_details else ():
                details[i].add(taken[-1][i], float(rewards[i]))
            returns += rewards
            magnitudes += np.abs(rewards)
            idle = np.where((rewards != 0) | life_lost, 0, idle + 1)
            stuck = idle >= (limits.stuck_after or np.inf)
            ended = playing & (terminated | truncated | stuck | (len(taken) >= (limits.max_episode_steps or np.inf)))
            reasons = {"terminated": terminated, "truncated": truncated, "stuck": stuck, "cut": ended}
            for i in np.flatnonzero(ended).tolist():
                # The failure of a worker or a vector environment names only one of its simulators.
                error = min(step.failures, key=lambda each: abs(each.simulator - i)).error if i in step.failed else ""
                yield EvaluatedEpisode(
                    episode=first + i + 1,
                    seed=self.first_seed + first + i,
                    episodic_return=np.nan if error else float(returns[i]),
                    length=len(taken),
                    end="failed" if error else next(reason for reason, applies in reasons.items() if applies[i]),
                    taken=np.stack([each[i] for each in taken]),
                    magnitude=float(magnitudes[i]),
                    error=error,
                    numbers=details[i].numbers,
                    steps=details[i].steps,
                )
                simulators.deactivate(i)
                playing[i], self._has_any_ended = False, True
            if time.monotonic() >= self._reported_s + _PROGRESS_PERIOD_S:
                self._report(int(playing.sum()), len(taken))

    def _report(self, num_playing: int, num_steps: int) -> None:
        self._reported_s = time.monotonic()
        text = f"{self._name:6}  {plural(num_playing, 'episode')} playing, after {num_steps:,} env steps"
        if not self._has_any_ended:
            text += f"; none has ended yet, {_describe_limits(self.environment, self.limits)}"
        self.report_progress(text)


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
