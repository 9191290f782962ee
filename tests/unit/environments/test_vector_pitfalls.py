"""Vector environments of older styles, stateful vector wrappers, and masks that cannot apply."""

import pytest
from support.learners import start_learner

import galampi
from galampi.errors import UserError


def collect(name, **environment):
    environment |= {"id": f"support.pitfall_envs:{name}", "num_envs": 4}
    return start_learner(galampi.load_job(None, {"environment": environment, "learner.rollout_length": 60}))[
        1
    ].collect()


@pytest.mark.parametrize("key", ["final_observation", "terminal_observation"])
def test_older_key_of_the_last_observation_needs_its_autoreset_mode(key):
    with pytest.raises(UserError, match=rf"the info has '{key}'; metadata\['autoreset_mode'\] must then be SAME_STEP"):
        collect("OldStyle", kwargs={"key": key})
    rollout, _ = collect("OldStyle", kwargs={"key": key, "mode": "SameStep"})
    assert rollout.valid.all() and rollout.last_observations[0].tolist() == [0, 1]


def test_partial_resets_keep_the_statistics_of_other_simulators():
    _, episodes = collect("Coins", wrappers=["gymnasium.wrappers.vector:RecordEpisodeStatistics"])
    assert len(episodes) > 4
    assert [each.numbers["episode.r"] for each in episodes] == [each.episodic_return for each in episodes]


def test_mask_for_a_box_is_ignored():
    rollout, _ = collect("Pump", kwargs={"has_mask": True})
    assert rollout.masks is None
