"""Fresh episodes of a finished run: what its policy has learnt by when, without the lag of training returns."""

import dataclasses
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from galampi.analysis.statistics import Floats, total_env_steps
from galampi.errors import ResultsError, UserError
from galampi.job import parse_job
from galampi.policies.stored_policy import find_policy, kept_updates
from galampi.results import open_run


def play_fresh_episodes(out: Path, num_episodes: int) -> tuple[dict[str, Floats], dict[str, Mapping[str, float]]]:
    """Play P policies with stochastic actions: random play, the kept checkpoints of rank 0, and the mean of all ranks.

    Where tasks have policies of their own, these play. The episodes of the last policy are replayed, as by `verify`.

    Returns:
        `fresh_at`, [P] env steps of all ranks, and `fresh_returns`, [P, episodes of all tasks]; and the last
        policy's return in each task, as `write_run_record` takes them.
    """
    # These import torch, which reading records does not need.
    from galampi.policies.evaluation import evaluate
    from galampi.policies.verify import verify

    run, path = open_run(out), out / "fresh-episodes.h5"
    # Ranks that have learnt the same task alone have no mean, so rank 0 stands for them.
    has_mean = run.task_names or parse_job(run.job_toml, str(out)).gossip.traits.one_policy
    last = find_policy(out, rank=None if has_mean else 0, update="newest")
    ranks = run.ranks if last.of_tasks else run.ranks[:1]
    kept = [update for update in kept_updates(out) if all(update < rank.updates["update"][-1] for rank in ranks)]
    earlier = (find_policy(out, rank=None if last.of_tasks else 0, update=update) for update in kept)
    # With parameters of 0, all discrete actions are equally probable, and continuous ones standard normal.
    random = dataclasses.replace(last, z=np.zeros_like(last.z), of_tasks={}, has_common_policy=True)
    returns = []
    for number, policy in enumerate([random, *earlier, last]):
        played = evaluate(policy, path, num_episodes=num_episodes, ways=["sample"], seed=1000 * last.job.seed + number)
        if error := next((episode.error for episode in played.episodes["sample"] if episode.error), ""):
            raise UserError(error)
        returns.append(played.returns("sample"))
    if mismatches := [line for way in verify(path, lambda line: None) for line in way.mismatches]:
        raise ResultsError(f"{path}: its replay differs: {mismatches[0]}")
    rows, scores = run.ranks[0].updates.read("update", "time_s"), played.scores("sample")
    at = total_env_steps(run, np.append(np.interp(kept, rows["update"], rows["time_s"]), np.inf))
    by_task = {"fresh_task_returns": scores.task_returns, "held_out_returns": scores.held_out_returns}
    return {"fresh_at": np.append(0.0, at), "fresh_returns": np.array(returns)}, by_task
