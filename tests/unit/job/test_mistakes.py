"""Messages for what people type or paste: names of other libraries, misspellings and invisible characters."""

import re
from pathlib import Path

import pytest

from galampi.cli import run
from galampi.errors import JobError, UserError
from galampi.job import find_meant, parse_job, setting_fields

# Names of Stable-Baselines3, RL Zoo and CleanRL, by the setting with the same meaning.
SAME_MEANING = {
    "total_env_steps": "n_timesteps total_timesteps",
    "environment.id": "env_id",
    "environment.num_envs": "n_envs num_envs",
    "environment.kwargs": "env_kwargs",
    "environment.wrappers": "env_wrapper wrapper_class",
    "environment.frame_stack": "frame_stack n_stack",
    "environment.max_noops": "noop_max",
    "environment.image_size": "screen_size",
    "learner.rollout_length": "n_steps num_steps nsteps",
    "learner.num_epochs": "n_epochs update_epochs",
    "learner.num_minibatches": "nminibatches n_minibatches",
    "learner.learning_rate_schedule": "anneal_lr",
    "learner.optimizer": "use_rms_prop optimizer_class",
    "learner.rmsprop_epsilon": "rms_prop_eps",
    "learner.entropy_coefficient": "ent_coef",
    "learner.value_coefficient": "vf_coef",
    "learner.clip_range": "clip_coef cliprange",
    "learner.normalize_observations": "norm_obs",
    "learner.normalize_returns": "norm_reward normalize_reward",
    "learner.normalize_advantages": "normalize_advantage norm_adv",
    "learner.end_return_on_life_loss": "terminal_on_life_loss",
    "learner.minibatch_size": "mini_batch_size",
    "network.kind": "policy",
    "network.hidden_sizes": "net_arch",
    "network.recurrent_size": "lstm_hidden_size",
}
NO_SETTING = """
    batch_size train_batch_size num_iterations normalize normalize_kwargs
    policy_kwargs clip_range_vf cliprange_vf clip_vloss clip_obs target_kl use_sde sde_sample_freq
    log_std_init ortho_init activation_fn train_freq gradient_steps tau alpha eps epsilon target_entropy
    target_update_interval exploration_fraction exploration_final_eps policy_frequency policy_lr q_lr policy_delay
    noise_clip noise_std n_lstm_layers n_critic_updates n_quantiles stats_window_size vec_env_wrapper monitor_kwargs
    torch_deterministic upload_model save_model int_gamma int_coef ext_coef normalize_images features_dim
    max_episodes learning_rate_final share_features_extractor kl_coeff vf_clip_param
""".split()  # noqa: SIM905


def suggestion(key: str, value: str = "1") -> str | None:
    with pytest.raises(JobError, match="is not a key of a job") as error:
        parse_job(f"{key} = {value}", "j.toml")
    found = re.search(r"did you mean '(.*)'", str(error.value))
    return found and found[1]


@pytest.mark.parametrize("table", ["learner.", "gossip.", ""])
def test_names_of_other_libraries_get_the_setting_of_the_same_meaning_or_none(table: str) -> None:
    expected = dict.fromkeys(NO_SETTING) | {name: key for key, names in SAME_MEANING.items() for name in names.split()}
    assert {name: suggestion(table + name) for name in expected} == expected


def test_options_of_other_libraries_without_a_setting_get_no_suggestion() -> None:
    for name in ("batch-size", "train-freq", "torch-deterministic", "upload-model", "learner.clip_range_vf"):
        with pytest.raises(UserError, match=r"is not (an option of train|a key of a job)$"):
            run(["train", f"--{name}", "1"])


@pytest.mark.parametrize(
    ("key", "meant"),
    [("learner.env_kwargs", "environment.kwargs"), ("learner.policy_kwargs", None), ("env", "[environment]")],
)
def test_unknown_table_gets_a_table_or_a_setting(key: str, meant: str | None) -> None:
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
    table = (Path(__file__).parents[3] / "docs/stable-baselines3.md").read_text()
    named = set(re.findall(r"`((?:environment|learner|network)\.\w+)", table))
    assert named and named <= dict(setting_fields()).keys()
    assert parse_job(table.split("```")[1].removeprefix("toml"), "example").learner.rollout_length == 32


@pytest.mark.parametrize(
    ("line", "character"),
    [
        ("seed =\u00a03", "U+00A0 (no-break space)"),
        ("\u00a0\u00a0seed = 3", "U+00A0 (no-break space)"),
        ("name = 'a\u2013b'\u200b # \u2192", "U+200B (zero width space)"),
        ("name = \u201cpong\u201d", "U+201C (left double quotation mark)"),
        ('name = "Gr\u00f6\u00dfe\u201d', "U+201D (right double quotation mark)"),
        ("learner.learning_rate = 1e\u22123", "U+2212 (minus sign)"),
        ("s\u0435ed = 3", "U+0435 (cyrillic small letter ie)"),
        ("seed = = 3 # \u00a0", None),
    ],
)
@pytest.mark.parametrize("end", ["", "\n"])
def test_pasted_character_in_a_job_file_is_named(line: str, character: str | None, end: str) -> None:
    with pytest.raises(JobError, match=r"^j\.toml: not TOML: ") as error:
        parse_job(f"# \u2028\u00a0\n{line}{end}", "j.toml")
    hint = str(error.value).partition("; ")[2]
    assert hint == (f"line 2 has {character}, which TOML allows only in quotes and comments" if character else "")


@pytest.mark.parametrize(
    ("words", "character"),
    [
        (["train", "--seed\u00a03"], "U+00A0 (no-break space)"),
        (["train\u00a0pong"], "U+00A0 (no-break space)"),
        (["train", "\u2013seed", "3"], "U+2013 (en dash)"),
    ],
)
def test_pasted_character_in_a_command_is_named(words: list[str], character: str) -> None:
    with pytest.raises(UserError, match=re.escape(f"; the command line has {character}")):
        run(words)


def test_feature_can_be_turned_off_together_with_another_environment():
    text = "[evaluation]\nevery_env_steps = 10\nactions = 'greedy'"
    job = parse_job(text, "j.toml", {"evaluation.every_env_steps": 0, "environment.id": "CartPole-v1"})
    assert job.evaluation.actions == "sample"
