"""Evaluates a stored policy by the protocol of the GALA paper.

The protocol (Mnih et al. 2015; Assran et al. 2019, section 4): FIRE and no-ops at the start, full games, unclipped
scores. FIRE is also pressed after a lost life. An Atari game ends as stuck after a long time without a reward or a
lost life.

Episodes are played in two ways with the same seeds: `sample` takes stochastic actions, as in training, and `greedy`
takes deterministic ones, as in the paper.

With '{simulator}', episodes are spread evenly over the numbers of training, and rounded up to a multiple of the ranks
if there are at least as many.
"""

import os
import tempfile
from bisect import insort
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import asdict, replace
from datetime import UTC, datetime
from functools import partial
from importlib.metadata import version
from itertools import takewhile
from operator import attrgetter
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch

from galampi.analysis.baselines import make_contender
from galampi.environments.controller import Findings
from galampi.environments.find_players import in_whole_games
from galampi.environments.interference.check import separate_for_playing
from galampi.environments.interference.simulator_numbers import spread_numbers
from galampi.environments.seeding import MAX_SEED
from galampi.errors import ResultsError, UserError, explain_os_errors
from galampi.job import are_equal, dump_job, import_recorded_modules, parse_job
from galampi.job.environment_settings import ATARI_FIELDS
from galampi.policies.actor import Player
from galampi.policies.baselines import Baseline, find_baseline
from galampi.policies.evaluation_summary import EvaluationResult
from galampi.policies.play_episodes import (
    ChooseFor,
    EpisodeLimits,
    EpisodeSeries,
    choose_batch_size,
    count_per_task,
    find_episode_limits,
)
from galampi.policies.stored_policy import StoredPolicy
from galampi.policies.video import write_video
from galampi.results.evaluation import HELD_OUT_NAMES, Actions, EvaluatedEpisode, load_evaluation, save_evaluation
from galampi.results.file_lock import exclusive_writer
from galampi.results.job_file import Attribute
from galampi.results.schema import TASK_NAMES
from galampi.runtime.paths import exists, numbered_paths

_PACKAGES = ("galampi", "torch", "h5py", "gymnasium", "ale-py", "numpy")
_EVALUATION_STREAM = 0x6576616C
"""Extra entropy, so that evaluation and training use different seeds."""


def evaluate(
    stored: StoredPolicy,
    path: Path,
    *,
    num_episodes: int = 10,
    ways: Sequence[Actions] = ("sample", "greedy"),
    against: Sequence[str] = (),
    seed: int | None = None,
    stuck_after: int | None = None,
    max_episode_steps: int | None = None,
    video: Path | None = None,
    labels: Mapping[str, str] = {},
    if_other: Literal["replace", "refuse", "rename"] = "replace",
    report: Callable[[str, EvaluatedEpisode], None] = lambda name, episode: None,
    report_progress: Callable[[str], None] = lambda line: None,
) -> EvaluationResult:
    """Play episodes with a stored policy and write them to a file. Local.

    The network computes in float32 on one CPU thread, so that a policy and a seed give the same episodes on machines of
    one kind. Simulators and actions have the job's seed by default; `find_episode_limits` gives the defaults of the
    limits.

    Each task plays `num_episodes`, and so does each held-out task. `ways` lists how to choose actions, and `against`
    the baselines that then play the same seeds, without the held-out tasks. The file is written after the last episode,
    and with the ended episodes after an error or Ctrl-C. The video shows the first episode of the way with the higher
    mean return. `report` is called with each episode when it ends, and `report_progress` with a line every few seconds.
    `labels` are further attributes of the file. `if_other` says what to do if the file has other settings.

    Raise UserError if the environment is unknown or does not fit the policy or the limits, or a file cannot be written.
    """
    import_recorded_modules(stored.job, stored.modules, report_progress)
    torch.set_num_threads(1)
    if stored.job.evaluation.tasks and not stored.has_common_policy:
        report_progress("the held-out tasks are not played, because no rank has learnt them; choose one with --rank R")
    environment = stored.played_environment
    per_task = count_per_task(environment, num_episodes, stored.num_simulators)
    total = per_task * len(environment.each_task)
    first_seed, action_seed = draw_seeds(stored.job.seed if seed is None else seed, total)
    limits = find_episode_limits(environment, stuck_after, max_episode_steps)
    is_greedy = "greedy" in ways
    baselines = [find_baseline(name, stored.job, action_seed, is_greedy=is_greedy) for name in dict.fromkeys(against)]
    series = _make_series(stored, limits, per_task, first_seed, report_progress)
    player = Player(stored, action_seed, series.environment.task_names)
    series.has_details = bool(baselines)
    of_policy: dict[Actions, list[EvaluatedEpisode]] = {actions: [] for actions in ways}
    of_baselines: dict[Baseline, list[EvaluatedEpisode]] = {baseline: [] for baseline in baselines}
    requested = {"ways": list(ways), **labels}
    settings = _settings(_attributes(stored, series, player) | requested, first_seed, against, path)
    path = _choose_file(path, settings, if_other, report_progress)

    def play(name: str, series: EpisodeSeries, choose_for: ChooseFor, kept: list[EvaluatedEpisode]) -> None:
        before = len(Findings.late)
        for episode in takewhile(lambda _: len(Findings.late) == before, series.play(name, choose_for)):
            insort(kept, episode, key=attrgetter("episode"))
            report(name, episode)
        if len(Findings.late) > before:
            report_progress(f"{name}: the episodes have shared the state of a controller, so they are played again")
            kept.clear()
            play(name, series, choose_for, kept)

    def save(file: Path) -> EvaluationResult:
        attributes = _attributes(stored, series, player) | requested
        attributes |= {f"num_failed_{way}": n for way in ways if (n := sum(bool(e.error) for e in of_policy[way]))}
        _save(file, result := _sum_up(stored, of_policy, of_baselines, series), attributes)
        return replace(result, path=file)

    with exclusive_writer(path), exclusive_writer(video) if video else nullcontext():
        if video is not None:
            # Test the video first, because playing may take hours. Its simulator must not stay open meanwhile: it
            # shares its number with a playing simulator, and environments may derive ports and files from that.
            write_video(video, series.environment.for_task(0), first_seed, stored.env_steps, None)
        for baseline in baselines:
            baseline.check(_without_held_out(series, stored))
            series.has_created = True
            if baseline.caveat:
                report_progress(baseline.caveat)
        series.choose_order(is_paired=True)
        try:
            for actions, kept in of_policy.items():
                play(actions, series, partial(player.choose_for, is_greedy=actions == "greedy"), kept)
            # Only the last way must succeed: the noise of stochastic actions may make every episode diverge.
            if not _has_whole(kept):
                raise UserError(kept[0].error)
            for baseline, kept in of_baselines.items():
                own = _without_held_out(series, stored).with_settings(baseline.settings)
                play(baseline.name, own, baseline.choose_for, kept)
        except (UserError, KeyboardInterrupt) as error:
            if not any(map(_has_whole, of_policy.values())):
                raise
            # An existing file may hold a complete evaluation.
            save(file := next(each for each in numbered_paths(path) if not exists(each)))
            if isinstance(error, UserError):
                raise UserError(f"{error}; the ended episodes are saved in {file}") from error
            report_progress(f"the ended episodes are saved in {file}")
            raise
        evaluated = save(path)
        if video is not None:
            first_episode = of_policy[evaluated.better][0]
            write_video(video, series.environment.for_task(0), first_seed, stored.env_steps, first_episode)
    return evaluated


def _make_series(
    stored: StoredPolicy, limits: EpisodeLimits, per_task: int, first_seed: int, report: Callable[[str], None]
) -> EpisodeSeries:
    environment, num_simulators, numbers = stored.played_environment, stored.num_simulators, []
    environment = separate_for_playing(environment, report, choose_batch_size(environment, num_simulators))
    if environment.is_numbered and num_simulators:
        numbers = spread_numbers(per_task, num_simulators, in_whole_games(environment, 1))
        if per_task % num_simulators:
            report(
                f"{per_task} episodes are spread over the run's {num_simulators} simulators; if their numbers make "
                f"them differ, use a multiple of {num_simulators} as --episodes"
            )
    return EpisodeSeries(
        environment=environment,
        limits=limits,
        num_episodes=per_task * len(environment.each_task),
        batch_size=choose_batch_size(environment, num_simulators),
        first_seed=first_seed,
        job_env_steps=stored.env_steps,
        report_progress=report,
        numbers=numbers,
        per_task=per_task,
    )


def _without_held_out(series: EpisodeSeries, stored: StoredPolicy) -> EpisodeSeries:
    """Return the episodes of the tasks of training, which come first."""
    trained = stored.job.environment
    num_episodes = series.per_task * len(trained.each_task)
    return replace(series, num_episodes=num_episodes).with_settings({"tasks": trained.tasks})


def _has_whole(episodes: Sequence[EvaluatedEpisode]) -> bool:
    return not all(episode.error for episode in episodes)


def _sum_up(
    stored: StoredPolicy,
    of_policy: Mapping[Actions, Sequence[EvaluatedEpisode]],
    of_baselines: Mapping[Baseline, Sequence[EvaluatedEpisode]],
    series: EpisodeSeries,
) -> EvaluationResult:
    """Return the result. Baselines are compared with the deterministic policy, if that has played."""
    episodes = {actions: played for actions, played in of_policy.items() if _has_whole(played)}
    ways = [*sorted(episodes), *(actions for actions in of_policy if of_policy[actions] and actions not in episodes)]
    names, num_trained = _name_tasks(stored), _without_held_out(series, stored).num_episodes
    own = {actions: [each for each in of_policy[actions] if each.episode <= num_trained] for actions in ways}
    compare = partial(
        make_contender,
        reference=own[ways[0]],
        num_players=in_whole_games(series.environment, 1),
        task_names=stored.job.environment.task_names,
    )
    policy = [compare(f"policy, {actions}", own[actions], is_baseline=False) for actions in ways]
    baselines = [
        compare(each.name, played, is_baseline=True, caveat=each.caveat)
        for each, played in of_baselines.items()
        if played
    ]
    return EvaluationResult(episodes, series.limits, policy + baselines if baselines else (), path=None, **names)


def _name_tasks(stored: StoredPolicy) -> dict[str, tuple[str, ...]]:
    """Return `task_names` and `held_out_names`, as far as there are any."""
    names, num_trained = stored.played_environment.task_names, len(stored.job.environment.each_task)
    both = {TASK_NAMES: names[:num_trained], HELD_OUT_NAMES: names[num_trained:]}
    return {key: each for key, each in both.items() if each}


def draw_seeds(seed: int, num_episodes: int, *entropy: int) -> tuple[int, int]:
    """Return the first episode's seed and the seed for sampling actions; different `entropy` gives other seeds."""
    first_seed, action_seed = map(
        int, np.random.SeedSequence([seed, _EVALUATION_STREAM, *entropy]).generate_state(2, np.uint32)
    )
    return first_seed % (MAX_SEED - num_episodes), action_seed


def _attributes(stored: StoredPolicy, series: EpisodeSeries, player: Player) -> dict[str, Any]:
    return {
        "job_toml": dump_job(stored.job),
        "policy": stored.source,
        "modules": list(stored.modules),
        "updates": list(stored.updates),
        "env_steps": stored.env_steps,
        "num_episodes": series.num_episodes,
        "batch_size": series.batch_size,
        **({"in_turn": 1} if series.in_turn else {}),
        **({"num_simulators": stored.num_simulators} if series.numbers else {}),
        **({"episodes_per_task": series.per_task} if series.numbers or series.environment.tasks else {}),
        **_name_tasks(stored),
        **{name: limit for name, limit in asdict(series.limits).items() if limit is not None},
        "wall_clock": datetime.now(UTC).isoformat(timespec="seconds"),
        **{f"environment_{key}": value for key, value in player.description.items()},
        **{f"{package.replace('-', '_')}_version": version(package) for package in _PACKAGES},
    }


def _save(path: Path, result: EvaluationResult, attributes: Mapping[str, Attribute]) -> None:
    """Write an evaluation; on failure save it in the temporary folder, as the episodes may have taken hours."""
    try:
        save_evaluation(path, result.episodes, attributes, result.comparison)
    except OSError as error:
        fallback = Path(tempfile.gettempdir()) / f"galampi-{os.getpid()}-evaluation.h5"
        with explain_os_errors(fallback):
            save_evaluation(fallback, result.episodes, attributes, result.comparison)
        raise UserError(f"{path}: cannot be written: {error.strerror}; the episodes are saved in {fallback}") from None


def _choose_file(path: Path, settings: Mapping[str, Any], if_other: str, report: Callable[[str], None]) -> Path:
    """Return the first numbered path that is unused, or has the same `_settings`; baselines may be added."""
    for chosen in numbered_paths(path):
        stored = _read_settings(chosen) if exists(chosen) else {}
        differences = [
            name for name, old in stored.items() if old is not None and not are_equal(old, settings.get(name))
        ]
        if not differences or if_other == "replace":
            break
        problem = f"{chosen}: holds an evaluation with other settings ({differences[0]})"
        if if_other == "refuse":
            raise UserError(f"{problem}; choose another --out, or remove it")
        report(f"{problem}, and is kept")
    return chosen


def _read_settings(path: Path) -> dict[str, Any]:
    try:
        evaluation = load_evaluation(path)
    except ResultsError as error:
        raise ResultsError(f"{path}: exists and is not an evaluation; choose another name") from error
    rows = next(iter(evaluation.episodes.values()))
    of_older_files = {"num_episodes": len(rows["seed"]), "ways": list(evaluation.episodes)}
    baselines = [each.name for each in evaluation.comparison if each.is_baseline]
    first_seed = int(rows["seed"][0] - rows["episode"][0] + 1)
    return _settings(of_older_files | evaluation.attributes, first_seed, baselines, path)


def _settings(attributes: Mapping[str, Any], first_seed: int, baselines: Sequence[str], path: Path) -> dict[str, Any]:
    """Return the settings that tell two evaluations apart; None for those that an older file does not record."""
    job = parse_job(str(attributes["job_toml"]), str(path)) if "job_toml" in attributes else None
    return {
        "policy": attributes.get("choice"),
        "kwargs": job and job.environment.model_dump(include={"kwargs", "tasks", *ATARI_FIELDS}),
        "episodes": attributes["num_episodes"],
        "actions": sorted(attributes["ways"]),
        "seed": first_seed,
        "limits": (attributes.get("stuck_after"), attributes.get("max_episode_steps")),
        **{f"baseline {name}": True for name in baselines},
    }
