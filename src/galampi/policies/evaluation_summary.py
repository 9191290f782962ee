"""The episodes of an evaluation, and their summary."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from galampi.analysis.baselines import comparison_table, verdicts
from galampi.analysis.mean_returns import task_table, worst_task
from galampi.analysis.text_format import align_columns
from galampi.job.atari_protocol import describe_score
from galampi.policies.play_episodes import EpisodeLimits
from galampi.policies.stored_policy import StoredPolicy
from galampi.results.evaluation import Actions, Contender, EvaluatedEpisode, Scores
from galampi.runtime.format_numbers import format_return, plural

_DESCRIPTIONS: dict[Actions, str] = {
    "sample": "stochastic actions, as in training",
    "greedy": "deterministic actions, without noise",
}


@dataclass(frozen=True)
class EvaluationResult:
    """Episodes of an evaluation."""

    episodes: Mapping[Actions, Sequence[EvaluatedEpisode]]  # By "sample" or "greedy"; sorted by episode number.
    limits: EpisodeLimits
    comparison: Sequence[Contender] = ()
    task_names: Sequence[str] = ()
    held_out_names: Sequence[str] = ()  # The tasks of the episodes index `task_names` and then these.
    path: Path | None = None  # File that holds them.

    def returns(self, actions: Actions) -> np.ndarray:
        """Return the returns of the whole episodes of one way of choosing actions, without the held-out tasks."""
        num_tasks = len(self.task_names) or 1
        return np.array([e.episodic_return for e in self.episodes[actions] if not e.error and e.task < num_tasks])

    def scores(self, actions: Actions) -> Scores:
        """Return the mean returns of one way of choosing actions."""
        return Scores.of_episodes(self.episodes[actions], self.task_names, self.held_out_names)

    @property
    def better(self) -> Actions:
        """The way of choosing actions with the fewest failures, and then the highest mean return."""
        return max(self.episodes, key=lambda actions: (len(self.returns(actions)), self.scores(actions).mean_return))


def summary(stored: StoredPolicy, played: EvaluationResult) -> str:
    """Return the results of an evaluation as a few lines of text."""
    first, *others = played.episodes
    num_ranks, score = len(stored.updates), describe_score(stored.job.environment)
    source = f"mean of {num_ranks} ranks" if stored.source == "mean" and num_ranks > 1 else stored.source
    lines = [
        f"policy    {source}, {stored.describe_age()}",
        f"return    {_describe_returns(played, first)}, {score}; {_DESCRIPTIONS[first]}",
        *(f"{actions:10}{_describe_returns(played, actions)}; {_DESCRIPTIONS[actions]}" for actions in others),
        *_describe_early_ends(played),
    ]
    if played.task_names:
        lines += ["", *align_columns(task_table({way: played.scores(way) for way in played.episodes}))]
    if played.comparison:
        table = align_columns(comparison_table(played.comparison))
        lines = ["", *verdicts(played.comparison).values(), "", *lines, "", *table, ""]
    return "\n".join(lines)


def _describe_returns(played: EvaluationResult, actions: Actions) -> str:
    returns, scores = played.returns(actions), played.scores(actions)
    if len(tasks := scores.task_returns) > 1:
        worst = worst_task(tasks)
        return (
            f"mean {format_return(scores.mean_return)} over {len(tasks)} tasks, worst {format_return(tasks[worst])} "
            f"({worst}); {plural(len(returns), 'episode')}"
        )
    deviation = f" +- {format_return(returns.std(ddof=1))} (standard deviation)" if len(returns) > 1 else ""
    return (
        f"mean {format_return(returns.mean())}{deviation}, median {format_return(float(np.median(returns)))}, from "
        f"{format_return(returns.min())} to {format_return(returns.max())}; {plural(len(returns), 'episode')}"
    )


def _describe_early_ends(played: EvaluationResult) -> Iterator[str]:
    """Yield a line each about the policy's episodes that failed, were stuck, or were cut."""
    limits = played.limits
    ends = [episode.end for episodes in played.episodes.values() for episode in episodes]
    total = plural(len(ends), "episode") + " of the policy" * bool(played.comparison)
    if num_failed := ends.count("failed"):
        yield f"failed    {num_failed} of {total}; the returns are those of the others"
    if limits.stuck_after is not None:
        yield (
            f"stuck     {ends.count('stuck')} of {total} ({limits.stuck_after:,} env steps without reward or lost life)"
        )
    if cut := ends.count("cut"):
        yield f"cut       {cut} of {total} ({limits.max_episode_steps:,} env steps, --max-episode-steps)"
