"""Fresh episodes of a finished run: what its policy has learnt by when, without the lag of training returns."""

import dataclasses
from pathlib import Path

import numpy as np

from galampi.analysis.statistics import Floats, total_env_steps
from galampi.errors import ResultsError, UserError
from galampi.policies.stored_policy import find_policy, kept_updates
from galampi.results import open_run


def play_fresh_episodes(out: Path, num_episodes: int) -> dict[str, Floats]:
    """Play P policies with drawn actions: random play, the kept checkpoints of rank 0, and the mean of all ranks.

    The episodes of the last one are replayed, as by `verify`.

    Returns:
        `fresh_at`, [P] env steps of all ranks, and `fresh_returns`, [P, num_episodes].
    """
    # These import torch, which reading records does not need.
    from galampi.policies.evaluation import evaluate
    from galampi.policies.verify import verify

    run, last, path = open_run(out), find_policy(out, update="newest"), out / "fresh-episodes.h5"
    rows = run.ranks[0].updates.read("update", "time_s")
    kept = [update for update in kept_updates(out) if update < rows["update"][-1]]
    # With parameters of 0, all discrete actions are equally probable, and continuous ones standard normal.
    random = dataclasses.replace(last, z=np.zeros_like(last.z))
    returns = []
    for number, policy in enumerate([random, *(find_policy(out, rank=0, update=update) for update in kept), last]):
        played = evaluate(policy, path, num_episodes=num_episodes, ways=["sample"], seed=1000 * last.job.seed + number)
        if error := next((episode.error for episode in played.episodes["sample"] if episode.error), ""):
            raise UserError(error)
        returns.append(played.returns("sample"))
    if mismatches := [line for way in verify(path, lambda line: None) for line in way.mismatches]:
        raise ResultsError(f"{path}: its replay differs: {mismatches[0]}")
    at = total_env_steps(run, np.append(np.interp(kept, rows["update"], rows["time_s"]), np.inf))
    return {"fresh_at": np.append(0.0, at), "fresh_returns": np.array(returns)}
