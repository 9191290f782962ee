"""The statistic `score`: the return at the end of the budget, beside published ones."""

from collections.abc import Iterator, Sequence

import numpy as np

from galampi.analysis.experiments.outcome import Arm, ExperimentOutcome
from galampi.analysis.figures.learning import PUBLISHED_RETURNS, PUBLISHED_STEPS
from galampi.analysis.statistics import Floats


def describe_scores(outcome: ExperimentOutcome, arm: Arm, baseline: Arm | None) -> dict[str, str]:
    """Return the cells of an arm's row by their headings."""
    runs = list(arm.runs.values())
    # Some records of earlier releases have only a curve.
    scores = [run.final_return if "num_recent" in run.about else run.curve[-1] for run in runs]
    cells = {"env steps": f"{max(run.env_steps for run in runs):,.0f}", "return": mean_and_error(scores)}
    cells["each seed"] = "; ".join(map(format_score, scores))
    if outcome.plan.fresh_episodes:
        cells["evaluated"] = format_score(float(np.mean([run.evaluated for run in runs])))
    return cells


def compare_with_published(outcome: ExperimentOutcome, arms: Sequence[Arm], baseline: Arm | None) -> Iterator[str]:
    """Yield a line for each published score of some arms."""
    for source, at, score in dict.fromkeys(each for arm in arms for each in published_scores(arm)):
        yield f"  {source}: {format_score(score)} after {at:,.0f} env steps"


def published_scores(arm: Arm) -> Iterator[tuple[str, float, float]]:
    """Yield source, env steps and return of each published curve at the env steps of an arm, as far as it reaches."""
    for source, (env_steps, returns) in published_curves(arm).items():
        at = np.clip(max(run.env_steps for run in arm.runs.values()), env_steps[0], env_steps[-1])
        yield source, at, np.interp(at, env_steps, returns)


def published_curves(arm: Arm) -> dict[str, Floats]:
    """Return env steps and returns, [2, K], by their source: those of the plan, or else A2C's on Atari games."""
    curves = {source: np.array(sorted(points)).T for source, points in arm.published.items()}
    games = {run.job.environment.id for run in arm.runs.values() if not arm.published}
    for game in games & PUBLISHED_RETURNS.keys():
        curves["A2C of OpenAI Baselines"] = np.array([PUBLISHED_STEPS, PUBLISHED_RETURNS[game]])
    return curves


def format_score(number: float, like: float | None = None) -> str:
    """Return a number with the decimals that suit it, or another one; a dash for NaN."""
    size = abs(number if like is None else like)
    return f"{number:,.{0 if size >= 100 else 1 if size >= 1 else 2}f}" if np.isfinite(number) else "-"


def mean_and_error(values: Sequence[float]) -> str:
    """Return the mean, and of several values its standard error."""
    mean = float(np.mean(values))
    if len(values) == 1 or np.isnan(mean):
        return format_score(mean)
    return f"{format_score(mean)} ± {format_score(np.std(values, ddof=1) / np.sqrt(len(values)), like=mean)}"
