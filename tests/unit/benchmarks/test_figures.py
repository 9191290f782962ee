"""Figures computed from the samples of a benchmark."""

import pytest
from speed.figures import EMULATORS, F32, ONE, SB3, TWO, summarize


def summary(start: str, *rounds) -> dict:
    (found,) = [each for each in summarize(rounds) if each["name"].startswith(start)]
    return found


def test_comparison_is_the_median_ratio_of_the_rounds() -> None:
    # The machine is half as fast in the second round, and a third in the third.
    rounds = [
        {F32: {"steps_per_s": two}, SB3: {"steps_per_s": peer}} for two, peer in ((2400, 800), (1200, 400), (800, 400))
    ]
    found = summary("2 ranks, float32, over Stable", *rounds)
    assert (found["value"], found["least"], found["greatest"]) == (3.0, 2.0, 3.0)


def test_share_of_gossip_in_an_update() -> None:
    found = summary("gossip's share", {TWO: {"phases_s": {"learn_s": 0.0985, "gossip_s": 0.0015}}})
    assert found["value"] == pytest.approx(1.5)


def test_figure_without_samples_has_no_value() -> None:
    speeds = {F32: {"steps_per_s": 1000}, EMULATORS: {"steps_per_s": 4000}}
    assert summary("2 ranks, bfloat16, over the emulators", speeds)["value"] is None


def test_speed_of_two_ranks_over_one() -> None:
    assert summary("2 ranks over 1", {TWO: {"steps_per_s": 1900}, ONE: {"steps_per_s": 1000}})["value"] == 1.9
