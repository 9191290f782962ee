"""Figures of the benchmark: the contestants, and numbers computed from their samples of one round.

A comparison is the median of the ratios within rounds, because a busy machine slows both sides of a ratio.
"""

import statistics
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from speed.contestants import PPO_PROBLEMS, SMALL_PROBLEMS

BF16, F32, ONE, SB3, EMULATORS = "2 ranks, bfloat16", "2 ranks, float32", "1 rank", "Stable-Baselines3", "emulators"
SAMPLE_FACTORY = "Sample Factory"
TWO = "2 ranks"
"""Two ranks with the faster precision of this processor."""
SLOWED, SLOWED_ALLREDUCE = "4 ranks, one slowed", "4 ranks, one slowed, allreduce"
EXCHANGE_2, EXCHANGE_4 = "exchange of 2", "exchange of 4"
PPO_TWO, PPO_SB3 = "PPO, Pong, 2 ranks", f"PPO, Pong, {SB3}"
OWN_CARTPOLE, OWN_TWO = "PPO, CartPole-v1, own objective", f"{PPO_TWO}, own objective"

Round = Mapping[str, Any]


def _speed_ratio(one: str, other: str, samples: Round) -> float:
    return float(samples[one]["steps_per_s"] / samples[other]["steps_per_s"])


def _gossip_percent(name: str, samples: Round) -> float:
    return float(100 * samples[name]["phases_s"]["gossip_s"] / sum(samples[name]["phases_s"].values()))


def _memory_mib(name: str, samples: Round) -> float:
    return float(samples[name]["pss_bytes"] / 2**20)


def ppo_names(problem: str) -> tuple[str, str]:
    """Return the names of galampi's PPO and of Stable-Baselines3's on a problem."""
    return f"PPO, {problem}", f"PPO, {problem.removeprefix('envpool/')}, {SB3}"


Figures = Mapping[tuple[str, str], Callable[[Round], float]]
"""Functions that compute a figure from the samples of a round, by contestant; by the figure's name and unit."""

PPO_FIGURES: Figures = {
    (f"{problem}, 1 rank over Stable-Baselines3 PPO on gymnasium, one core", "x"): partial(
        _speed_ratio, *ppo_names(problem)
    )
    for problem in PPO_PROBLEMS
} | {
    ("Pong, 2 ranks over Stable-Baselines3 PPO, two cores", "x"): partial(_speed_ratio, PPO_TWO, PPO_SB3),
    ("CartPole-v1, own objective over Stable-Baselines3 PPO, one core", "x"): partial(
        _speed_ratio, OWN_CARTPOLE, ppo_names("CartPole-v1")[1]
    ),
    ("Pong, PPO: own objective over the default, 2 ranks", "x"): partial(_speed_ratio, OWN_TWO, PPO_TWO),
    ("Pong, PPO: gossip's share of an update, 2 ranks", "%"): partial(_gossip_percent, PPO_TWO),
    ("Pong, PPO: memory of a rank (PSS)", "MiB"): partial(_memory_mib, PPO_TWO),
}
FIGURES: Figures = {
    ("2 ranks, bfloat16, over Stable-Baselines3 A2C", "x"): partial(_speed_ratio, BF16, SB3),
    ("2 ranks, float32, over Stable-Baselines3 A2C", "x"): partial(_speed_ratio, F32, SB3),
    ("2 ranks over Sample Factory APPO", "x"): partial(_speed_ratio, TWO, SAMPLE_FACTORY),
    ("2 ranks, bfloat16, over the emulators alone", "x"): partial(_speed_ratio, BF16, EMULATORS),
    ("2 ranks, float32, over the emulators alone", "x"): partial(_speed_ratio, F32, EMULATORS),
    ("gossip's share of an update, 2 ranks", "%"): partial(_gossip_percent, TWO),
    ("gossip step, 6.75 MB, 2 ranks", "ms"): lambda samples: 1e3 * samples[EXCHANGE_2]["step_s"],
    ("gossip step, 6.75 MB, 4 ranks", "ms"): lambda samples: 1e3 * samples[EXCHANGE_4]["step_s"],
    ("2 ranks over 1, a core each", "x"): partial(_speed_ratio, TWO, ONE),
    ("gossip over allreduce, 4 ranks, one slowed 3x", "x"): partial(_speed_ratio, SLOWED, SLOWED_ALLREDUCE),
    ("memory of a rank (PSS)", "MiB"): partial(_memory_mib, TWO),
    ("train to first update, 2 ranks", "s"): lambda samples: samples[TWO]["first_update_s"],
    **{
        (f"{problem}, 1 rank over Stable-Baselines3 A2C, one core", "x"): partial(
            _speed_ratio, problem, f"{problem}, {SB3}"
        )
        for problem in SMALL_PROBLEMS
    },
    **PPO_FIGURES,
}


def summarize(rounds: Sequence[Round], figures: Figures = FIGURES) -> list[dict[str, Any]]:
    """Return median, minimum and maximum of each figure over the rounds; None if no round has the needed samples."""
    summaries = []
    for (name, unit), compute in figures.items():
        values = []
        for samples in rounds:
            with suppress(KeyError):
                values.append(compute(samples))
        value = statistics.median(values) if values else None
        least, greatest = min(values, default=None), max(values, default=None)
        summaries.append({"name": name, "unit": unit, "value": value, "least": least, "greatest": greatest})
    return summaries
