"""Policies read from the checkpoints of a run."""

import numpy as np
import pytest
from support.runs import make_run, shrink

from galampi.errors import ResultsError
from galampi.policies.stored_policy import find_policy
from galampi.results import open_run
from galampi.results.checkpoint import load_checkpoint, save_checkpoint
from galampi.results.job_file import JobFile


def test_mean_policy_is_weighted_by_push_sum_weight(store) -> None:
    out = store("CartPole-v1", weights=(0.25, 1.5, 1.25))
    z = load_checkpoint(out / "checkpoint/rank-0000.h5")["learner"]["z"]
    policy = find_policy(out)
    # Rank r holds z + r: the mean is z + (0.25 * 0 + 1.5 * 1 + 1.25 * 2) / 3.
    # Rounding errors scale with the terms, which may cancel.
    np.testing.assert_allclose(policy.z, z + 4 / 3, rtol=0, atol=4 * np.spacing(np.abs(z).max() + 2))
    assert (policy.source, policy.updates, policy.env_steps) == ("mean", (70, 71, 72), 3000)


def test_policy_of_one_rank_is_exact(store) -> None:
    out = store("CartPole-v1", weights=(0.3, 1.7))
    policy = find_policy(out, rank=1)
    assert policy.z.tobytes() == load_checkpoint(out / "checkpoint/rank-0001.h5")["learner"]["z"].tobytes()
    assert (policy.source, policy.updates, policy.env_steps) == ("rank 1", (71,), 1000)


def test_kept_checkpoint_is_selected_by_update(store) -> None:
    out = store("CartPole-v1", kept=40)
    np.testing.assert_array_equal(find_policy(out, update=40).z, find_policy(out).z + 10)
    with pytest.raises(ResultsError, match=r"no checkpoint of update 41; checkpoints exist for updates 40$"):
        find_policy(out, update=41)


@pytest.mark.parametrize("num_ranks", [1, 3])
def test_kept_checkpoint_uses_the_ranks_of_its_time(store, num_ranks) -> None:
    out = store("CartPole-v1", weights=(0.5, 1.5), kept=40)
    then = find_policy(out, update=40)
    JobFile.create(out, {"job_toml": open_run(out).job_toml}, num_ranks)
    assert find_policy(out, update=40).z.tobytes() == then.z.tobytes()
    assert find_policy(out, rank=1, update=40).updates == (71,)
    with pytest.raises(ResultsError, match=r"rank is 2; must lie in \[0, 1\]"):
        find_policy(out, rank=2, update=40)


def test_ranks_without_exchange_have_no_mean_policy(store) -> None:
    out = store("CartPole-v1", weights=(1.0, 1.0), settings={"gossip.method": "none"}, kept=40)
    for update in (None, 40):
        with pytest.raises(ResultsError, match=r"its 2 ranks never exchanged parameters, .* choose one with --rank R"):
            find_policy(out, update=update)
    assert find_policy(out, rank=1).source == "rank 1"


def test_mean_policy_of_one_rank_needs_no_exchange(store) -> None:
    assert find_policy(store("CartPole-v1", settings={"gossip.method": "none"})).source == "mean"


def test_missing_kept_checkpoint_names_the_setting(store) -> None:
    with pytest.raises(ResultsError, match=r"only the newest is kept; see checkpoint\.keep_every_updates"):
        find_policy(store("CartPole-v1"), update=5)


def test_unknown_rank_is_refused(store) -> None:
    with pytest.raises(ResultsError, match=r"rank is 2; must lie in \[0, 1\]"):
        find_policy(store("CartPole-v1", weights=(1.0, 1.0)), rank=2)


def test_mean_policy_needs_checkpoints_of_all_ranks(store) -> None:
    out = store("CartPole-v1", weights=(1.0, 1.0))
    (out / "checkpoint/rank-0001.h5").unlink()
    with pytest.raises(ResultsError, match=r"rank-0001\.h5: no such file"):
        find_policy(out)
    assert find_policy(out, rank=0).source == "rank 0"


def test_truncated_checkpoint_is_reported(store) -> None:
    out = store("CartPole-v1")
    path = out / "checkpoint/rank-0000.h5"
    path.write_bytes(path.read_bytes()[:-500])
    with pytest.raises(ResultsError, match=r"rank-0000\.h5: .*truncated") as error:
        find_policy(out)
    assert "\n" not in str(error.value)


@pytest.mark.parametrize("learner", [{}, {"z": np.zeros(3, np.float32)}])
def test_checkpoint_with_other_parameters_is_refused(store, learner) -> None:
    out = store("CartPole-v1", weights=(1.0, 1.0))
    state = load_checkpoint(out / "checkpoint/rank-0001.h5")
    save_checkpoint(out / "checkpoint/rank-0001.h5", {**state, "learner": learner})
    with pytest.raises(ResultsError, match=r"rank-0001\.h5: its parameters are missing or do not match"):
        find_policy(out)


def test_policy_has_the_env_steps_of_ranks_that_it_does_not_come_from(store) -> None:
    """They decide the level of a curriculum."""
    out = make_run(store("CartPole-v1", weights=(1.0, 1.0), kept=40), num_updates=20)
    for folder, time_s in (("checkpoint", 2.0), ("kept/update-00000040", 1.0)):
        path = out / folder / "rank-0000.h5"
        save_checkpoint(path, load_checkpoint(path) | {"time_s": time_s, "num_ranks": 1})
    assert find_policy(out, rank=0).env_steps == 1000 + 20 * 80
    shrink(out, 1)
    assert (find_policy(out).env_steps, find_policy(out, update=40).env_steps) == (1000 + 20 * 80, 1000 + 10 * 80)
