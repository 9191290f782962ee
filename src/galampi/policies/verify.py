"""Verifies an evaluation: replaying its recorded actions with the same seeds must give the same returns."""

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from galampi.environments import Simulators
from galampi.environments.find_players import in_whole_games
from galampi.environments.interference.check import separate_for_playing
from galampi.environments.interference.simulator_numbers import spread_numbers
from galampi.errors import ResultsError, UserError
from galampi.job import EnvironmentSettings, import_recorded_modules, parse_job
from galampi.policies.play_episodes import MAX_SIMULATORS, Choose, EpisodeLimits, EpisodeSeries, choose_batch_size
from galampi.results.evaluation import HELD_OUT_NAMES, Actions, EvaluatedEpisode, Evaluation, load_evaluation
from galampi.results.run_folder import has_begun

_COUNTS = "stuck_after", "max_episode_steps", "env_steps", "num_simulators", "num_episodes", "batch_size"
_TYPES = dict.fromkeys(_COUNTS, int) | {"episodes_per_task": int, "modules": list}
"""Type of each optional attribute that a replay reads."""


@dataclass(frozen=True)
class ReplayResult:
    """Result of replaying the episodes of one way of choosing actions."""

    actions: Actions
    num_episodes: int
    mean_return: float
    mismatches: Sequence[str]  # A line for each episode that differs from the file.


def verify(
    path: Path, report_progress: Callable[[str], None] = lambda line: None, modules_folder: Path | None = None
) -> list[ReplayResult]:
    """Replay the episodes of an evaluation. Local.

    `modules_folder` is the folder of the job's user modules, by default the recorded folder. Raise ResultsError if the
    file is missing or damaged, or holds no actions, and UserError if the environment cannot be created.
    """
    evaluation = load_evaluation(path)
    attributes = evaluation.attributes
    if "job_toml" not in attributes or not evaluation.taken:
        raise ResultsError(f"{path}: holds no actions, because an older galampi wrote it; evaluate the policy again")
    for name, kind in _TYPES.items():
        if not isinstance(attributes.get(name), kind | None):
            raise ResultsError(f"{path}: damaged: {name} is {attributes[name]!r}; must be of type {kind.__name__}")
    job = parse_job(str(attributes["job_toml"]), str(path))
    if modules_folder is not None:
        job = job.with_modules_folder(modules_folder.resolve())
    if has_begun(path.parent):
        job = job.in_run(path.parent)
    try:
        import_recorded_modules(job, list(map(str, attributes.get("modules", []))), report_progress)
        played = job.with_held_out_tasks() if HELD_OUT_NAMES in attributes else job
        environment = separate_for_playing(
            played.environment, report_progress, attributes.get("batch_size", MAX_SIMULATORS)
        )
        return [_replay(evaluation, actions, environment, report_progress) for actions in evaluation.episodes]
    except ResultsError as error:
        raise ResultsError(f"{path}: damaged: {error}") from None
    except UserError as error:
        raise UserError(f"{path}: {error}") from error


def _replay(
    evaluation: Evaluation, actions: Actions, environment: EnvironmentSettings, report_progress: Callable[[str], None]
) -> ReplayResult:
    """Replay the episodes of one way of choosing actions; raise ResultsError, without the path, if the file is bad."""
    recorded, taken, attributes = evaluation.episodes[actions], evaluation.taken[actions], evaluation.attributes
    lengths, seeds = recorded["length"], recorded["seed"]
    # Episodes that failed or were interrupted are missing.
    indices, num_episodes = recorded["episode"] - 1, attributes.get("num_episodes", len(seeds))
    are_numbered = (np.diff([-1, *indices, num_episodes]) > 0).all() and not np.ptp(seeds - indices)
    if not are_numbered or lengths.sum() != len(taken) or (lengths < 1).any():
        raise ResultsError(f"its {actions} episodes do not fit their {len(taken)} actions, or skip a seed")
    by_episode = dict(zip(indices.tolist(), np.split(taken, np.cumsum(lengths)[:-1]), strict=True))
    # One step beyond the file's longest episode is enough to detect an episode that ends too late.
    longest = int(lengths.max()) + 1
    max_steps = min(attributes.get("max_episode_steps", longest), longest)
    limits = EpisodeLimits(None, attributes.get("stuck_after"), max_steps)

    def choose_for(simulators: Simulators, first: int) -> Choose:
        """Return a function that takes the recorded actions, and valid placeholders after they run out."""
        block = [by_episode.get(first + i, taken[:0]) for i in range(simulators.num_envs)]
        steps, actuation = itertools.count(), simulators.actuation
        try:
            actuation.check(np.concatenate(block))
        except ValueError:
            raise ResultsError(f"its {actions} actions lie outside the action space of {environment.id}") from None

        def choose(observations: np.ndarray, life_lost: np.ndarray, playing: np.ndarray) -> np.ndarray:
            t = next(steps)
            chosen = actuation.examples(len(block), simulators.masks)
            for i, episode_actions in enumerate(block):
                if t < len(episode_actions):
                    chosen[i] = episode_actions[t]
            return chosen

        return choose

    numbers, per_task = range(attributes.get("num_simulators", 0)), attributes.get("episodes_per_task", 0)
    if not 0 <= per_task <= num_episodes:
        raise ResultsError(f"episodes_per_task is {per_task}; must lie in [0, {num_episodes}]")
    game = in_whole_games(environment, 1)
    series = EpisodeSeries(
        environment=environment,
        limits=limits,
        num_episodes=min(num_episodes, max(by_episode) + MAX_SIMULATORS),
        batch_size=choose_batch_size(environment, max(attributes.get("batch_size", MAX_SIMULATORS), 1)),
        first_seed=int(seeds[0] - indices[0]),
        job_env_steps=attributes.get("env_steps", 0),
        report_progress=report_progress,
        # Files of release 1.3 and before have no `episodes_per_task`; their episodes took the numbers in turn.
        numbers=spread_numbers(per_task, len(numbers), game) if per_task and len(numbers) >= game else numbers,
        per_task=per_task or 1,
        in_turn=bool(attributes.get("in_turn")),
    )
    episodes = sorted(series.play(actions, choose_for, only=by_episode), key=lambda episode: episode.episode)
    if error := next((episode.error for episode in episodes if episode.error), ""):
        raise UserError(error)
    mismatches = [_mismatch(recorded, i, episode) for i, episode in enumerate(episodes)]
    mean_return = float(np.mean([episode.episodic_return for episode in episodes]))
    return ReplayResult(actions, len(seeds), mean_return, [line for line in mismatches if line])


def _mismatch(recorded: dict[str, np.ndarray], i: int, episode: EvaluatedEpisode) -> str:
    in_file = (float(recorded["return"][i]), int(recorded["length"][i]), str(recorded["end"][i]))
    replayed = (episode.episodic_return, episode.length, episode.end)
    # Processors round sums of fractional rewards differently.
    if abs(in_file[0] - replayed[0]) <= 1e-6 * np.abs(episode.rewards).sum() and in_file[1:] == replayed[1:]:
        return ""
    texts = [f"return {value:.6g}, {length:,} env steps, {end}" for value, length, end in (in_file, replayed)]
    return f"episode {int(recorded['episode'][i])}: the file says {texts[0]}; replayed: {texts[1]}"
