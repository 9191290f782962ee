"""The records of `controllers.py`, and the figures that are computed from one of them."""

import json
from pathlib import Path
from typing import Any

import numpy as np

from galampi.analysis.confidence_intervals import difference

RECORDS = Path(__file__).resolve().parent / "results/controllers.jsonl"
LABELS = {"model": "model learner", "replay": "replay learner", "sac": "SAC of Stable-Baselines3"}
Record = dict[str, Any]


def read_records() -> list[Record]:
    """Return the recorded runs."""
    return [*map(json.loads, RECORDS.read_text().splitlines())] if RECORDS.exists() else []


def gain(row: Record) -> float:
    """Return the share of the gap to the MPC that a policy closes; without an MPC, its gain in % of the return."""
    alone = np.mean(row["controller"])
    return float((np.mean(row["policy"]) - alone) / (row["mpc_minus_pid"] or abs(alone) / 100))


def judge(row: Record) -> str:
    """Return the verdict of a paired t test at 95 % on a policy against its controller."""
    _, low, high = difference(np.array(row["policy"]), np.array(row["controller"]))
    return "better" if low > 0 else "worse" if high < 0 else "not shown"
