"""Learners of the user on one rank: their settings, losses, transitions and state."""

import re
import sys
import tomllib

import numpy as np
import pytest
import torch
from support import own_learners
from support.commands import JOBS, newest_checkpoint
from support.replay_envs import aim_job, aiming_error

import galampi
from galampi.errors import UserError
from galampi.launch.try_job import try_job
from galampi.learning.networks.user_network import from_bytes
from galampi.policies.stored_policy import find_policy

GUESS = {"environment__id": "support.own_learners:Guess"}


def job_of(name, **changes):
    reference = name if ":" in name else f"support.own_learners:{name}"
    settings = aim_job(learner__preset=reference, modules_folder=str(JOBS), **changes)
    del settings["learner.critic_width"]
    return galampi.load_job(None, settings)


def train(out, name, *, resume="no", origin=None, **changes):
    return galampi.train(job_of(name, **changes), out, resume=resume, origin=origin, quiet=True)[0]


@pytest.fixture(autouse=True)
def _keep_the_search_path(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))


@pytest.mark.more
@pytest.mark.parametrize("name", ["Delayed", "sac:SAC"])
def test_continuous_actions_are_learnt(tmp_path, name):
    out = train(tmp_path, name, total_env_steps=300, learner__gamma=0.0)
    assert aiming_error(galampi.load_policy(out, greedy=True)) < 0.4


@pytest.mark.more
def test_discrete_actions_are_stored_in_their_units_and_learnt_from_the_files(tmp_path):
    first = train(tmp_path / "first", "dqn:DoubleDQN", total_env_steps=200, learner__learning_starts=1000, **GUESS)
    rows = galampi.open_run(first).transitions()
    np.testing.assert_array_equal(rows["reward"], rows["action"][:, 0] == 3 + rows["observation"].argmax(1))
    taken = {"learner__transitions_from": str(first), "total_env_steps": 1}
    policy = galampi.load_policy(train(tmp_path / "second", "dqn:DoubleDQN", **taken, **GUESS), greedy=True)
    assert [policy(cue) for cue in range(3)] == [3, 4, 5]


@pytest.mark.more
def test_minibatch_has_the_actions_of_the_policy_and_links_the_steps_of_an_episode(tmp_path):
    train(tmp_path, "Spy", environment__id="support.own_learners:Mixed", learner__buffer_size=30)
    buffer = own_learners.Spy.last.buffer
    steps = buffer[buffer.indices]
    gear, force = steps.actions.T
    torch.testing.assert_close(steps.rewards, 10 * (1 + gear) + 4 + 4 * force)
    # The two simulators take turns, and each episode has five steps.
    assert len(buffer) == 30 and (steps.next_indices < 0).sum() == 6 and not steps.terminated.any()
    goes_on = steps.next_indices[:-2] >= 0
    assert torch.equal(steps.next_indices[:-2][goes_on], steps.indices[2:][goes_on])


@pytest.mark.more
@pytest.mark.parametrize("is_normalized", [False, True])
def test_observations_are_normalised_and_rewards_only_on_request(tmp_path, is_normalized):
    units = {"unit": 100.0, "zero": 1e4, "factor": 1e3}
    train(tmp_path, "Spy", kwargs=units, learner__normalize_returns=is_normalized, total_env_steps=100)
    batch = own_learners.Spy.last.buffer.sample(1000)
    assert abs(batch.observations.mean()) < 0.5 and 0.5 < batch.observations.std() < 2
    assert (0.2 < batch.rewards.std() < 2) if is_normalized else batch.rewards.std() > 200


@pytest.mark.more
def test_images_keep_their_shape(tmp_path):
    train(tmp_path, "Spy", environment__id="support.replay_envs:Camera", network__hidden_sizes=[64, 64])
    assert own_learners.Spy.last.buffer.sample(7).next_observations.shape == (7, 3, 8, 8)


@pytest.mark.more
def test_attribute_without_a_loss_takes_no_step(tmp_path):
    out = train(tmp_path, "Delayed", environment__num_envs=1, learner__delay=3)
    moved = galampi.open_run(out).ranks[0].updates["objective.policy_moved"]
    assert moved[np.isfinite(moved)][:7].tolist() == [1, 0, 0, 1, 0, 0, 1]
    # `after_step` sees the number that `loss` saw in the same step.
    np.testing.assert_array_equal(galampi.open_run(out).ranks[0].updates["objective.is_due"], moved)


@pytest.mark.more
def test_resume_continues_parameters_buffers_optimizer_and_count(tmp_path):
    before = newest_checkpoint(train(tmp_path, "Delayed"), 0)["learner"]
    after = newest_checkpoint(
        train(tmp_path, "Delayed", resume="yes", total_env_steps=42, learner__learning_rate=1e-9), 0
    )
    after = after["learner"]
    np.testing.assert_allclose(after["objective"], before["objective"], atol=1e-6)
    optimizer_steps = max(each["step"] for each in from_bytes(after["optimizer_state"])[0]["state"].values())
    num_calls = from_bytes(after["objective_buffers"])["num_calls"]
    assert after["num_steps"].item() == num_calls == optimizer_steps == before["num_steps"].item() + 2


@pytest.mark.more
def test_own_settings_are_stored_with_their_defaults_and_cannot_change(tmp_path):
    stored = tomllib.loads(galampi.open_run(train(tmp_path, "Delayed", learner__labels="['b']")).job_toml)["learner"]
    assert stored.items() >= {"delay": 2, "labels": ["b"], "initial_action_std": 0.4, "learning_rate": 0.01}.items()
    with pytest.raises(UserError, match=r"learner.delay was 2 and would be 3; it cannot change within a run"):
        train(tmp_path, "Delayed", resume="yes", total_env_steps=80, learner__delay=3)


@pytest.mark.more
def test_policies_pass_between_own_and_built_in_learners(tmp_path):
    still = {"learner__learning_rate": 1e-9}
    replay = galampi.train(galampi.load_job(None, aim_job()), tmp_path / "replay", quiet=True)[0]
    own = train(tmp_path / "own", "Delayed", origin=replay, **still)
    back = galampi.train(galampi.load_job(None, aim_job(**still)), tmp_path / "back", origin=own, quiet=True)[0]
    np.testing.assert_allclose(find_policy(back).z[:60], find_policy(replay).z[:60], atol=1e-5)


@pytest.mark.more
def test_policy_with_another_distribution_than_the_learner_asks_for_is_refused(tmp_path):
    replay = galampi.train(galampi.load_job(None, aim_job()), tmp_path / "replay", quiet=True)[0]
    with pytest.raises(UserError, match=r"its network\.distribution is ''; this job's is 'sac:SquashedNormal'"):
        train(tmp_path / "refused", "sac:SAC", origin=replay)
    train(tmp_path / "second", "sac:SAC", origin=train(tmp_path / "first", "sac:SAC"))


@pytest.mark.parametrize(
    ("name", "changes", "message"),
    [
        ("Delayed", {"learner__delay": 0}, "learner.delay is 0; must be a whole number at least 1"),
        ("Delayed", {"learner__dealy": 3}, "learner.dealy is not a key of a job; did you mean 'learner.delay'?"),
        ("Delayed", {"learner__num_epochs": 3}, "it is a setting of PPO and A2C"),
        ("Delayed", {"network__recurrent": "gru"}, "network.recurrent is 'gru', which"),
        ("Guess", {}, "must be a subclass of galampi.learning.OffPolicyLearner"),
        ("Missing", {}, "has no such class or function"),
        ("Faulty", {}, "learner.fault is not set, and has no default"),
        ("Faulty", {"learner__fault": "replaces"}, "which lacks or replaces self.policy"),
        ("Faulty", {"learner__fault": "other"}, "whose loss raises KeyError: 'other'"),
        (
            "Faulty",
            {"learner__fault": "name"},
            "'critics'; must name an attribute that learns: policy, critic",
        ),
        ("Faulty", {"learner__fault": "shape"}, "whose loss 'critic' has shape [64]; must be one number"),
        ("Faulty", {"learner__fault": "infinite"}, "whose loss 'critic' is inf; must be finite"),
        ("Faulty", {"learner__fault": "unreached"}, "whose loss 'policy' has no gradient for the parameters"),
        ("Faulty", {"learner__fault": "frozen"}, "a loss for 'old_policy'; must name an attribute that learns"),
        ("Faulty", {"learner__fault": "number"}, "changes the number 'epsilon' of the policy's distribution"),
        ("sac:SAC", GUESS, "SAC needs a Box with bounds"),
    ],
)
def test_mistake_gets_one_line_in_the_trial_of_submit(name, changes, message):
    with pytest.raises(UserError, match=f"^[^\n]*{re.escape(message)}[^\n]*$"):
        try_job(job_of(name, **changes))


@pytest.mark.parametrize("name", ["sac", "dqn"])
def test_example_is_short_and_uses_only_public_names(name):
    text = (JOBS / f"{name}.py").read_text()
    assert len(text.splitlines()) <= 150 and re.findall(r"(?:from|import) (galampi\S*)", text) == ["galampi.learning"]
