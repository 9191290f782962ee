"""Diagnose from its files why a run does not learn, and suggest a setting to change."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from galampi.analysis.falling_return import describe_fall
from galampi.analysis.mean_returns import episodes
from galampi.job import Job
from galampi.results import Run

_MIN_EPISODES = 40
_MIN_UPDATES = 20
"""Minimum number of updates for a diagnosis."""
_MAX_NOISE_SHARE = 0.93
"""Share of noise in actions from which their means are below about a quarter of its standard deviation."""
_NUM_HORIZONS = 3
"""Episodes count as short below this multiple of 1 / (1 - gamma), which holds 95 % of the discounted weight."""


def diagnose(run: Run, job: Job) -> str:
    """Return a fall of the return, a likely reason and the setting to change, in one line; '' if there is none."""
    tables = [rank.episodes.read("simulator", "return", "length") for rank in run.ranks]
    # The returns of a curriculum's levels cannot be compared.
    is_one_task = "environment_curriculum" not in run.attributes
    fall = describe_fall(tables) if is_one_task else ""
    lengths = np.concatenate([table["length"] for table in tables])
    has_updates = run.ranks[0].updates.num_rows >= _MIN_UPDATES
    is_judged = is_one_task and has_updates and len(lengths) >= _MIN_EPISODES
    names = "policy_loss", "value_loss", "entropy", "clipped_actions", "num_terminated", "noise_share"
    updates, findings = run.ranks[0].updates.read(*names), [fall]
    if fall or (is_judged and not _has_risen(run)):
        if lengths.min() == lengths.max() > 1 and (updates["num_terminated"] > 0).any():
            findings.append(
                f"all episodes terminate after {lengths[0]:,} env steps: if that is a time limit, return it as "
                f"truncated, or set environment.max_episode_steps = {lengths[0] - 1}"
            )
        findings.append((explain_replay if job.is_replay else explain)(updates, job) if is_judged else "")
    is_idle = has_updates and _first_and_last(updates["noise_share"])[1] > _MAX_NOISE_SHARE
    # A2C keeps wide actions for long, also where their means are useful.
    if is_idle and job.is_ppo and job.centers_rewards and not any(findings):
        findings.append(
            "actions are hardly more than noise around 0: if `evaluate --against zero` shows no gain, and rewards are "
            "rare, set learner.preset = ppo-1.0"
        )
    if is_judged and not any(findings):
        findings.append(describe_early_ends(tables[0], updates["num_terminated"], job))
    return "; ".join(filter(None, findings))


def describe_early_ends(
    table: Mapping[str, np.ndarray[Any, Any]], num_terminated: np.ndarray[Any, Any], job: Job
) -> str:
    """Return a line if the short horizon of ppo-soap may have traded long episodes for quick rewards; else ''.

    `table` has the episodes of a rank, and `num_terminated` is its column of /updates.
    """
    returns, lengths = table["return"], table["length"]
    last = lengths[-max(1, len(lengths) // 10) :]
    if job.learner.preset != "ppo-soap" or not len(last) or not _first_and_last(num_terminated)[1] > 0:
        return ""
    # An episode as long as the longest may have reached a time limit, or the end of its task.
    are_short = np.median(last) < lengths.max() and last.mean() * (1 - job.learner.gamma) < _NUM_HORIZONS
    if not (are_short and returns.std() > 0 and np.corrcoef(returns, lengths)[0, 1] > 0.5):
        return ""
    return (
        f"episodes still terminate after about {last.mean():,.0f} env steps, though longer ones earn more: train for "
        "longer, or set learner.preset = ppo-1.0, which looks further ahead"
    )


def explain_replay(updates: Mapping[str, np.ndarray[Any, Any]], job: Job) -> str:
    """Return the settings to change in a run of the replay learner whose return does not rise."""
    if (clipped := _first_and_last(updates["clipped_actions"])[1]) > 0.9:
        return f"{clipped:.0%} of actions lie at the bounds of the action space: lower learner.learning_rate"
    return (
        "the return has not risen: check the policy without its noise by `evaluate --greedy`; then raise "
        "learner.replay_ratio, or if rewards are rare, set learner.preset = ppo-1.0"
    )


def explain(updates: Mapping[str, np.ndarray[Any, Any]], job: Job) -> str:
    """Return the first symptom of A2C or PPO in the columns of /updates, and the setting to change; '' without one."""
    first_entropy, last_entropy = _first_and_last(updates["entropy"])
    clipped = _first_and_last(updates["clipped_actions"])[1]
    if clipped > 0.9:
        return (
            f"{clipped:.0%} of actions lie at the bounds of the action space: lower learner.learning_rate, or set "
            "learner.normalize_observations = true"
        )
    # The entropy of continuous actions may be negative.
    if np.isnan(clipped) and last_entropy < 0.01 * first_entropy:
        return (
            f"the policy hardly tries other actions (entropy {last_entropy:.2g}, at first {first_entropy:.2g}): "
            "raise learner.entropy_coefficient, or lower learner.learning_rate"
        )
    value_loss = job.learner.value_coefficient * _first_and_last(updates["value_loss"])[1]
    policy_loss = _first_and_last(np.abs(updates["policy_loss"]))[1]
    cures = []
    if job.learner.normalize_returns is False or job.learner.reward_scale != 1:
        cures.append("learner.normalize_returns = true")
    if job.network.separate is False:
        cures.append("network.separate = true")
    if cures and value_loss > 1000 * policy_loss:
        return f"the value loss is {value_loss / policy_loss:,.0f} times the policy loss: set {' or '.join(cures)}"
    if abs(last_entropy - first_entropy) < 0.01 * abs(first_entropy):
        return (
            f"the policy is as random as at the start (entropy {last_entropy:.3g}): raise learner.learning_rate, or "
            f"if rewards are rare, train for longer{' or set learner.preset = ppo-1.0' * job.centers_rewards}"
        )
    return ""


def _has_risen(run: Run) -> bool:
    """Return whether the last quarter of the episodes has better returns than the first, beyond their noise."""
    returns = episodes(run).returns
    quarter = len(returns) // 4
    first, last = returns[:quarter], returns[-quarter:]
    error = np.sqrt((first.var() + last.var()) / quarter)
    return bool(last.mean() > first.mean() + 2 * error)


def _first_and_last(values: np.ndarray[Any, Any]) -> tuple[float, float]:
    """Return the means over the first and the last tenth of the values that are known; NaN if there is none."""
    known = values[np.isfinite(values)]
    if not len(known):
        return np.nan, np.nan
    tenth = max(1, len(known) // 10)
    return float(known[:tenth].mean()), float(known[-tenth:].mean())
