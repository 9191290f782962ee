"""The settings as the help presents them."""

import subprocess
import sys

import pytest

from galampi import cli
from galampi.cli.options import describe_defaults, group_settings
from galampi.errors import JobError
from galampi.job import parse_job, setting_fields
from galampi.job.learner_settings import all_settings_classes

PPO, REPLAY = all_settings_classes()[:2]
FIELDS = dict(setting_fields(PPO))


def print_help(capsys, *words) -> str:
    with pytest.raises(SystemExit, match=r"^0$"):
        cli.run(words)
    return " ".join(capsys.readouterr().out.split())


@pytest.mark.parametrize("learner", all_settings_classes())
def test_each_setting_is_in_one_group(learner) -> None:
    assert all(group_settings(learner).values())
    assert sorted(key for keys in group_settings(learner).values() for key in keys) == sorted(
        dict(setting_fields(learner))
    )


@pytest.mark.parametrize(
    ("words", "explained", "absent"),
    [
        (["--help"], "--learner.num_minibatches N Minibatches", "replay_ratio"),
        (["--help", "--learner.preset", "replay"], "--learner.critic_width N Size", "num_minibatches"),
        (["--learner.preset=replay", "--help-settings"], "--learner.target_rate X Fraction", "clip_range"),
        (
            ["pendulum-sac", "-h"],
            "--learner.tau X Fraction of the way to the critics",
            "clip_range",
        ),
        (["pendulum-sac", "-h"], "--learner.learning_rate X Learning rate at the start [0.002]", "target_rate"),
    ],
)
def test_help_shows_the_settings_of_the_chosen_learner(capsys, words, explained, absent) -> None:
    text = print_help(capsys, "train", *words)
    assert explained in text and f"--learner.{absent}" not in text


def test_help_of_built_in_learners_imports_no_torch() -> None:
    code = (
        "import atexit, sys; from galampi import cli; atexit.register(lambda: print('torch' in sys.modules)); "
        "cli.run(['train', '--learner.preset', 'replay', '--help'])"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True).endswith("\nFalse\n")


@pytest.mark.parametrize("command", ["train", "submit", "sweep", "doctor"])
def test_help_explains_the_everyday_settings_and_names_the_others(capsys, command) -> None:
    everyday, _, others = print_help(capsys, command, "--help").partition("settings of the whole job")
    assert "--environment.id TEXT The environment" in everyday and "--learner.adam_beta1" not in everyday
    assert "Decay rate" not in others and all(f"--{key}" in everyday + others for key in FIELDS)


def test_help_of_all_settings_marks_those_for_earlier_releases(capsys) -> None:
    current, earlier = print_help(capsys, "train", "--help-settings").split("only for runs of earlier releases:")
    assert "--learner.adam_beta1 X Decay rate" in current and "--environment.max_failures N|auto" in current
    assert "--environment.frame_skip N Repeat each action for this many emulator frames [mnih: 4;" in current
    assert "--learner.variance_epsilon X" in earlier and "--learner.variance_epsilon" not in current


@pytest.mark.parametrize(
    ("key", "text"),
    [
        ("seed", "1"),
        ("learner.preset", "auto"),
        ("learner.optimizer", "a2c: rmsprop; ppo, ppo-1.0: adam; ppo-soap: soap"),
        ("environment.frame_skip", "mnih: 4; machado: 5"),
        ("learner.initial_action_std", ": 0.5 (1.0 for discrete actions or large images)"),
        ("learner.rollout_length", "a2c: 32 (5 for discrete actions or large images);"),
    ],
)
def test_defaults_are_those_that_jobs_get(key, text) -> None:
    assert text in describe_defaults(PPO)[key]


@pytest.mark.parametrize(
    ("line", "allowed"),
    [
        ("environment.max_failures = -1", "'auto', or a whole number at least 0"),
        ("environment.own_process = 2", "one of true, false, 'auto'"),
        ("environment.step_timeout_s = -1", "a number at least 0 and at most 10000000"),
        ("evaluation.against = [1]", "a list, where each entry is text"),
    ],
)
def test_refusal_names_every_kind_of_allowed_value(line, allowed) -> None:
    with pytest.raises(JobError, match=f"; must be {allowed}$"):
        parse_job(line, "job.toml")
