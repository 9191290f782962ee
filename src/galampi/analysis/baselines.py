"""Compares the episodes of a policy with those of its baselines, in a sentence for each and in a table."""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence

import numpy as np

from galampi.analysis.comparison import Estimate, mean
from galampi.analysis.text_format import format_number, printable
from galampi.results.comparison import INFO_PREFIX, Contender
from galampi.results.evaluation import EvaluatedEpisode
from galampi.runtime.format_return import format_return, plural

_UNKNOWN = Estimate(math.nan, math.nan, math.nan)
ROUNDING = 1e-6
"""Share of a return that is no difference, because rewards and actions have the seven digits of float32."""


def make_contender(
    name: str,
    played: Sequence[EvaluatedEpisode],
    reference: Sequence[EvaluatedEpisode],
    *,
    is_baseline: bool,
    num_players: int = 1,
    caveat: str = "",
) -> Contender:
    """Sum up some episodes, and pair them by seed with the `reference`. Failed episodes are only counted.

    The players of one game share its luck, so each game gives one difference: the mean of its players'.
    """
    whole = [each for each in played if not each.error]
    theirs = {each.seed: each.episodic_return for each in reference if not each.error}
    games = defaultdict[int, list[float]](list)
    for each in whole:
        if each.seed in theirs:
            games[(each.episode - 1) // num_players].append(each.episodic_return - theirs[each.seed])
    # The players who have ended before a game fails are no fair sample of it.
    differences = np.array([np.mean(game) for game in games.values() if len(game) == num_players])
    rows = [
        {"seed": each.seed, "return": each.episodic_return, "length": each.length, **each.numbers} for each in whole
    ]
    return Contender(
        name=name,
        is_baseline=is_baseline,
        num_failed=len(played) - len(whole),
        difference=mean(differences) if len(differences) and played is not reference else _UNKNOWN,
        episodes=_to_columns(rows),
        first_episode=_to_columns([step for each in played for step in each.steps]),
        num_players=num_players,
        num_pairs=len(differences),
        caveat=caveat,
    )


def _to_columns(rows: Sequence[Mapping[str, float]]) -> dict[str, np.ndarray]:
    names = dict.fromkeys(name for row in rows for name in row)
    return {name: np.array([row.get(name, math.nan) for row in rows], np.float64) for name in names}


def verdicts(contenders: Sequence[Contender]) -> dict[str, str]:
    """Return for each baseline a sentence that says whether the policy is better, by how much, and on what."""
    return {each.name: printable(_verdict(contenders[0], each)) for each in contenders if each.is_baseline}


def _verdict(policy: Contender, baseline: Contender) -> str:
    name, clauses = baseline.name, []
    gain, high, low = (0 - each for each in baseline.difference)
    returns = [each.episodes.get("return", np.zeros(0)) for each in (policy, baseline)]
    count = plural(baseline.num_pairs, "episode")
    if baseline.num_players > 1:
        count = f"{plural(baseline.num_pairs, 'game')} of {baseline.num_players} players"
    rounding = ROUNDING * np.abs(returns[0]).max(initial=0)
    size, ends = (abs(gain), sorted((low, high) if gain >= 0 else (-low, -high)))
    interval = "" if math.isnan(low) else f" (95 % interval {format_return(ends[0])} to {format_return(ends[1])})"
    amount = f"mean return is {'higher' if gain >= 0 else 'lower'} by {format_return(size)}{interval}, on {count}"
    if math.isnan(gain):
        clauses.append(f"The policy cannot be compared with {name}: there is no episode that both have finished")
    elif low > rounding or high < -rounding:
        clauses.append(f"The policy is {'better' if gain > 0 else 'worse'} than {name}: its {amount}")
    else:
        clauses.append(f"No difference is shown between the policy and {name}: the policy's {amount}")
    for who, each in (("the policy", policy), (name, baseline)):
        if each.num_failed:
            clauses.append(f"{who} failed in {plural(each.num_failed, 'episode')}, which the comparison leaves out")
    if baseline.num_pairs > 1 and not any(map(np.ptp, returns)):
        clauses.append("the return of neither varies, so all episodes may be the same")
    return "; ".join(filter(None, [*clauses, baseline.caveat])) + "."


def comparison_table(contenders: Sequence[Contender]) -> list[list[str]]:
    """Return a heading and rows, with a column for each contender."""
    differences = [each.difference for each in contenders]
    rows = [
        ["on the same seeds", *(each.name for each in contenders)],
        ["mean return", *(format_return(each.mean("return")) for each in contenders)],
        [f"minus {contenders[0].name}", *(format_return(value) for value, _, _ in differences)],
        ["95 % interval", *("-" if math.isnan(x[1]) else " to ".join(map(format_return, x[1:])) for x in differences)],
        ["episodes", *(str(len(each.episodes.get("seed", ()))) for each in contenders)],
        ["failed episodes", *(str(each.num_failed) for each in contenders)],
    ]
    for name in dict.fromkeys(name for each in contenders for name in each.episodes if name.startswith(INFO_PREFIX)):
        rows.append([name.removeprefix(INFO_PREFIX), *(_format_mean(each, name) for each in contenders)])
    return [[*map(printable, row)] for row in rows]


def _format_mean(contender: Contender, column: str) -> str:
    """Return the mean of a column, with the number of its episodes if some have no value."""
    has_value = ~np.isnan(contender.episodes.get(column, np.zeros(0)))
    count = f" ({plural(int(has_value.sum()), 'episode')})" if has_value.any() and not has_value.all() else ""
    return format_number(contender.mean(column), ".4g") + count
