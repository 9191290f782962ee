"""Draws the README's film, without control and with the policy of a run: python docs/film_picture.py runs/film."""

import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

from galampi import load_policy
from galampi.analysis.figures.drawing import SERIES, figure_style

NUM_JETS, NUM_ENV_STEPS = 5, 400


def last_heights(act: Callable[[np.ndarray], np.ndarray]) -> np.ndarray:
    """Return the film's height in each cell at the end of an episode."""
    from film import Film

    film = Film(NUM_JETS)
    observation, _ = film.reset(seed=0)
    for _ in range(NUM_ENV_STEPS):
        observation, *_ = film.step(act(observation))
    return film.state[0]


def draw(run: str) -> None:
    """Draw both films from the same start."""
    controls = {"no control": lambda _: np.zeros(NUM_JETS), "trained policy": load_policy(run, greedy=True)}
    from film import DX, FIRST_JET, JET_SPACING  # Loading the policy has imported the module of its run.

    figure, jets = Figure(figsize=(9.6, 2.7), layout="constrained"), FIRST_JET + JET_SPACING * np.arange(NUM_JETS)
    for axes, (name, act) in zip(figure.subplots(2, sharex=True, sharey=True), controls.items(), strict=True):
        heights = last_heights(act)
        axes.fill_between(DX * np.arange(len(heights)), heights, color=SERIES[0], alpha=0.6, linewidth=0)
        axes.text(0.01, 0.95, name, transform=axes.transAxes, va="top", weight="bold")
        axes.set(ylabel="height", xlim=(DX * FIRST_JET / 2, DX * len(heights)), ylim=(0, 1.8))
        axes.grid(visible=False)
    axes.plot(DX * jets, np.full(NUM_JETS, 1.55), "v", color=SERIES[1])
    axes.text(DX * jets[-1] + 2, 1.55, "jets", color=SERIES[1], va="center")
    axes.set_xlabel("distance from the inlet")
    figure.savefig(Path(__file__).with_name("images") / "film.png", dpi=160, metadata={"Software": None})


if __name__ == "__main__":
    with figure_style():
        draw(sys.argv[1])
