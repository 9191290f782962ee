"""Evaluates a stored policy by the protocol of the GALA paper.

The protocol (Mnih et al. 2015; Assran et al. 2019, section 4): FIRE and no-ops at the start, full games, unclipped
scores. FIRE is also pressed after a lost life; see `environments.life_loss`. An Atari game ends as stuck after a long
time without a reward or a lost life.

Episodes are played in two ways with the same seeds: `sample` draws actions, as in training, and `greedy` takes the most
probable action, as in the paper.
"""

import os
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from datetime import UTC, datetime
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

import numpy as np
import torch

from galampi.environments import Simulators
from galampi.environments.find_players import in_whole_games
from galampi.environments.interference.check import separate_for_playing
from galampi.environments.life_loss import find_fire_action, life_loss_ends_return
from galampi.environments.seeding import MAX_SEED
from galampi.errors import UserError, explain_os_errors
from galampi.job import dump_job, import_recorded_modules
from galampi.learning.policy import TrainablePolicy
from galampi.policies.actor import Actor, make_policy
from galampi.policies.evaluation_summary import EvaluationResult
from galampi.policies.play_episodes import Choose, EpisodeLimits, FilmedStep, find_episode_limits, play_episodes
from galampi.policies.stored_policy import StoredPolicy
from galampi.policies.video import write_video
from galampi.results.evaluation import Actions, EvaluatedEpisode, check_is_evaluation, save_evaluation
from galampi.results.file_lock import exclusive_writer
from galampi.results.job_file import Attribute

_PACKAGES = ("galampi", "torch", "h5py", "gymnasium", "ale-py", "numpy")
_EVALUATION_STREAM = 0x6576616C
"""Extra entropy, so that evaluation and training use different seeds."""


def evaluate(
    stored: StoredPolicy,
    path: Path,
    *,
    num_episodes: int = 10,
    ways: Sequence[Actions] = ("sample", "greedy"),
    seed: int | None = None,
    stuck_after: int | None = None,
    max_episode_steps: int | None = None,
    video: Path | None = None,
    labels: Mapping[str, str] | None = None,
    report: Callable[[Actions, EvaluatedEpisode], None] = lambda actions, episode: None,
    report_progress: Callable[[str], None] = lambda line: None,
) -> EvaluationResult:
    """Play episodes with a stored policy and write them to a file. Local.

    The network computes in float32 on one CPU thread, so that a policy and a seed give the same episodes on machines of
    one kind. Simulators and actions have the job's seed by default; `find_episode_limits` gives the defaults of the
    limits.

    The file is written after the last episode. `ways` lists how to choose actions; if the second way fails, the file
    keeps the episodes of the first. The video shows the first episode of the way with the higher mean return. `report`
    is called with each episode when it ends, and `report_progress` with a line every few seconds. `labels` are further
    attributes of the file.

    Raise UserError if the environment is unknown or does not fit the policy or the limits, or a file cannot be written.
    """
    files = [file for file in (path, video) if file is not None]
    _check_writable(files)
    check_is_evaluation(path)
    import_recorded_modules(stored.job, stored.modules, report_progress)
    environment = separate_for_playing(stored.job.environment, report_progress)
    limits = find_episode_limits(environment, stuck_after, max_episode_steps)
    torch.set_num_threads(1)
    first_seed, action_seed = draw_seeds(stored.job.seed if seed is None else seed, num_episodes)
    player = Player(stored, action_seed)
    num_numbers = stored.num_simulators if environment.is_numbered else 0
    if num_numbers and (rest := in_whole_games(environment, num_episodes) % num_numbers):
        report_progress(
            f"simulators 0 to {rest - 1} of the run's {num_numbers} play {'all' if rest >= num_episodes else 'more'} "
            f"episodes; if their numbers make them differ, use a multiple of {num_numbers} as --episodes"
        )
    further: dict[str, Attribute] = {"num_simulators": num_numbers} if num_numbers else {}
    further |= labels or {}
    episodes: dict[Actions, list[EvaluatedEpisode]] = {}
    first_episodes: dict[Actions, list[FilmedStep]] = {actions: [] for actions in ways}
    with ExitStack() as stack:
        for file in files:
            stack.enter_context(exclusive_writer(file))
        if video is not None:
            # Test the video first, because playing may take hours. Its simulator must not stay open meanwhile: it
            # shares its number with a playing simulator, and environments may derive ports and files from that.
            write_video(video, environment, first_seed, stored.env_steps, None)
        for actions in ways:
            played: list[EvaluatedEpisode] = []
            playing = play_episodes(
                environment,
                limits,
                actions,
                partial(player.choose_for, is_greedy=actions == "greedy"),
                num_episodes=num_episodes,
                first_seed=first_seed,
                job_env_steps=stored.env_steps,
                report_progress=report_progress,
                filmed=first_episodes[actions] if video is not None else None,
                num_numbers=num_numbers,
            )
            try:
                for episode in playing:
                    report(actions, episode)
                    played.append(episode)
            except UserError as error:
                if not episodes:
                    raise
                # An existing file may hold a complete evaluation.
                kept = _fallback_path() if path.exists() else path
                _save(kept, episodes, player.attributes(limits) | further)
                ended_ways = " and ".join(f"'{way}'" for way in episodes)
                raise UserError(f"{error}; the finished {ended_ways} episodes are saved in {kept}") from error
            episodes[actions] = sorted(played, key=lambda episode: episode.episode)
        _save(path, episodes, player.attributes(limits) | further)
        evaluated = EvaluationResult(episodes, limits)
        if video is not None:
            write_video(video, environment, first_seed, stored.env_steps, first_episodes[evaluated.better])
    return evaluated


def draw_seeds(seed: int, num_episodes: int, *entropy: int) -> tuple[int, int]:
    """Return the first episode's seed and the seed for sampling actions; different `entropy` gives other seeds."""
    first_seed, action_seed = map(
        int, np.random.SeedSequence([seed, _EVALUATION_STREAM, *entropy]).generate_state(2, np.uint32)
    )
    return first_seed % (MAX_SEED - num_episodes), action_seed


class Player:
    """Chooses actions with a stored policy. Builds the network once, from the spaces of the first batch."""

    def __init__(self, stored: StoredPolicy, action_seed: int) -> None:
        self._stored, self._action_seed = stored, action_seed
        self._policy: TrainablePolicy | None = None
        self._simulators: Mapping[str, Attribute] = {}

    def choose_for(self, simulators: Simulators, first: int, *, is_greedy: bool) -> Choose:
        """Return a function that acts by the policy, and presses FIRE after a lost life."""
        # Old runs do not record the order of Dict keys; all batches then use the order of the first.
        simulators.match_parts(self._stored.parts or str(self._simulators.get("parts", "")))
        self._simulators = simulators.description
        environment, action_space = self._stored.job.environment, simulators.single_action_space
        self._policy = self._policy or make_policy(
            self._stored, simulators.single_observation_space, action_space, self._action_seed
        )
        actor = Actor(self._policy, simulators.num_envs, is_greedy=is_greedy)
        # In training a lost life may end the return, which also resets the hidden state.
        resets_on_life_loss = life_loss_ends_return(environment, self._stored.job.learner.end_return_on_life_loss)
        fire = find_fire_action(environment, action_space)

        def choose(observations: np.ndarray, life_lost: np.ndarray) -> np.ndarray:
            actions = actor(observations, simulators.masks, life_lost if resets_on_life_loss else None)
            return actions if fire is None else np.where(life_lost, fire, actions)

        return choose

    def attributes(self, limits: EpisodeLimits) -> dict[str, Any]:
        """Return the attributes of the results file."""
        stored = self._stored
        return {
            "job_toml": dump_job(stored.job),
            "policy": stored.source,
            "modules": list(stored.modules),
            "updates": list(stored.updates),
            "env_steps": stored.env_steps,
            **{name: limit for name, limit in asdict(limits).items() if limit is not None},
            "wall_clock": datetime.now(UTC).isoformat(timespec="seconds"),
            **{f"environment_{key}": value for key, value in self._simulators.items()},
            **{f"{package.replace('-', '_')}_version": version(package) for package in _PACKAGES},
        }


def _save(
    path: Path, episodes: Mapping[Actions, Sequence[EvaluatedEpisode]], attributes: Mapping[str, Attribute]
) -> None:
    """Write an evaluation; on failure save it in the temporary folder, as the episodes may have taken hours."""
    try:
        save_evaluation(path, episodes, attributes)
    except OSError as error:
        fallback = _fallback_path()
        with explain_os_errors(fallback):
            save_evaluation(fallback, episodes, attributes)
        raise UserError(f"{path}: cannot be written: {error.strerror}; the episodes are saved in {fallback}") from None


def _fallback_path() -> Path:
    return Path(tempfile.gettempdir()) / f"galampi-{os.getpid()}-evaluation.h5"


def _check_writable(files: Sequence[Path]) -> None:
    for file in files:
        if not (file.parent.is_dir() and os.access(file.parent, os.W_OK)):
            raise UserError(f"{file}: cannot be written: {file.parent} is not a writable folder")
        if file.is_dir():
            raise UserError(f"{file}: cannot be written: it is a folder")
