"""Jobs stored by released versions, read by this one."""

import shutil
import tomllib
from pathlib import Path

import pytest
from support.old_jobs import OF_1_0, SINCE_1_0, dump_as_0_1, dump_without

from galampi.errors import JobError
from galampi.job import dump_job, load_job, parse_job, resolve_presets, shipped_jobs, tuples_to_lists
from galampi.job.earlier_releases import RELEASED_BEHAVIOR, describe_migration
from galampi.results import open_run
from galampi.results.job_file import JobFile

STORED = sorted(Path(__file__).with_name("stored_jobs").glob("*.toml"))


def as_read(path: Path) -> str:
    return f"version = 0\n{path.read_text()}"


@pytest.mark.parametrize("path", STORED, ids=lambda path: path.stem)
def test_stored_job_keeps_the_defaults_of_its_release(path, tmp_path) -> None:
    JobFile.create(tmp_path / "run", {"job_toml": path.read_text()}, 1)
    of_run = parse_job(open_run(tmp_path / "run").job_toml, "job.h5")
    (tmp_path / "jobs").mkdir()
    (tmp_path / "options.json").touch()
    of_sweep = load_job(shutil.copy(path, tmp_path / "jobs/0-seed-1.toml"))
    stated = tomllib.loads(path.read_text())
    defaults = tomllib.loads(Path(__file__).with_name("released_defaults.toml").read_text())
    for job in (of_run, of_sweep, parse_job(dump_job(of_run), "again")):
        now = tuples_to_lists(job.model_dump())
        for name, default in defaults.items():
            if isinstance(default, dict):
                assert now[name].items() >= (default | stated[name]).items()
            else:
                assert now[name] == stated.get(name, default)
        for key, value in (item for behavior in RELEASED_BEHAVIOR for item in behavior.items()):
            section, _, name = key.partition(".")
            assert now[section][name] == stated[section].get(name, value)


def test_released_behavior_fills_in_missing_settings_only(monkeypatch) -> None:
    monkeypatch.setitem(RELEASED_BEHAVIOR[0], "environment.max_failures", 3)
    old, new = (parse_job(as_read(path), "job.h5") for path in reversed(STORED))
    assert (old.environment.max_failures, new.environment.max_failures) == (3, 10)
    override = {"environment.max_failures": "5"}
    assert parse_job(as_read(STORED[1]), "job.h5", override).environment.max_failures == 5


def test_job_stored_before_images_were_centered_keeps_plain_pixels() -> None:
    stored = dump_job(load_job("pong"))
    assert parse_job(stored, "job.h5").centers_images
    old = parse_job(dump_as_0_1(load_job("pong"), "center_images", "frame_padding"), "job.h5")
    assert not old.centers_images and old.environment.frame_padding == "zeros"


@pytest.mark.parametrize("name", ["job.toml", "jobs/1-detailed.toml"])
def test_detailed_job_file_gets_the_current_defaults(tmp_path, name) -> None:
    (tmp_path / "jobs").mkdir()
    left_out = "preset", "num_epochs", "num_minibatches", "clip_range", "match_allreduce"
    (tmp_path / name).write_text(dump_without(load_job("cartpole"), *SINCE_1_0, *OF_1_0.split(), *left_out))
    job = load_job(tmp_path / name, {"learner.preset": "ppo"})
    assert (job.learner.num_epochs, job.learner.clip_range, job.gossip.match_allreduce) == (4, 0.2, True)


def test_later_sweep_without_a_version_holds_only_given_settings(tmp_path) -> None:
    (tmp_path / "jobs").mkdir()
    (tmp_path / "options.json").touch()
    (path := tmp_path / "jobs/0-seed-1.toml").write_text("[record]\nsketch_size = 64")
    assert load_job(path) == load_job(None, {"record.sketch_size": 64, "environment.id": "ALE/KungFuMaster-v5"})


@pytest.mark.parametrize("preset", ["auto", "ppo", "a2c", "ppo-1.0"])
def test_line_deleted_from_a_printed_job_takes_its_default(preset) -> None:
    problem = {"has_large_images": False, "num_simulators": 16, "is_continuous": True}
    job = resolve_presets(load_job("hopper", {"learner.preset": preset}), **problem)
    # The default of `rollout_doublings` is another once a job gives its rollout length.
    kept = {"preset", "rollout_doublings"}
    for name in {*job.learner.model_dump(), "separate", "match_allreduce", "max_failures", "version"} - kept:
        assert resolve_presets(parse_job(dump_without(job, name), "short.toml"), **problem) == job, name


@pytest.mark.parametrize("deleted", [(), ("clip_range", "num_epochs"), ("gamma", "seed", "repeatable", "separate")])
def test_job_that_1_0_printed_keeps_its_learner_with_lines_deleted(deleted) -> None:
    problem = {"has_large_images": False, "num_simulators": 16, "is_continuous": True}
    job = resolve_presets(
        load_job("hopper", {"learner.preset": "ppo-1.0", "learner.cut_last_rollout": False, "gossip.rounds": 1}),
        **problem,
    )
    text = "version = 1\n" + dump_without(job, *SINCE_1_0, *deleted).replace("ppo-1.0", "ppo")
    assert dump_job(resolve_presets(parse_job(text, "old.toml"), **problem)) == dump_job(job).replace("ppo-1.0", "ppo")


@pytest.mark.parametrize("version", ["99", "-1", "true", "1.5", "'1.1.0'"])
def test_unknown_version_is_refused(version) -> None:
    with pytest.raises(JobError, match=r"^job.toml: version is .*; must be a whole number from 0 to"):
        parse_job(f"version = {version}", "job.toml")


@pytest.mark.parametrize("path", STORED, ids=lambda path: path.stem)
def test_stored_job_may_contain_settings_without_effect(path, tmp_path) -> None:
    """Earlier releases accepted any value for settings that had no effect."""
    text = (
        as_read(path)
        .replace("frame_skip = 4", "frame_skip = 2")
        .replace("rmsprop_alpha", "adam_beta1 = 0.5\nrmsprop_alpha")
    )
    for folder in ("jobs", "logs"):
        (tmp_path / folder).mkdir()
    for file in (tmp_path / "submitted-2.toml", tmp_path / "jobs/0-seed-1.toml"):
        file.write_text(text)
        job = load_job(file, {"seed": "3"})
        assert (job.seed, job.learner.adam_beta1) == (3, 0.5) and job == parse_job(text, "job.h5", {"seed": "3"})
        with pytest.raises(JobError, match=r"^command line: environment\.frame_skip does nothing"):
            load_job(file, {"environment.frame_skip": "3"})


@pytest.mark.parametrize(
    ("edits", "key"),
    [
        ({'method = "push-sum"': 'method = "gala"', 'message = "full"': 'message = "int8"'}, "gossip.message"),
        ({"observe_task = false": "observe_task = true"}, "environment.observe_task"),
        ({"[network.kwargs]": "[network.kwargs]\nwidth = 3"}, "network.kwargs"),
        ({"[learner]": "[learner]\nbuffer_size = 77"}, "learner.buffer_size"),
    ],
)
def test_edit_of_a_printed_job_is_refused_if_it_does_nothing(tmp_path, edits, key) -> None:
    text = dump_job(resolve_presets(load_job("cartpole-a2c"), num_simulators=16))
    for old, new in edits.items():
        text = text.replace(old, new)
    (tmp_path / "job.toml").write_text(text)
    with pytest.raises(JobError, match=key):
        load_job(tmp_path / "job.toml")


@pytest.mark.parametrize("problem", [{}, {"is_continuous": True}, {"has_large_images": True}])
def test_printed_jobs_load_without_an_edit(tmp_path, problem) -> None:
    jobs = [*map(load_job, shipped_jobs()), *(parse_job(as_read(path), "job.h5") for path in STORED)]
    for job in (job for job in jobs if "preset" not in job.learner.modules):
        (tmp_path / "job.toml").write_text(text := dump_job(resolve_presets(job, num_simulators=64, **problem)))
        assert load_job(tmp_path / "job.toml").learner == parse_job(text, "job.h5").learner


def test_atari_job_of_the_first_release_keeps_a2c() -> None:
    assert parse_job(as_read(STORED[0]).replace("CartPole-v1", "ALE/Pong-v5"), "job.h5").learner.preset == "a2c"


def test_other_preset_replaces_values_of_a_stored_job() -> None:
    stored = dump_job(load_job("pong-machado"))
    assert parse_job(stored, "job.h5", {"environment.preset": "mnih"}).environment == load_job("pong").environment


@pytest.mark.parametrize(("matches", "expected"), [("false", (0.0, False)), ("true", (0.9, False))])
def test_only_stored_jobs_that_match_allreduce_take_the_new_optimizer(matches, expected) -> None:
    text = as_read(STORED[0]).replace("[gossip]", f"[gossip]\nmatch_allreduce = {matches}")
    job = parse_job(text, "job.h5")
    assert (job.learner.rmsprop_momentum, job.learner.centralize_gradients) == expected
    assert bool(describe_migration(text)) == (matches == "true")
    assert not describe_migration(dump_job(job))


@pytest.mark.parametrize("preset", ["a2c", "replay", "sac:SAC"])
def test_job_of_this_release_needs_no_migration(preset) -> None:
    assert not describe_migration(dump_job(parse_job("", "job.h5", {"learner.preset": preset})))
