"""Compares the episodes of a policy with those of its baselines, in a sentence for each and in a table."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import reduce

import numpy as np

from galampi.analysis.confidence_intervals import Estimate, Pairs, Played, mean, min_pairs
from galampi.analysis.mean_returns import task_table
from galampi.analysis.text_format import format_number, printable
from galampi.results.evaluation import INFO_PREFIX, Contender, EvaluatedEpisode, Scores
from galampi.results.schema import TASK_PREFIX
from galampi.runtime.format_numbers import format_return, plural

_UNKNOWN = Estimate(math.nan, math.nan, math.nan)


def make_contender(
    name: str,
    played: Sequence[EvaluatedEpisode],
    reference: Sequence[EvaluatedEpisode],
    *,
    is_baseline: bool,
    num_players: int = 1,
    caveat: str = "",
    task_names: Sequence[str] = (),
) -> Contender:
    """Sum up some episodes, and compare them with the `reference`, which has played the same seeds."""
    whole = [each for each in played if not each.error]
    outcomes = _to_outcomes(played)
    gains = Pairs(_to_games(outcomes, num_players), _to_games(_to_outcomes(reference), num_players)).gains
    rows = [
        {"seed": each.seed, "return": each.episodic_return, "length": each.length, **each.numbers} for each in whole
    ]
    for row, each in zip(rows, whole, strict=True) if task_names else ():
        row[TASK_PREFIX + task_names[each.task]] = each.episodic_return
    return Contender(
        name=name,
        is_baseline=is_baseline,
        num_failed=len(played) - len(whole),
        num_stuck=sum(each.end == "stuck" for each in played),
        difference=mean(gains) if len(gains) and played is not reference else _UNKNOWN,
        episodes=_to_columns(rows),
        outcomes=outcomes,
        first_episode=_to_columns([step for each in played for step in each.steps]),
        num_players=num_players,
        num_pairs=len(gains),
        caveat=caveat,
    )


def _to_outcomes(episodes: Sequence[EvaluatedEpisode]) -> dict[str, np.ndarray]:
    size = max(each.episode for each in episodes)
    returns, lengths = np.full(size, np.nan), np.zeros(size)
    for each in episodes:
        returns[each.episode - 1], lengths[each.episode - 1] = each.episodic_return, each.length
    return {"return": returns, "length": lengths}


def _to_games(outcomes: Mapping[str, np.ndarray], num_players: int) -> Played:
    """Return the mean return of the agents in each game, because they share its luck. It fails if one of them does."""
    size = len(outcomes["return"]) // num_players * num_players
    returns, lengths = (outcomes[name][:size].reshape(-1, num_players) for name in ("return", "length"))
    return Played(returns.mean(axis=1).tolist(), lengths.min(axis=1).tolist())


def _to_columns(rows: Sequence[Mapping[str, float]]) -> dict[str, np.ndarray]:
    names = dict.fromkeys(name for row in rows for name in row)
    return {name: np.array([row.get(name, math.nan) for row in rows], np.float64) for name in names}


def verdicts(contenders: Sequence[Contender]) -> dict[str, str]:
    """Return for each baseline a sentence that says whether the policy is better, by how much, and on what."""
    return {each.name: printable(_verdict(contenders[0], each)) for each in contenders if each.is_baseline}


def _verdict(policy: Contender, baseline: Contender) -> str:
    name, subject = baseline.name, "its"
    ours, theirs = (_to_games(each.outcomes, baseline.num_players) for each in (policy, baseline))
    pairs, has_failures = Pairs(ours, theirs), policy.num_failed + baseline.num_failed > 0
    if is_shown := pairs.shows_gain() or Pairs(theirs, ours).shows_gain():
        opening = f"The policy is {'better' if pairs.is_ahead else 'worse'} than {name}"
    elif pairs.num_more_failures > 0:
        opening = f"The policy fails more often than {name}, so it is not better"
    elif pairs.num_more_failures < 0:
        opening = f"The policy fails less often than {name}, but is not shown to be better"
    elif not baseline.num_pairs:
        opening = f"The policy cannot be compared with {name}"
    else:
        opening, subject = f"No difference is shown between the policy and {name}", "the policy's"
    gain = f"{subject} {_describe_gain(baseline)}{' that both finished' * has_failures}"
    clauses = [f"{opening}: {gain if baseline.num_pairs else 'there is no episode that both have finished'}"]
    for who, each in (("the policy", policy), (name, baseline)):
        counts = {"failed": each.num_failed, "was stuck": each.num_stuck}
        clauses += [f"{who} {end} in {plural(count, 'episode')}" for end, count in counts.items() if count]
    if not is_shown and 0 < len(pairs.differences) < min_pairs():
        clauses.append(f"it takes at least {min_pairs()} pairs to show a difference")
    if baseline.num_pairs > 1 and not any(np.ptp(each.episodes["return"]) for each in (policy, baseline)):
        clauses.append("the return of neither varies, so all episodes may be the same")
    return "; ".join(filter(None, [*clauses, baseline.caveat])) + "."


def _describe_gain(baseline: Contender) -> str:
    gain, high, low = (0 - each for each in baseline.difference)
    count = plural(baseline.num_pairs, "episode")
    if baseline.num_players > 1:
        count = f"{plural(baseline.num_pairs, 'game')} of {baseline.num_players} agents"
    ends = (low, high) if gain >= 0 else (-high, -low)
    interval = "" if math.isnan(low) else f" (95 % interval {format_return(ends[0])} to {format_return(ends[1])})"
    return f"mean return is {'higher' if gain >= 0 else 'lower'} by {format_return(abs(gain))}{interval}, on {count}"


def comparison_table(contenders: Sequence[Contender]) -> list[list[str]]:
    """Return a heading and rows, with a column for each contender.

    Hard episodes fail most, so the means count only the seeds that the policy and all baselines have finished. A
    baseline that has finished none is left out of that.
    """
    rivals = [contenders[0], *(each for each in contenders if each.is_baseline and each.episodes)]
    seeds = reduce(np.intersect1d, [each.episodes["seed"] for each in rivals])
    contenders = [_only_seeds(each, seeds) for each in contenders]
    differences = [each.difference for each in contenders]
    rows = [
        ["on the same seeds", *(each.name for each in contenders)],
        ["mean return", *(format_return(each.mean_return) for each in contenders)],
        *task_table({str(k): Scores(each.mean_return, each.task_returns) for k, each in enumerate(contenders)})[1:],
        [f"minus {contenders[0].name}", *(format_return(value) for value, _, _ in differences)],
        ["95 % interval", *("-" if math.isnan(x[1]) else " to ".join(map(format_return, x[1:])) for x in differences)],
        ["episodes", *(str(len(each.episodes.get("seed", ()))) for each in contenders)],
        ["failed episodes", *(str(each.num_failed) for each in contenders)],
    ]
    if any(each.num_stuck for each in contenders):
        rows.append(["stuck episodes", *(str(each.num_stuck) for each in contenders)])
    for name in dict.fromkeys(name for each in contenders for name in each.episodes if name.startswith(INFO_PREFIX)):
        rows.append([name.removeprefix(INFO_PREFIX), *(_format_mean(each, name) for each in contenders)])
    return [[*map(printable, row)] for row in rows]


def _only_seeds(contender: Contender, seeds: np.ndarray) -> Contender:
    is_kept = np.isin(contender.episodes.get("seed", ()), seeds)
    return replace(contender, episodes={name: values[is_kept] for name, values in contender.episodes.items()})


def _format_mean(contender: Contender, column: str) -> str:
    """Return the mean of a column, with the number of its episodes if some have no value."""
    has_value = ~np.isnan(contender.episodes.get(column, np.zeros(0)))
    count = f" ({plural(int(has_value.sum()), 'episode')})" if has_value.any() and not has_value.all() else ""
    return format_number(contender.mean(column), ".4g") + count
