"""Settings of one learner in the job of another."""

import pytest

from galampi.errors import JobError
from galampi.job import dump_job, load_job, parse_job, setting_fields, take_stored_settings
from galampi.job.learner_settings import all_settings_classes

REPLAY = '[learner]\npreset = "replay"\n'


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[learner]\nlearning_starts = 9", "set learner.preset = 'replay' to use it"),
        (REPLAY + "clip_range = 0.1", "it is a setting of PPO and A2C; set learner.preset = 'auto' to use it"),
    ],
)
def test_setting_of_another_learner_is_refused(text, message) -> None:
    with pytest.raises(JobError, match=rf"^job.toml: learner.\w+ does nothing: .*{message}$"):
        parse_job(text, "job.toml")


@pytest.mark.parametrize("learner", all_settings_classes())
def test_tables_of_a_learner_name_settings_that_exist(learner) -> None:
    own = dict(setting_fields(learner))
    for name in (*learner.everyday, *learner.outdated, *learner.follow_ups, *learner.in_trial):
        assert f"learner.{name}" in own


@pytest.mark.parametrize(
    ("text", "line"),
    [("[learner]\n", "replay_ratio = 1"), (REPLAY, "rollout_length = 1"), (REPLAY, "optimizer = 'soap'")],
)
def test_default_of_another_learner_may_be_stated(text, line) -> None:
    assert parse_job(text + line, "job.toml") == parse_job(text, "job.toml")


def test_job_of_1_2_states_the_settings_of_both_learners() -> None:
    text = f"version = 2\n{REPLAY}critic_width = 32\nentropy_coefficient = 0.5\n"
    assert parse_job(text, "job.h5") == parse_job(REPLAY + "critic_width = 32", "job.toml", {"gossip.rounds": 1})
    with pytest.raises(JobError, match=r"^command line: learner.entropy_coefficient does nothing"):
        parse_job(text, "job.h5", {"learner.entropy_coefficient": 0.3})


@pytest.mark.parametrize(
    ("before", "after"),
    [("ppo", "replay"), ("ppo", "my:Learner"), ("my:Learner", "replay"), ("my:Learner", "my:Other")],
)
def test_another_preset_keeps_only_the_settings_that_its_learner_has(before, after) -> None:
    text = f"[learner]\npreset = '{before}'\ngamma = 0.5\nclip_range = 0.1"
    job = parse_job(text, "job.toml", {"learner.preset": after})
    assert job.learner.model_dump(exclude_unset=True) == {"preset": after, "gamma": 0.5}


@pytest.mark.parametrize("is_stored", [False, True])
def test_another_preset_never_drops_the_objective_of_the_user(is_stored) -> None:
    text = dump_job(load_job("cartpole-kl")) if is_stored else "[learner]\nobjective = 'my:Loss'"
    with pytest.raises(JobError, match=r"^command line: learner.objective does nothing"):
        parse_job(text, "job.toml", {"learner.preset": "replay"})


@pytest.mark.parametrize("settings", [{"preset": "replay", "critic_width": 8}, {"preset": "my:Learner", "tau": 0.5}])
def test_job_without_a_preset_resumes_with_the_learner_of_its_run(settings) -> None:
    stored = load_job("pendulum", {"learner": settings})
    assert take_stored_settings(load_job("pendulum"), parse_job(dump_job(stored), "job.h5")) == stored
