"""Tells the user whether to use the controller alone or with the residual policy."""

import math
import shlex
from typing import Any

from galampi.results.best_policy_file import Verdict, read_best
from galampi.results.reader import Run
from galampi.runtime.format_numbers import format_return, plural


def summarize_verdict(run: Run) -> dict[str, Any] | None:
    """Return the fields of a run's `Verdict`, and in `use` "controller" or "policy"; None if there is no verdict."""
    best = read_best(run)
    if "verdict" not in best:
        return None
    return {"use": "controller" if best["is_controller"] else "policy", **best["verdict"]}


def describe_verdict(run: Run) -> list[str]:
    """Return sentences that say which of the two to use and why, or how to find out, for a run with a controller."""
    best, command = read_best(run), f"python -m galampi evaluate {shlex.quote(str(run.path))} --greedy"
    if "verdict" not in best:
        return [
            "None yet: the policy may be worse than your controller.",
            f"Compare them with `{command}`.",
            *["With evaluation.every_env_steps, training does that."] * (not run.ranks[0].evaluations.num_rows),
        ]
    verdict = Verdict(**best["verdict"])
    if best["is_controller"]:
        sentences = ["Keep your controller; export and load_policy correct nothing.", *_describe_loss(verdict, best)]
    else:
        sentences = ["Use the best policy, not the controller alone.", *_describe_gain(verdict)]
    if (run.ranks[0].updates.read("update", start=-1)["update"] > verdict.last_update).any():
        sentences.append(f"The newest policy has not been compared; `{command} --checkpoint newest` does that.")
    return sentences


def _describe_loss(verdict: Verdict, best: dict[str, Any]) -> list[str]:
    sentences = []
    if count := verdict.num_compared:
        policies = "The one evaluated policy has not" if count == 1 else f"None of the {count:,} evaluated policies has"
        sentences.append(f"{policies} beaten it beyond chance.")
    if count := verdict.num_unconfirmed:
        sentences.append(
            f"{count:,} won at first, but not again on fresh episodes; more evaluation.num_episodes show smaller gains."
        )
    if num_failed := best["num_failed"]:
        sentences.append(
            f"The controller itself failed in {num_failed:,} of {plural(best['num_episodes'], 'episode')}."
        )
    return sentences


def _describe_gain(verdict: Verdict) -> list[str]:
    sentences = []
    if verdict.num_pairs:
        ends = f"{format_return(verdict.low)} to {format_return(verdict.high)}"
        interval = "" if math.isnan(verdict.low) else f" (95 % interval {ends})"
        sentences.append(
            f"On {plural(verdict.num_pairs, 'fresh episode')}, its mean return minus the controller's is "
            f"{format_return(verdict.gain)}{interval}."
        )
    if verdict.num_fewer_failures:
        sentences.append(
            f"It failed in {plural(verdict.num_fewer_failures, 'fresh episode')} fewer than the controller."
        )
    return sentences
