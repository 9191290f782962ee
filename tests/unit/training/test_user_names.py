"""Names that a user chooses collide neither with galampi's nor with each other."""

import gymnasium as gym
import numpy as np
import pytest
from support.algorithms import Curious
from support.own_learners import Delayed
from support.replay_envs import aim_job

import galampi
from galampi.environments.api_checks import read_info_numbers
from galampi.environments.spaces.match_policy_spaces import match_parts
from galampi.errors import UserError

BOX = gym.spaces.Box(0, 1, (1,))


class NamesakeObjective(Curious):
    def forward(self, batch):
        batch.record(**{"loss": 1, "loss_": 2, "bonus": 3, "self": 4, "a/b": 5, "a_b": 6})
        return super().forward(batch)


class NamesakeLearner(Delayed):
    def loss(self, batch):
        self.record(critic_loss=-1, policy_loss=-2, self=-3)
        return super().loss(batch)


def recorded_terms(out, settings):
    galampi.train(galampi.load_job(None, settings), out, quiet=True)
    columns = galampi.open_run(out).ranks[0].updates.read()
    return {name.removeprefix("objective."): set(values[~np.isnan(values)]) for name, values in columns.items()}


@pytest.mark.more
def test_terms_of_an_objective_keep_their_values(tmp_path):
    job = {"environment.id": "Pendulum-v1", "environment.num_envs": 1, "total_env_steps": 20, "learner.preset": "a2c"}
    terms = recorded_terms(tmp_path, job | {"learner.objective": f"{__name__}:NamesakeObjective"})
    assert [terms[name] for name in ("loss_", "loss__", "bonus_", "self", "a/b", "a_b")] == [{k} for k in range(1, 7)]
    assert 1 not in terms["loss"] and 0 < max(terms["bonus"]) < 1


@pytest.mark.more
def test_terms_of_a_learner_keep_their_values(tmp_path):
    job = {"environment.id": aim_job()["environment.id"], "total_env_steps": 20, "learner.learning_starts": 4}
    terms = recorded_terms(tmp_path, job | {"learner.preset": f"{__name__}:NamesakeLearner"})
    assert [terms[name] for name in ("critic_loss_", "policy_loss_", "self")] == [{-1}, {-2}, {-3}]
    assert min(terms["critic_loss"]) >= 0 and -2 not in terms["policy_loss"]


def test_info_keys_with_the_same_text_stay_apart():
    numbers = read_info_numbers({1: 1, "1": 2, "episode": {"r": 3}, "episode.r": 4})
    assert numbers == {"1_": 1, "1": 2, "episode.r_": 3, "episode.r": 4}


@pytest.mark.parametrize("subject", ["observation", "action"])
@pytest.mark.parametrize("other", [gym.spaces.Dict({"0": BOX}), gym.spaces.Tuple([BOX])])
def test_parts_with_the_same_name_are_refused(subject, other):
    spaces = {"observation": BOX, "action": BOX, subject: gym.spaces.Dict({"arm.0": BOX, "arm": other})}
    with pytest.raises(UserError, match=rf"two parts of the environment's {subject} have the name 'arm\.0'"):
        match_parts("", *spaces.values())
