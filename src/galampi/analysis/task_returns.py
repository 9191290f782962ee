"""Returns by task as text: in a line, or in a table."""

from collections.abc import Mapping
from math import inf, isnan, nan

from galampi.analysis.mean_returns import worst_task
from galampi.results.evaluation import Scores
from galampi.runtime.format_return import format_return


def describe_tasks(returns: Mapping[str, float], max_characters: float = inf) -> str:
    """Return each task with its return, and mark the worst; only that one if the line would be too long."""
    if not returns:
        return ""
    worst = worst_task(returns)
    texts = {name: f"{name} {format_return(value, 1)}" for name, value in returns.items()}
    texts[worst] += " (worst)" * (len(returns) > 1 and not any(map(isnan, returns.values())))
    return line if len(line := ", ".join(texts.values())) <= max_characters else texts[worst]


def task_table(columns: Mapping[str, Scores]) -> list[list[str]]:
    """Return a heading, a row for each task, one for the worst, and the same for the held-out tasks."""
    rows = [["mean return by task", *columns]]
    for kind, suffix in (("task_returns", ""), ("held_out_returns", " (held out)")):
        returns: list[Mapping[str, float]] = [getattr(scores, kind) for scores in columns.values()]
        names = dict.fromkeys(name for own in returns for name in own)
        rows += [[f"in {name}{suffix}", *(format_return(own.get(name, nan)) for own in returns)] for name in names]
        if len(names) > 1:
            rows.append([f"worst task{suffix}", *(format_return(own.get(worst_task(own), nan)) for own in returns)])
    return rows
