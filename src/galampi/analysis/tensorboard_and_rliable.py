"""Results for other programs: TensorBoard's event files, and the scores that rliable compares."""

import json
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal

from galampi.analysis.curves import mean_return
from galampi.analysis.mirror.command import RunMirror
from galampi.analysis.mirror.tensorboard import TensorBoardDestination
from galampi.analysis.seed_groups import defines_algorithm, describe_job_differences, describe_unfinished, drop_copies
from galampi.analysis.steps_and_times import is_outdated
from galampi.analysis.text_format import name_environments
from galampi.errors import ResultsError, explain_os_errors
from galampi.job import Job, are_equal, flatten_settings, parse_job
from galampi.job.hide_private import Hider
from galampi.results.atomic_files import check_suffix_matches
from galampi.results.evaluation import EVALUATION_FILE_NAME, Actions, load_evaluation
from galampi.results.reader import Run
from galampi.runtime.format_numbers import plural

Score = Literal["training", "evaluation", "evaluation-greedy"]
"""Source of a score: the mean return of the recent training episodes, or of the stochastic or deterministic ones in
`evaluation.h5`."""


def write_tensorboard(run: Run, folder: Path) -> int:
    """Write every row of `updates`, `episodes` and `evaluations` as events; keep existing ones.

    Each rank, even if it has left the job, becomes a TensorBoard run `RUN/rank-0000`; tags are `updates/entropy` and
    the like. A second run of the same name becomes `RUN-2`. Returns the number of events written.
    """
    with RunMirror(run, [partial(TensorBoardDestination, folder=folder)]) as mirror:
        mirror.write_new()
        return mirror.num_events


def write_rliable(runs: Sequence[Run], path: Path, score: Score) -> tuple[list[str], list[str]]:
    """Write scores as JSON as rliable takes them: {algorithm: [num_runs x num_games]}; copies of a run count once.

    A game is an environment id, or the ids of a job's tasks; a run is a seed. `_name_algorithms` says what an algorithm
    is. Scores are the games' own; normalise them before they are averaged over games.

    Returns:
        The games in order of the columns, and messages about runs that do not count, or that are not seeds of one
        algorithm.

    Raises:
        ResultsError: A run has no such score, only some runs have finished, or an algorithm does not have the same
            number of runs of each game.
    """
    check_suffix_matches(path, ".json")
    kept, messages = drop_copies(runs)
    if 0 < len(unfinished := [run for run in kept if run.status != "finished"]) < len(kept):
        raise ResultsError(f"{unfinished[0].path}: has not finished, unlike other runs; resume it, or leave it out")
    jobs = {run: parse_job(run.job_toml, f"{run.path}/job.h5") for run in kept}
    games = sorted({name_environments(job) for job in jobs.values()})
    algorithms: dict[str, dict[str, list[Run]]] = {}
    names = _name_algorithms(jobs)
    for run, job in sorted(jobs.items(), key=lambda item: item[1].seed):
        algorithms.setdefault(names[run], {game: [] for game in games})[name_environments(job)].append(run)
    scores: dict[str, list[tuple[float, ...]]] = {}
    for algorithm, by_game in algorithms.items():
        if len({len(seeds) for seeds in by_game.values()}) > 1:
            listed = ", ".join(f"{game} {len(seeds)}" for game, seeds in by_game.items())
            raise ResultsError(f"{algorithm}: needs the same number of runs of each game; has: {listed}")
        scores[algorithm] = list(
            zip(*([_score(run, score) for run in seeds] for seeds in by_game.values()), strict=True)
        )
        for seeds in by_game.values():
            messages += [*describe_job_differences(seeds), *describe_unfinished(seeds)]
    with explain_os_errors(path):
        path.write_text(json.dumps(scores, indent=1) + "\n", encoding="utf-8")
    return games, messages


def _name_algorithms(jobs: Mapping[Run, Job]) -> dict[Run, str]:
    """Return the algorithm of each run: gossip method, number of ranks, and the settings that a sweep varies.

    These are the settings that differ between runs of one game, method and number of ranks. Games may have their own.
    """
    names = {run: f"{job.gossip.method}, {plural(run.num_ranks, 'rank')}" for run, job in jobs.items()}
    hide = Hider(run.path for run in jobs)
    settings = {run: flatten_settings(hide.settings(job)) for run, job in jobs.items()}
    first_settings: dict[tuple[str, str], dict[str, Any]] = {}
    varied: dict[str, set[str]] = {name: set() for name in names.values()}
    for run, own in settings.items():
        first = first_settings.setdefault((names[run], name_environments(jobs[run])), own)
        varied[names[run]].update(key for key in own | first if not are_equal(own.get(key), first.get(key)))
    return {
        run: name
        + "".join(f", {key} {settings[run].get(key)}" for key in sorted(varied[name]) if defines_algorithm(key))
        for run, name in names.items()
    }


def _score(run: Run, score: Score) -> float:
    if score == "training":
        return mean_return(run)
    path, evaluation = run.path / EVALUATION_FILE_NAME, load_evaluation(run.path / EVALUATION_FILE_NAME)
    actions: Actions = "sample" if score == "evaluation" else "greedy"
    if actions not in evaluation.episodes:
        raise ResultsError(
            f"{path}: holds no episodes of --score {score}, played with actions '{actions}', but of "
            f"'{next(iter(evaluation.episodes))}'; python -m galampi evaluate plays both"
        )
    if is_outdated(evaluation, run):
        raise ResultsError(f"{path}: the run has trained on since this evaluation; evaluate it again")
    if num_failed := evaluation.attributes.get(f"num_failed_{actions}"):
        raise ResultsError(f"{path}: {plural(num_failed, 'episode')} failed, so the mean of the others is no score")
    return evaluation.scores(actions).mean_return
