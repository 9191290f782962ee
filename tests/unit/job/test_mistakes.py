"""Messages for what people type or paste: misspellings and invisible characters."""

import re
from pathlib import Path

import pytest

from galampi.errors import JobError
from galampi.job import find_meant, parse_job, setting_fields


def suggestion(key: str, value: str = "1") -> str | None:
    with pytest.raises(JobError, match="is not a key of a job") as error:
        parse_job(f"{key} = {value}", "j.toml")
    found = re.search(r"did you mean '(.*)'", str(error.value))
    return found and found[1]


@pytest.mark.parametrize(
    ("key", "meant"),
    [("learner.env_kwargs", "environment.kwargs"), ("learner.policy_kwargs", None)],
)
def test_unknown_table_gets_a_setting(key: str, meant: str | None) -> None:
    assert suggestion(key, "{ a = 1 }") == meant


def test_misspelt_settings_are_recognized() -> None:
    # A slip in these names is too large a part of them, or fits two names.
    left_out = {"environment.id", "learner.max_kl", "learner.adam_beta1", "learner.adam_beta2", "learner.horizon"}
    for key in dict(setting_fields()).keys() - left_out:
        for typed in (key[:-2] + key[-1], key[:-2] + key[-1] + key[-2], key.replace("_", ""), key.replace(".", "_")):
            if typed != key:
                assert suggestion(typed) == key, typed


@pytest.mark.parametrize(("typed", "meant"), [("Pong-v5", "ALE/Pong-v5"), ("Taxi-v2", "Taxi-v3")])
def test_environment_ids_are_recognized(typed: str, meant: str) -> None:
    assert find_meant(typed, ["ALE/Pong-v5", "Taxi-v3"]) == meant


def test_table_for_stable_baselines3_names_existing_settings() -> None:
    page = (Path(__file__).parents[3] / "docs/algorithms.md").read_text()
    table = page.split("## Coming from Stable-Baselines3")[1]
    named = set(re.findall(r"`((?:environment|learner|network)\.\w+)", table))
    assert named and named <= dict(setting_fields()).keys()
    assert parse_job(table.split("```")[1].removeprefix("toml"), "example").learner.rollout_length == 32


@pytest.mark.parametrize(
    ("line", "character"),
    [
        ("seed =\u00a03", "no-break space"),
        ("\u00a0\u00a0seed = 3", "no-break space"),
        ("name = 'a\u2013b'\u200b # \u2192", "zero width space"),
        ("name = \u201cpong\u201d", "left double quotation mark"),
        ('name = "Gr\u00f6\u00dfe\u201d', "right double quotation mark"),
        ("learner.learning_rate = 1e\u22123", "minus sign"),
        ("s\u0435ed = 3", "cyrillic small letter ie"),
        ("seed = = 3 # \u00a0", None),
    ],
)
@pytest.mark.parametrize("end", ["", "\n"])
def test_pasted_character_in_a_job_file_is_named(line: str, character: str | None, end: str) -> None:
    with pytest.raises(JobError, match=r"^j\.toml: not TOML: ") as error:
        parse_job(f"# \u2028\u00a0\n{line}{end}", "j.toml")
    hint = str(error.value).partition("; ")[2]
    assert hint == (f"this line has a {character}" if character else "")


def test_feature_can_be_turned_off_together_with_another_environment():
    text = "[evaluation]\nevery_env_steps = 10\nactions = 'greedy'"
    job = parse_job(text, "j.toml", {"evaluation.every_env_steps": 0, "environment.id": "CartPole-v1"})
    assert job.evaluation.actions == "sample"
