"""Measures the seconds of an update of the Atari jobs, on two ranks that have a core each.

    python benchmarks/update_times.py

It needs an idle machine for four minutes, and writes results/update-times.json. From that file and the records of
experiments/paper-small, docs/tables.py computes the time to a return.
"""

import json
from itertools import product
from pathlib import Path

from programs import errors_in_one_line
from speed import contestants

from galampi.runtime.machine import processor_and_date

RECORD = Path(__file__).parent / "results/update-times.json"
GAMES = {"breakout": "ALE/Breakout-v5", "pong": "ALE/Pong-v5"}
SIMULATORS_OF_A_RANK = (16, 4)
NUM_ROUNDS = 3
SECONDS = 8.0


def measure_update_s(environment: str, num_envs: int) -> float:
    """Return the mean seconds of an update with push-sum."""
    sample = contestants.training(2, SECONDS, environment=environment, num_envs=num_envs)
    return float(sum(sample["phases_s"].values()))


if __name__ == "__main__":
    with errors_in_one_line():
        samples = [
            {"game": game, "num_envs": num_envs, "update_s": measure_update_s(GAMES[game], num_envs)}
            for _, game, num_envs in product(range(NUM_ROUNDS), GAMES, SIMULATORS_OF_A_RANK)
        ]
    RECORD.write_text(json.dumps({**processor_and_date(), "samples": samples}, indent=1) + "\n", encoding="utf-8")
