"""What the file of the best policy says about a run's evaluations: the verdict on the controller, and their cost."""

import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from galampi.errors import ResultsError
from galampi.results.checkpoint import load_checkpoint
from galampi.results.file_names import Entry
from galampi.results.reader import Run
from galampi.results.schema import rank_file_name


@dataclass(frozen=True)
class Verdict:
    """Result of comparing the policies of a run with its controller. The gain belongs to the best policy."""

    num_compared: int = 0  # Policies that have been compared.
    last_update: int = 0  # Update of the newest of them.
    num_unconfirmed: int = 0  # Those that won on the episodes of all evaluations, but not on fresh ones.
    gain: float = math.nan  # Mean return minus the controller's, in the fresh episodes that both finished.
    low: float = math.nan  # Ends of its 95 % interval.
    high: float = math.nan
    num_pairs: int = 0  # Number of these episodes.
    num_fewer_failures: int = 0  # Failed fresh episodes of the controller minus those of the policy.


def best_path(out: Path) -> Path:
    """Return the path of the best policy of a run; rank 0 saves it."""
    return out / Entry.KEPT / "best" / rank_file_name(0)


def read_best(run: Run) -> dict[str, Any]:
    """Return the file of the best policy without its parameters, for display; nothing if it cannot be read."""
    try:
        return load_checkpoint(best_path(run.path), without=("learner", "contest"))
    except ResultsError:
        return {}


def count_evaluation_env_steps(run: Run) -> int:
    """Return the env steps of the evaluations during training, without those that a stop has cancelled.

    The file of the best policy has the whole count. The table lacks confirmations, but earlier releases have only that.
    """
    rows = run.ranks[0].evaluations.read("mean_length", "num_episodes")
    in_table = round(float(rows["mean_length"] @ rows["num_episodes"]))
    return max(int(read_best(run).get("evaluation_env_steps", 0)), in_table)
