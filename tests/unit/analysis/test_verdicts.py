"""The sentence and the table that compare a policy with a baseline."""

from dataclasses import replace

import h5py
import numpy as np
import pytest

from galampi.analysis.baselines import comparison_table, make_contender, verdicts
from galampi.results.evaluation import EvaluatedEpisode, read_comparison, write_comparison


def episodes(returns, numbers=()):
    """Return episodes with these returns; None is a failure."""
    return [
        EvaluatedEpisode(
            episode=k + 1,
            seed=k,
            episodic_return=np.nan if value is None else value,
            length=1,
            end="terminated",
            taken=np.zeros(1),
            error="failed" * (value is None),
            numbers=numbers[k] if numbers else {},
        )
        for k, value in enumerate(returns)
    ]


def verdict(ours, theirs, num_players=1):
    policy = episodes(ours)
    contenders = [
        make_contender(name, played, policy, is_baseline=played is not policy, num_players=num_players)
        for name, played in (("policy", policy), ("pid", episodes(theirs)))
    ]
    return verdicts(contenders)["pid"]


def test_sentence_says_who_is_better_by_how_much_and_on_how_many_episodes():
    # Student's t for five degrees of freedom is 2.571, and the standard error is 0.365.
    amount, high, low = "by 10.00 (95 % interval 9.06 to 10.94), on 6 episodes.", [9, 11, 13] * 2, [0, 1, 2] * 2
    assert verdict(high, low) == f"The policy is better than pid: its mean return is higher {amount}"
    assert verdict(low, high) == f"The policy is worse than pid: its mean return is lower {amount}"


@pytest.mark.parametrize(
    ("ours", "theirs", "words"),
    [
        ([0, 5, 2], [3, 1, 2], "No difference is shown"),
        ([9], [1], "No difference is shown between the policy and pid: the policy's mean return is higher by 8.00, on"),
        ([1, 1], [0, 0], "it takes at least 6 pairs to show a difference"),
        ([100.000001, 200.000001] * 3, [100, 200] * 3, "No difference is shown"),
        ([5, 5], [1, 1], "all episodes may be the same"),
        ([9, None, 9.1, 9], [1, 2, 1, None], "on 2 episodes that both finished; the policy failed in 1 episode"),
        (
            [9, None] * 15,
            [1, 0] * 15,
            "The policy fails more often than pid, so it is not better",
        ),
        ([9] * 29 + [None], [1] * 30, "The policy fails more often than pid, so it is not better"),
        ([9, *[None] * 9], [1] * 10, "The policy is worse than pid"),
        ([1, 0] * 15, [9, None] * 15, "The policy fails less often than pid, but is not shown to be better"),
        ([1] * 6, [None] * 6, "The policy is better than pid: there is no episode that both have finished"),
        ([9] * 6 + [None], [1] * 6 + [None], "The policy is better than pid"),
        ([None, None], [None, None], "cannot be compared with pid"),
    ],
)
def test_sentence_claims_no_more_than_the_episodes_show(ours, theirs, words):
    assert words in verdict(ours, theirs)


def test_players_who_share_a_reward_count_once():
    interval = verdict([9, 11, 13], [0, 1, 2]).partition("(")[2].partition(")")[0]
    assert f"({interval}), on 3 games of 2 agents" in verdict([9, 9, 11, 11, 13, 13], [0, 0, 1, 1, 2, 2], 2)


def test_game_is_lost_if_one_player_fails():
    assert "so it is not better" in verdict([9] * 19 + [None], [1] * 20, 2)


def test_failed_reset_and_interruption_are_no_losses():
    policy = episodes([None] + [9] * 9)
    policy[0] = replace(policy[0], length=0)
    contenders = [make_contender("pid", each, policy, is_baseline=True) for each in (policy, episodes([1] * 7))]
    assert verdicts(contenders)["pid"].startswith("The policy is better than pid")


@pytest.mark.parametrize(
    ("ours", "theirs"), [([9, None, 11, 13], [0, 5, 1, None]), ([9, None] * 8, [1] * 16), ([9, 8] * 3, [1] * 6)]
)
def test_older_files_get_a_sentence_too(tmp_path, ours, theirs):
    policy, pid = episodes(ours), episodes(theirs)
    contenders = [make_contender("pid", each, policy, is_baseline=each is pid) for each in (policy, pid)]
    with h5py.File(tmp_path / "old.h5", "w") as file:
        write_comparison(file, contenders)
        for group in file["comparison"].values():
            del group.attrs["num_pairs"], group.attrs["num_players"], group.attrs["caveat"], group.attrs["num_stuck"]
            del group["outcomes"]
        assert verdicts(read_comparison(file)) == verdicts(contenders)


def test_table_has_the_means_of_the_same_seeds():
    policy = episodes([-1, None, -3])
    players = policy, episodes([-2, -90, -4]), episodes([None] * 3)
    contenders = [make_contender("any", each, policy, is_baseline=each is not policy) for each in players]
    rows = {name: cells for name, *cells in comparison_table(contenders)}
    assert rows["mean return"][:2] == ["-2.00", "-3.00"]
    assert (rows["episodes"], rows["failed episodes"]) == (["2", "2", "0"], ["1", "0", "3"])


def test_table_counts_the_episodes_of_a_number_that_some_lack():
    played = episodes([1, 2, 3], [{"info: cop": 2.0}, {}, {"info: cop": 4.0}])
    assert comparison_table([make_contender("policy", played, played, is_baseline=False)])[-1] == [
        "cop",
        "3 (2 episodes)",
    ]
