"""The sentence and the table that compare a policy with a baseline."""

import h5py
import numpy as np
import pytest

from galampi.analysis.baselines import comparison_table, make_contender, verdicts
from galampi.results.comparison import read_comparison, write_comparison
from galampi.results.evaluation import EvaluatedEpisode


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
    # Student's t for two degrees of freedom is 4.303, and the standard error is 0.577.
    amount = "by 10.00 (95 % interval 7.52 to 12.48), on 3 episodes."
    assert verdict([9, 11, 13], [0, 1, 2]) == f"The policy is better than pid: its mean return is higher {amount}"
    assert verdict([0, 1, 2], [9, 11, 13]) == f"The policy is worse than pid: its mean return is lower {amount}"


@pytest.mark.parametrize(
    ("ours", "theirs", "words"),
    [
        ([0, 5, 2], [3, 1, 2], "No difference is shown"),
        ([9], [1], "No difference is shown between the policy and pid: the policy's mean return is higher by 8.00, on"),
        ([100.000001, 200.000001], [100, 200], "No difference is shown"),
        ([5, 5], [1, 1], "all episodes may be the same"),
        ([9, None, 9.1, 9], [1, 2, 1, None], "on 2 episodes; the policy failed in 1 episode"),
        ([1, 2], [None, None], "cannot be compared with pid"),
    ],
)
def test_sentence_claims_no_more_than_the_episodes_show(ours, theirs, words):
    assert words in verdict(ours, theirs)


def test_players_who_share_a_reward_count_once():
    interval = verdict([9, 11, 13], [0, 1, 2]).partition("(")[2].partition(")")[0]
    assert f"({interval}), on 3 games of 2 players" in verdict([9, 9, 11, 11, 13, 13], [0, 0, 1, 1, 2, 2], 2)


def test_older_files_get_a_sentence_too(tmp_path):
    policy, pid = episodes([9, None, 11, 13]), episodes([0, 5, 1, None])
    contenders = [make_contender("pid", each, policy, is_baseline=each is pid) for each in (policy, pid)]
    with h5py.File(tmp_path / "old.h5", "w") as file:
        write_comparison(file, contenders)
        for group in file["comparison"].values():
            del group.attrs["num_pairs"], group.attrs["num_players"], group.attrs["caveat"]
        assert verdicts(read_comparison(file)) == verdicts(contenders)


def test_table_counts_the_episodes_of_a_number_that_some_lack():
    played = episodes([1, 2, 3], [{"info: cop": 2.0}, {}, {"info: cop": 4.0}])
    assert comparison_table([make_contender("policy", played, played, is_baseline=False)])[-1] == [
        "cop",
        "3 (2 episodes)",
    ]
