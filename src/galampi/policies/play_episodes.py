"""Plays episodes with consecutive seeds, with actions from any source: a network, a baseline, or a file.

The rules of an episode are the same for all sources: its limits, and FIRE after a lost life.
"""

import time
from collections import deque
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from itertools import count, pairwise
from typing import Any, Self

import numpy as np

from galampi.environments import Simulators, make_simulators, time_limit
from galampi.environments.backends.atari import find_fire_action
from galampi.environments.choose_simulators import with_same_workers
from galampi.environments.failure_limit import MAX_IN_A_ROW, pause_before_restart
from galampi.environments.find_players import in_whole_games, is_batched
from galampi.environments.interference.episodes_in_turn import depends_on_earlier_episodes, with_seeded_resets
from galampi.environments.make_env import is_built_in
from galampi.environments.seeding import global_state, seed_global_generators
from galampi.errors import UserError
from galampi.job import EnvironmentSettings
from galampi.policies.episode_details import EpisodeDetails
from galampi.results.evaluation import EvaluatedEpisode
from galampi.runtime.format_numbers import plural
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
ChooseFor = Callable[[Simulators, int], Choose]
"""Function from simulators and the index of their first episode to the function that chooses their actions."""


class NoActionError(UserError):
    """`Choose` has no action for some simulators. Their episodes fail, and the others go on with `actions`."""

    def __init__(self, errors: Mapping[int, str], actions: np.ndarray) -> None:
        super().__init__(next(iter(errors.values())))
        self.errors, self.actions = errors, actions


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


def choose_batch_size(environment: EnvironmentSettings, num_trained: int) -> int:
    """Return how many episodes play at once, after training with `num_trained` simulators on all ranks.

    Licences may not suffice for more simulators than the job had, nor memory for more solvers than a rank had.
    """
    if environment.has_own_process:
        return min(environment.num_envs, MAX_SIMULATORS)
    return MAX_SIMULATORS if is_built_in(environment) else min(num_trained or environment.num_envs, MAX_SIMULATORS)


def count_per_task(environment: EnvironmentSettings, num_episodes: int, num_simulators: int) -> int:
    """Round the episodes of a task up to whole games, and to an equal number for each rank if ranks may differ."""
    game, num_ranks = in_whole_games(environment, 1), num_simulators // environment.num_envs
    unit = game * num_ranks if environment.is_numbered and 0 < game * num_ranks <= num_episodes else game
    return -(-num_episodes // unit) * unit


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
    first_episode: int = 0  # Index of the first episode to play; `num_episodes` includes those before it.
    first_number: int = 0  # Number of the first simulator of each batch.
    numbers: Sequence[int] = ()  # If given, the simulators of the episodes have these numbers in turn instead.
    per_task: int = 1  # The tasks take turns, each with so many consecutive episodes.
    has_details: bool = False  # Whether simulators report raw results, and episodes have `EpisodeDetails`.
    in_turn: bool | None = None  # Whether one simulator plays all episodes; None leaves it to `choose_order`.
    num_trial_steps: int = 0  # Env steps that `choose_order` has taken.
    has_created: bool = False  # Whether there were simulators before, which may still hold licences or ports.
    _has_started: bool = False

    def with_settings(self, settings: Mapping[str, Any]) -> Self:
        """Return the same episodes, with other settings of the environment."""
        return replace(self, environment=self.environment.model_copy(update=settings))

    def task_of(self, index: int) -> int:
        """Return the task of an episode; 0 in a job without tasks."""
        return index // self.per_task % (len(self.environment.tasks) or 1)

    def choose_order(self, *, is_paired: bool = False) -> None:
        """Try one simulator, and decide whether episodes play side by side or in turn.

        If `is_paired`, an episode must also get the same random numbers however long the others of its batch last. So
        simulators that draw from the global generators do not share a process.
        """
        plain, game = self.with_settings({"controller": ""}).environment, in_whole_games(self.environment, 1)
        self.in_turn = False
        if is_built_in(plain) or self.num_episodes <= game:
            return
        for takes_steps in (True, False):  # A solver may diverge under the trial's actions.
            with closing(self._create(with_seeded_resets(plain, 0), 0, game)) as simulators:
                self._count_trial_steps(simulators)
                seed_global_generators(self.first_seed, 1)
                before, depends = global_state(), depends_on_earlier_episodes(simulators, takes_steps=takes_steps)
                self.in_turn, draws_globally = bool(depends), global_state() != before
            if depends is not None:
                break
        if self.in_turn:
            self.report_progress(
                f"{plain.id}: the seed does not determine an episode, so one simulator plays them in turn, "
                "from its first episode on"
            )
        elif is_paired and draws_globally:
            with closing(self._create(self.environment, 0, self.batch_size)) as simulators:
                self.batch_size = int(simulators.description["num_processes"])
                self.environment = with_same_workers(self.environment, simulators)

    def _count_trial_steps(self, simulators: Simulators) -> None:
        step = simulators.step

        def counted(actions: np.ndarray) -> Any:
            self.num_trial_steps += len(actions)
            return step(actions)

        simulators.step = counted  # type: ignore[method-assign]

    def play(self, name: str, choose_for: ChooseFor, only: Container[int] | None = None) -> Iterator[EvaluatedEpisode]:
        """Play all episodes, or `only` those with some indices, and yield each when it ends or fails.

        Raise UserError if simulators cannot be created, keep failing in their reset, or break gymnasium's API.
        """
        if self.in_turn is None:
            self.choose_order()
        self._reported_s = time.monotonic()
        total, size, game = (in_whole_games(self.environment, n) for n in (self.num_episodes, self.batch_size, 1))
        batches = deque(self._batches(total, game if self.in_turn else size))
        may_go_on = self.in_turn and not (self.environment.is_numbered and len({*self.numbers}) > game)
        num_in_a_row, upcoming = 0, None  # The open simulators can go on with the episode `upcoming`.
        with ExitStack() as stack:
            while batches:
                first, size = batches.popleft()
                if not (playing := np.array([only is None or first + i in only for i in range(size)])).any():
                    continue
                if first != upcoming:
                    stack.close()
                    time.sleep(pause_before_restart(num_in_a_row) * self._has_started)
                    simulators = stack.enter_context(closing(self._create_batch(first, size)))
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
                self._has_started = True
                is_same_task = self.task_of(first + size) == self.task_of(first)
                upcoming = first + size if may_go_on and is_same_task else None
                for episode in self._play_batch(name, simulators, choose, first, playing, observations):
                    upcoming = None if episode.error else upcoming
                    yield episode

    def _numbers(self, first: int, size: int) -> list[int]:
        """Return the numbers of the simulators of a batch."""
        numbers = self.numbers
        return [numbers[(first + i) % len(numbers)] if numbers else self.first_number + i for i in range(size)]

    def _batches(self, total: int, max_size: int) -> Iterator[tuple[int, int]]:
        """Yield the first episode and the size of each batch. A batch has one task, and ascending numbers."""
        first, is_vector = self.first_episode, is_batched(self.environment)
        while numbers := self._numbers(first, min(max_size, total - first)):
            size = 1
            for before, number in pairwise(numbers):
                # A vector environment gets only the number of its first simulator.
                if number <= before or (is_vector and number > before + 1):
                    break
                size += self.task_of(first + size) == self.task_of(first)
            yield first, size
            first += size

    def _create_batch(self, first: int, size: int) -> Simulators:
        """Create the simulators of some episodes. One that plays in turn first passes the episodes before them."""
        if self.in_turn:
            return self._create(with_seeded_resets(self.environment, size, first // size), first, size, is_seeded=True)
        simulators = self._create(self.environment, first, size)
        if size > 1:
            self.environment = with_same_workers(self.environment, simulators)
        return simulators

    def _create(self, environment: EnvironmentSettings, first: int, size: int, is_seeded: bool = False) -> Simulators:
        """Create simulators; try again if an earlier batch may still hold their licences or ports.

        If `is_seeded`, their resets add the index of the episode to the seed themselves.
        """
        seed, numbers = self.first_seed + first * (not is_seeded), self._numbers(first, size)
        for attempt in count(1):
            seed_global_generators(seed)
            try:
                simulators = make_simulators(
                    environment.model_copy(update={"num_envs": size}).with_numbers(numbers),
                    seed=seed,
                    num_threads=min(size, num_cores()),
                    life_ends_return=True,
                    first_number=numbers[0],
                    tasks=[self.task_of(first)] * size,
                )
                break
            except UserError as error:
                if not self.has_created or attempt > MAX_IN_A_ROW:
                    raise
                if attempt == 1:
                    self.report_progress(f"{error}; trying again for a minute")
                time.sleep(pause_before_restart(attempt))
        self.has_created = True
        simulators.set_job_env_steps(self.job_env_steps)
        simulators.report_raw(self.has_details)
        return simulators

    def _failed(self, index: int, error: str) -> EvaluatedEpisode:
        about: dict[str, Any] = {"episode": index + 1, "seed": self.first_seed + index, "task": self.task_of(index)}
        return EvaluatedEpisode(**about, episodic_return=np.nan, length=0, end="failed", taken=np.zeros(0), error=error)

    def _play_batch(
        self,
        name: str,
        simulators: Simulators,
        choose: Choose,
        first: int,
        playing: np.ndarray,
        observations: np.ndarray,
    ) -> Iterator[EvaluatedEpisode]:
        """Play the episodes from index `first` on, where `playing` [B], in simulators that have just been reset."""
        limits, size, taken, earned = self.limits, simulators.num_envs, list[np.ndarray](), list[np.ndarray]()
        # Scores are sums of up to 100,000 rewards: float32 would lose single points.
        (returns, idle), life_lost = np.zeros((2, size)), np.zeros(size, np.bool_)
        is_corrected = bool(self.environment.controller)
        details = [
            EpisodeDetails(simulators, i, keeps_steps=first + i == 0, is_corrected=is_corrected) for i in range(size)
        ]
        games = np.arange(size) // in_whole_games(self.environment, 1)
        fire = find_fire_action(self.environment.for_task(self.task_of(first)), simulators.single_action_space)

        def finish(i: int, end: str, error: str) -> EvaluatedEpisode:
            playing[i] = False
            if not self.in_turn:
                simulators.deactivate(i)
            return EvaluatedEpisode(
                episode=first + i + 1,
                seed=self.first_seed + first + i,
                task=self.task_of(first),
                episodic_return=np.nan if error else float(returns[i]),
                length=len(taken) or 1,  # A missing first action is a failed step; 0 means a failed reset.
                end="failed" if error else end,
                taken=np.array([each[i] for each in taken]),
                rewards=np.array([each[i] for each in earned]),
                error=error,
                numbers=details[i].numbers,
                steps=details[i].steps,
            )

        for i in () if self.in_turn else np.flatnonzero(~playing).tolist():
            simulators.deactivate(i)
        while playing.any():
            try:
                actions = choose(observations, life_lost, playing)
            except NoActionError as failure:
                actions = failure.actions
                for index, error in failure.errors.items():  # A game cannot go on without one of its agents.
                    yield from (
                        finish(i, "", error) for i in np.flatnonzero(playing & (games == games[index])).tolist()
                    )
                if not playing.any():
                    return
            if fire is not None:
                actions = np.where(life_lost, fire, actions)
            taken.append(actions)
            step = simulators.step(actions)
            observations, rewards, terminated, truncated, life_lost = step[:5]
            for i in {*np.flatnonzero(playing).tolist()} - {*step.failed} if self.has_details else ():
                details[i].add(actions[i], float(rewards[i]))
            returns += rewards
            earned.append(rewards.copy())
            idle = np.where((rewards != 0) | life_lost, 0, idle + 1)
            stuck = idle >= (limits.stuck_after or np.inf)
            ended = playing & (terminated | truncated | stuck | (len(taken) >= (limits.max_episode_steps or np.inf)))
            reasons = {"terminated": terminated, "truncated": truncated, "stuck": stuck, "cut": ended}
            for i in np.flatnonzero(ended).tolist():
                # The failure of a worker or a vector environment names only one of its simulators.
                error = min(step.failures, key=lambda each: abs(each.simulator - i)).error if i in step.failed else ""
                yield finish(i, next(reason for reason, applies in reasons.items() if applies[i]), error)
            if time.monotonic() >= self._reported_s + _PROGRESS_PERIOD_S:
                self._reported_s, episodes = time.monotonic(), plural(int(playing.sum()), "episode")
                self.report_progress(f"{name:6}  {episodes} playing, after {len(taken):,} env steps")
