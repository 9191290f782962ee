"""Compares the episodes of a policy with those of its baselines, and lays out the table."""

import math
from collections.abc import Mapping, Sequence

import numpy as np

from galampi.analysis.comparison import Estimate, mean
from galampi.analysis.text_format import format_number, printable
from galampi.results.comparison import INFO_PREFIX, Contender
from galampi.results.evaluation import EvaluatedEpisode
from galampi.runtime.format_return import format_return

_UNKNOWN = Estimate(math.nan, math.nan, math.nan)


def make_contender(
    name: str, played: Sequence[EvaluatedEpisode], reference: Sequence[EvaluatedEpisode], *, is_baseline: bool
) -> Contender:
    """Sum up some episodes, and pair them by seed with the `reference`. Failed episodes are only counted."""
    whole = [each for each in played if not each.error]
    theirs = {each.seed: each.episodic_return for each in reference if not each.error}
    differences = np.array([each.episodic_return - theirs[each.seed] for each in whole if each.seed in theirs])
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
    )


def _to_columns(rows: Sequence[Mapping[str, float]]) -> dict[str, np.ndarray]:
    names = dict.fromkeys(name for row in rows for name in row)
    return {name: np.array([row.get(name, math.nan) for row in rows], np.float64) for name in names}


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
        rows.append([name.removeprefix(INFO_PREFIX), *(format_number(each.mean(name), ".4g") for each in contenders)])
    return [[*map(printable, row)] for row in rows]
