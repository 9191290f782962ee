"""Parsing, checking and writing of jobs."""

import sys
import tomllib
from importlib.machinery import ModuleSpec
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from galampi.errors import JobError, UserError
from galampi.job import (
    Job,
    dump_job,
    find_modules,
    first_difference,
    hash_imported_modules,
    import_modules,
    load_job,
    named_modules,
    parse_job,
    setting_fields,
)
from galampi.job.earlier_releases import JOB_VERSION

JOBS = sorted((Path(__file__).parents[3] / "jobs").glob("*.toml"))


@pytest.mark.parametrize("path", JOBS, ids=lambda path: path.stem)
def test_shipped_jobs_are_valid_and_named_after_their_file(path: Path) -> None:
    assert load_job(path).name == path.stem


def test_job_ppo_has_the_default_of_every_setting() -> None:
    assert load_job("ppo") == Job(name="ppo")


@pytest.mark.parametrize("path", JOBS, ids=lambda path: path.stem)
def test_dumped_job_parses_to_the_same_job(path: Path) -> None:
    job = load_job(path)
    assert parse_job(dump_job(job), "dump") == job


@given(name=st.text(min_size=1, max_size=50).filter(lambda t: "/" not in t and "\0" not in t and t.strip(". ")))
def test_dumped_name_parses_to_the_same_name(name: str) -> None:
    try:
        job = Job(name=name)
        text = dump_job(job)
        text.encode()
    except JobError, UnicodeEncodeError, ValueError:
        return
    assert parse_job(text, "dump").name == name


def test_overrides_replace_values_of_the_file() -> None:
    text = "seed = 5\n[learner]\ngamma = 0.9\nlearning_rate = 0.1\n"
    job = parse_job(text, "file", {"learner.gamma": "0.5", "environment.id": "CartPole-v1", "name": "7"})
    assert (job.seed, job.learner.gamma, job.learner.learning_rate) == (5, 0.5, 0.1)
    assert (job.environment.id, job.name) == ("CartPole-v1", "7")


def test_overrides_may_be_nested_dicts() -> None:
    text = "[environment]\nid = 'CartPole-v1'\nkwargs = { a = 1, b = 2 }\n[learner]\ngamma = 0.9\n"
    given = {"environment": {"num_envs": 4, "kwargs": {"c": "3"}}, "learner": {}, "seed": 3}
    job = parse_job(text, "file", {**given, "network": {"hidden_sizes": (32, 16)}, "learner.normalize_returns": True})
    assert (job.environment.id, job.environment.num_envs) == ("CartPole-v1", 4)
    assert job.environment.kwargs == {"c": "3"}
    assert (job.learner.gamma, job.seed, job.network.hidden_sizes) == (0.9, 3, (32, 16))
    assert job.learner.normalize_returns is True
    assert parse_job(text, "file", {"environment": "{ num_envs = 4 }"}).environment.id == "CartPole-v1"
    parse_job(text, "file", {"environment": {"kwargs": (own := {})}, "environment.kwargs.size": 5})
    assert own == {}
    with pytest.raises(JobError, match=r"did you mean 'learner\.gamma'"):
        parse_job(text, "file", {"learner": {"gama": 0.5}})


def test_numpy_and_path_values_become_toml_values() -> None:
    kwargs = {"low": np.float64(0.5), "size": np.array([2, 3]), "is_hard": np.True_, "level": Path("a/b")}
    job = load_job("cartpole", {"environment": {"kwargs": kwargs}, "seed": np.int64(3)})
    assert parse_job(dump_job(job), "dump") == job
    assert job.environment.kwargs == {"low": 0.5, "size": (2, 3), "is_hard": True, "level": "a/b"} and job.seed == 3
    for value in (None, {1}, b"x", [None], object):
        with pytest.raises(JobError, match=r"^command line: environment\.kwargs\.a is .*; TOML, in which jobs"):
            load_job("cartpole", {"environment": {"kwargs": {"a": value}}})


def test_overrides_apply_to_a_stored_job() -> None:
    text = "modules_folder = '/before'\n[environment]\nid = 'my_env:Maze'\n[gossip]\nmethod = 'gala'\n"
    assert parse_job(text, "job.h5", {}).modules_folder == "/before"
    with pytest.raises(JobError, match=r"^command line: gossip\.message does nothing"):
        parse_job(text, "job.h5", {"gossip.message": "int8"})


def test_modules_of_editable_installs_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """setuptools implements an editable install with a custom import finder."""

    class Finder:
        @staticmethod
        def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
            return ModuleSpec(name, None, origin="/work/edited/__init__.py") if name == "edited" else None

    job = load_job(None, {"environment.id": "edited:Maze"})
    with pytest.raises(UserError, match="names the module 'edited', which is neither in"):
        find_modules(job)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, Finder])
    assert find_modules(job) == {"edited": "/work/edited/__init__.py"}


def test_modules_folder_defaults_to_the_current_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert load_job(None, {"environment.id": "my_env:Maze"}).modules_folder == str(tmp_path)
    assert load_job(None, {"environment.id": "CartPole-v1"}).modules_folder == ""


def test_list_is_parsed_from_text() -> None:
    assert parse_job("", "file", {"network.hidden_sizes": "[32, 16]"}).network.hidden_sizes == (32, 16)


def test_job_is_immutable() -> None:
    with pytest.raises(ValueError, match="frozen"):
        Job().learner.gamma = 0.5  # type: ignore[misc]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[learner]\ngama = 1", "j.toml: learner.gama is not a key of a job; did you mean 'learner.gamma'?"),
        ("[lerner]\ngamma = 1", "j.toml: lerner is not a key of a job"),
        (
            "[environment]\ngamma = 1",
            "j.toml: environment.gamma is not a key of a job; did you mean 'learner.gamma'?",
        ),
        (
            "[environment]\nseed = 1",
            "j.toml: environment.seed is not a key of a job; 'seed' belongs to no table: write it above the first one",
        ),
        ("gamma = 1", "j.toml: gamma is not a key of a job; did you mean 'learner.gamma'?"),
        ("[learner]\ngamma = 1.5", "j.toml: learner.gamma is 1.5; must be a number at least 0 and at most 1"),
        ("[learner]\ngamma = nan", "j.toml: learner.gamma is nan; must be a number at least 0 and at most 1"),
        ("learner = 3", "j.toml: learner is 3; must be a table"),
        ("[learner\n", "j.toml: not TOML: Expected ']' at the end of a table declaration (at line 1, column 9)"),
        ("seed = 'x'", "j.toml: seed is 'x'; must be a whole number at least 0 and below 2147483648"),
        ("seed = true", "j.toml: seed is True; must be a whole number at least 0 and below 2147483648"),
        ("name = 'a/b'", "j.toml: name is 'a/b'; must be 1 to 200 characters without '/'"),
        (
            "[gossip]\nmethod = 'pushsum'",
            "j.toml: gossip.method is 'pushsum'; must be one of 'push-sum', 'gala', 'allreduce', 'none', or "
            "'module:Name'",
        ),
        (
            "[network]\nhidden_sizes = [3, -1]",
            "j.toml: network.hidden_sizes is -1; must be a list of up to 16 entries, where each entry is a whole "
            "number at least 1 and "
            "at most 65536",
        ),
    ],
)
def test_invalid_job_is_refused_with_the_allowed_values(text: str, expected: str) -> None:
    with pytest.raises(JobError) as error:
        parse_job(text, "j.toml")
    assert str(error.value) == expected


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_job_file_may_come_from_windows(tmp_path: Path, encoding: str, newline: str) -> None:
    text = 'name = "Größe"\n# 大きさ\nseed = 7\n'.replace("\n", newline)
    (tmp_path / "job.toml").write_bytes(text.encode(encoding))
    assert load_job(tmp_path / "job.toml") == Job(name="Größe", seed=7)


@pytest.mark.parametrize(
    "content",
    ['name = "Größe"'.encode("cp1252"), "seed = 7".encode("utf-16"), b"\xff\xfe\x00", b"\x89PNG\r\n\x1a\n\0"],
)
def test_job_file_in_another_encoding_is_refused(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "job.toml").write_bytes(content)
    with pytest.raises(JobError, match=r"job\.toml: not UTF-8; save it as UTF-8$"):
        load_job(tmp_path / "job.toml")


@pytest.mark.parametrize("number", ["1e3", "1_000.0", "1E+3", 1e3, np.float32(1e3), np.int64(1000)])
def test_integer_settings_accept_whole_floats(number: object) -> None:
    job = parse_job(f"total_env_steps = {number}\n[network]\nhidden_sizes = [{number}, 8]", "j.toml")
    assert repr((job.total_env_steps, job.network.hidden_sizes)) == "(1000, (1000, 8))"
    job = load_job(None, {"total_env_steps": number, "network.hidden_sizes": f"[{number}, 8.0]"})
    assert repr((job.total_env_steps, job.network.hidden_sizes)) == "(1000, (1000, 8))"
    # Keyword arguments of the environment are not converted.
    assert repr(parse_job("[environment.kwargs]\nsize = 1e3", "j.toml").environment.kwargs) == "{'size': 1000.0}"


def test_every_setting_has_a_description() -> None:
    for key, field in setting_fields():
        assert field.description, key


def test_environment_kwargs_keep_all_toml_types() -> None:
    text = """
[environment]
id = "CartPole-v1"
[environment.kwargs]
limit = inf
least = -inf
when = 2026-11-29T08:00:00
grid = [[1, 2], [{ deep = [1.5] }]]
"""
    job = parse_job(text, "test")
    assert job.environment.kwargs["limit"] == float("inf")
    assert parse_job(dump_job(job), "test") == job
    other = parse_job(text.replace("limit = inf", "limit = -inf"), "test")
    assert first_difference(job, other) == ("environment.kwargs.limit", float("inf"), -float("inf"))
    unknown = [parse_job(text.replace("limit = inf", "limit = nan"), "test") for _ in range(2)]
    assert first_difference(*unknown) is None
    assert job.model_dump_json() != other.model_dump_json()


@pytest.mark.parametrize("preset", ["auto", "replay"])
def test_dumped_job_contains_every_setting_of_its_learner(preset) -> None:
    job = load_job(None, {"learner.preset": preset})
    stored = tomllib.loads(dump_job(job))
    assert set(stored["learner"]) == set(type(job.learner).model_fields)
    for key, _ in setting_fields(type(job.learner)):
        section, _, name = key.rpartition(".")
        assert name in (stored[section] if section else stored), key
    assert stored["version"] == JOB_VERSION


ITS_OWN = """
[environment]
id = "my_env:Maze"
max_episode_steps = 50
wrappers = ["my_env:Shaped", { wrapper = "gymnasium.wrappers:TransformReward", kwargs = { func = "x" } }]
[environment.kwargs]
size = [4, 5]
port = "{simulator}"
goal = { x = 1.5, name = "exit" }
"""


def test_dumped_job_keeps_wrappers_and_kwargs(tmp_path: Path) -> None:
    file = tmp_path / "job.toml"
    file.write_text(ITS_OWN)
    job = load_job(file)
    assert job.environment.kwargs == {"size": (4, 5), "port": "{simulator}", "goal": {"x": 1.5, "name": "exit"}}
    assert parse_job(dump_job(job), "dump") == job


def test_modules_folder_is_the_folder_of_the_job_file(tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    file = tmp_path / "mine" / "job.toml"
    file.write_text(ITS_OWN)
    job = load_job(file)
    assert job.modules_folder == str(tmp_path / "mine")
    copy = tmp_path / "submitted.toml"
    copy.write_text(dump_job(job))
    assert load_job(copy).modules_folder == str(tmp_path / "mine")
    file.write_text('modules_folder = "../shared"\n' + ITS_OWN)
    assert load_job(file).modules_folder == str(tmp_path / "shared")
    file.write_text("seed = 1")
    assert load_job(file).modules_folder == ""


ITS_FILE = '[environment]\nid = "its_envs:E"\n'


def test_jobs_import_modules_of_their_own_folder(tmp_path: Path) -> None:
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "its_envs.py").write_text("from its_parts import who\n")
        (tmp_path / name / "its_parts.py").write_text(f"who = {name!r}\n")
        (tmp_path / name / "job.toml").write_text(ITS_FILE)
    path = list(sys.path)
    try:
        for name in ("a", "b", "a"):
            import_modules(load_job(tmp_path / name / "job.toml"))
            assert sys.modules["its_envs"].who == name
        # The previous job's modules are unloaded even if the next job uses other names or an import failed. Modules
        # that belong to no job stay loaded.
        assert "__main__" in sys.modules
        (tmp_path / "a/job.toml").write_text(ITS_FILE + 'wrappers = ["its_gone:W"]\n')
        (tmp_path / "a/its_gone.py").write_text("import no_such_module\n")
        with pytest.raises(UserError, match="its_gone"):
            import_modules(load_job(tmp_path / "a/job.toml"))
        (tmp_path / "b/its_own.py").write_text("from its_parts import who\n")
        (tmp_path / "b/job.toml").write_text('[environment]\nid = "its_own:E"\n')
        import_modules(load_job(tmp_path / "b/job.toml"))
        assert sys.modules["its_own"].who == "b" and "its_envs" not in sys.modules
        # A namespace package, which has no __init__.py.
        for name in ("a", "b"):
            (tmp_path / name / "its_folder").mkdir()
            (tmp_path / name / "its_folder/envs.py").write_text(f"who = {name!r}\n")
            (tmp_path / name / "job.toml").write_text('[environment]\nid = "its_folder.envs:E"\n')
            import_modules(load_job(tmp_path / name / "job.toml"))
            assert sys.modules["its_folder.envs"].who == name
        # A virtual environment inside the folder.
        (tmp_path / "a/site-packages").mkdir()
        (tmp_path / "a/site-packages/its_installed.py").write_text("")
        sys.path.append(str(tmp_path / "a/site-packages"))
        (tmp_path / "a/job.toml").write_text('[environment]\nid = "its_installed:E"\n')
        import_modules(load_job(tmp_path / "a/job.toml"))
        assert sys.modules.pop("its_installed")
        # A link to a module in another folder.
        (tmp_path / "a/its_link.py").symlink_to(tmp_path / "b/its_folder/envs.py")
        (tmp_path / "a/job.toml").write_text('[environment]\nid = "its_link:E"\n')
        import_modules(load_job(tmp_path / "a/job.toml"))
        assert sys.modules["its_link"].who == "b"
        (tmp_path / "a/platform.py").write_text("")
        (tmp_path / "a/job.toml").write_text('[environment]\nid = "platform:E"\n')
        with pytest.raises(UserError, match=r"module 'platform' .* is hidden by a module of the same name from "):
            import_modules(load_job(tmp_path / "a/job.toml"))
    finally:
        sys.path[:] = path
        for name in [name for name in sys.modules if name.startswith("its_")]:
            del sys.modules[name]


def test_edited_modules_are_imported_again(tmp_path: Path) -> None:
    """A notebook user may edit a module between two trainings."""
    (tmp_path / "its_envs.py").write_text("from its_parts import who\n")
    (tmp_path / "its_parts.py").write_text("who = 'first'\n")
    (tmp_path / "job.toml").write_text(ITS_FILE)
    path = list(sys.path)
    try:
        job = load_job(tmp_path / "job.toml")
        import_modules(job)
        module = sys.modules["its_envs"]
        import_modules(job)
        assert sys.modules["its_envs"] is module
        (tmp_path / "its_parts.py").write_text("who = 'second'\n")
        before = hash_imported_modules(job)
        import_modules(job)
        assert sys.modules["its_envs"].who == "second"
        assert hash_imported_modules(job) == before
    finally:
        sys.path[:] = path
        for name in [name for name in sys.modules if name.startswith("its_")]:
            del sys.modules[name]


def test_named_modules_come_from_id_and_wrappers() -> None:
    assert list(named_modules(parse_job(ITS_OWN, "test"))) == [
        ("environment.id", "my_env"),
        ("environment.wrappers", "my_env"),
        ("environment.wrappers", "gymnasium.wrappers"),
    ]
    assert not list(named_modules(Job()))


PONG = '[environment]\nid = "ALE/Pong-v5"\n'
CARTPOLE = '[environment]\nid = "CartPole-v1"\n'


@pytest.mark.parametrize(
    ("text", "overrides", "message"),
    [
        (CARTPOLE + "frame_skip = 2", {}, "FILE: environment.frame_skip does nothing: environment.id is 'CartPole-v1'"),
        (CARTPOLE, {"environment.preset": "machado"}, "command line: environment.preset does nothing"),
        ("[environment]\nframe_skip = 2", {"environment.id": "CartPole-v1"}, "command line: environment.frame_skip"),
        (CARTPOLE + "[learner]\nend_return_on_life_loss = true", {}, "FILE: learner.end_return_on_life_loss does"),
        (PONG + 'vectorization = "async"', {}, "FILE: environment.vectorization does nothing: Atari games run"),
        (PONG + '[network]\nkind = "cnn"\nhidden_sizes = [8]', {}, "FILE: network.hidden_sizes does nothing"),
        (
            CARTPOLE + "[learner]\nnormalize_returns = true\nreward_scale = 0.1",
            {},
            "FILE: learner.reward_scale does nothing: learner.normalize_returns is true",
        ),
    ],
)
def test_setting_without_effect_is_refused(tmp_path: Path, text: str, overrides: dict, message: str) -> None:
    file = tmp_path / "job.toml"
    file.write_text(text)
    with pytest.raises(JobError) as error:
        load_job(file, overrides)
    assert str(error.value).startswith(message.replace("FILE", str(file)))
    assert "\n" not in str(error.value)


OF_MESSAGES = {"topology": "'ring'", "peers": "'all'", "weight_floor": "0.25", "match_allreduce": "false"}


@pytest.mark.parametrize(
    ("name", "other"),
    [
        *((name, {"gossip.method": method}) for name in OF_MESSAGES for method in ("allreduce", "none")),
        ("weight_floor", {"gossip.method": "gala"}),
        ("weight_floor", {"gossip.repeatable": True}),
    ],
)
def test_gossip_setting_without_effect_is_refused_unless_a_later_choice_turns_it_off(name: str, other: dict) -> None:
    given, expected = {f"gossip.{name}": OF_MESSAGES[name]}, load_job(None, other)
    with pytest.raises(JobError, match=rf"^command line: gossip\.{name} does nothing"):
        load_job(None, given | other)
    assert parse_job(f"gossip.{name} = {OF_MESSAGES[name]}", "job.toml", other) == expected
    assert load_job(None, given, swept=other) == expected


@pytest.mark.parametrize("text", ["", "\ufeff\n", "# To do.\n", "[environment]\n[learner]\n"])
def test_job_file_without_settings_is_refused(tmp_path: Path, text: str) -> None:
    (file := tmp_path / "job.toml").write_text(text)
    with pytest.raises(JobError, match=r"job\.toml: has no settings"):
        load_job(file, {"environment.id": "CartPole-v1"})


@pytest.mark.parametrize("environment", ["clip_rewards = true", ""])
def test_reward_scale_is_allowed_with_clipped_rewards(tmp_path: Path, environment: str) -> None:
    """The scale has an effect if returns are normalised after clipping. Atari jobs clip by default."""
    text = "[learner]\nnormalize_returns = true\nreward_scale = 0.1\n" + environment
    job = parse_job(text + "\n" + (CARTPOLE if environment else PONG), "test")
    file = tmp_path / "job.toml"
    file.write_text(dump_job(job))
    assert load_job(file) == job
    assert load_job(file).learner.reward_scale == 0.1


def test_override_can_give_a_setting_its_effect(tmp_path: Path) -> None:
    file = tmp_path / "job.toml"
    file.write_text(CARTPOLE + "frame_skip = 2")
    assert load_job(file, {"environment.id": "ALE/Pong-v5"}).environment.frame_skip == 2


def test_default_value_without_effect_is_allowed(tmp_path: Path) -> None:
    file = tmp_path / "job.toml"
    file.write_text(
        CARTPOLE + "frame_skip = 4\npreset = 'mnih'\n[learner]\nadam_beta1 = 0.9\n[gossip]\nmethod = 'none'"
    )
    overrides = {"environment.frame_skip": "4", "gossip.delay_updates": "0", "network.recurrent_size": 128}
    assert load_job(file, overrides).environment.id == "CartPole-v1"


def test_atari_preset_fills_in_missing_settings() -> None:
    machado = parse_job('[environment]\npreset = "machado"\nmax_noops = 7', "test").environment
    assert (machado.repeat_action_probability, machado.full_action_space, machado.frame_skip) == (0.25, True, 5)
    assert (machado.max_noops, machado.max_episode_frames) == (7, 18_000)
    assert parse_job('[environment]\npreset = "mnih"', "test") == Job()


@pytest.mark.parametrize("name", ["Shaped", "my_env:", ":Shaped", "my env:Shaped", "my_env:Shaped:x"])
def test_wrapper_without_module_is_refused(name: str) -> None:
    for entry in (f'"{name}"', f'{{ wrapper = "{name}" }}'):
        with pytest.raises(JobError, match=r"environment.wrappers is .*must be") as error:
            parse_job(f"[environment]\nwrappers = [{entry}]", "test")
        assert "\n" not in str(error.value)


def test_arguments_of_an_evaluation_keep_the_other_entries_of_a_table() -> None:
    job = load_job("cartpole", {"environment.kwargs": {"config": {"pay": 7, "map": {"size": 3}}, "levels": [1, 2]}})
    changed = job.with_environment_kwargs({"config": {"map": {"split": "test"}}, "levels": (3,)})
    assert changed.environment.kwargs == {"config": {"pay": 7, "map": {"size": 3, "split": "test"}}, "levels": (3,)}
    assert job.environment.kwargs["config"]["map"] == {"size": 3}


@pytest.mark.parametrize(
    ("text", "key", "value"),
    [
        ('[evaluation]\nevery_env_steps = 9\nactions = "greedy"\nkwargs.level = 2', "evaluation.every_env_steps", 0),
        ('[network]\nrecurrent = "gru"\nrecurrent_size = 8', "network.recurrent", "none"),
        ('[network]\nkind = "my:Net"\nkwargs.width = 8', "network.kind", "auto"),
        ('[gossip]\nmessage = "int8"\ndelay_updates = 2', "gossip.method", "none"),
        ('[learner]\noptimizer = "adam"\nadam_beta1 = 0.5', "learner.optimizer", "rmsprop"),
        ("[environment]\nid = 'CartPole-v1'\nnum_workers = 2", "environment.vectorization", "sync"),
    ],
)
def test_override_that_turns_a_feature_off_drops_its_settings(text, key, value) -> None:
    job = parse_job(text, "FILE", {key: value})
    assert job == parse_job("", "FILE", {key: value, "environment.id": job.environment.id})
