"""Jobs stored by released versions, read by this one."""

import tomllib
from pathlib import Path

import pytest
from support.old_jobs import SINCE_1_0, dump_as_0_1, dump_without

from galampi.errors import JobError
from galampi.job import dump_job, load_job, parse_job, resolve_presets, tuples_to_lists
from galampi.job.earlier_releases import RELEASED_BEHAVIOR, describe_migration, pop_version

SHIPPED = sorted((Path(__file__).parents[3] / "jobs").glob("*.toml"))
STORED = sorted(Path(__file__).with_name("stored_jobs").glob("*.toml"))


@pytest.mark.parametrize("path", STORED, ids=lambda path: path.stem)
def test_stored_job_keeps_the_defaults_of_its_release(path) -> None:
    stated = tomllib.loads(path.read_text())
    defaults = tomllib.loads(Path(__file__).with_name("released_defaults.toml").read_text())
    for job in (parse_job(path.read_text(), "job.h5"), load_job(path), parse_job(dump_job(load_job(path)), "again")):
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
    old, new = (parse_job(path.read_text(), "job.h5") for path in reversed(STORED))
    assert (old.environment.max_failures, new.environment.max_failures) == (3, 10)
    override = {"environment.max_failures": "5"}
    assert parse_job(STORED[1].read_text(), "job.h5", override).environment.max_failures == 5


def test_job_stored_before_images_were_centered_keeps_plain_pixels() -> None:
    stored = dump_job(load_job("pong"))
    assert parse_job(stored, "job.h5").centers_images
    old = parse_job(dump_as_0_1(load_job("pong"), "center_images", "frame_padding"), "job.h5")
    assert not old.centers_images and old.environment.frame_padding == "zeros"


def test_handwritten_jobs_are_not_stored_jobs() -> None:
    assert {pop_version(tomllib.loads(path.read_text()), "") for path in STORED} == {0}
    assert {pop_version(tomllib.loads(path.read_text()), "") for path in SHIPPED} == {None}
    assert pop_version({"record": 3}, "") is None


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
        load_job("hopper", {"learner.preset": "ppo-1.0", "learner.cut_last_rollout": False}), **problem
    )
    text = dump_without(job, *SINCE_1_0, *deleted).replace("ppo-1.0", "ppo")
    assert dump_job(resolve_presets(parse_job(text, "old.toml"), **problem)) == dump_job(job).replace("ppo-1.0", "ppo")


@pytest.mark.parametrize("version", ["99", "-1", "true", "1.5", "'1.1.0'"])
def test_unknown_version_is_refused(version) -> None:
    with pytest.raises(JobError, match=r"^job.toml: version is .*; must be a whole number from 0 to"):
        parse_job(f"version = {version}", "job.toml")


@pytest.mark.parametrize("path", STORED, ids=lambda path: path.stem)
def test_stored_job_may_contain_settings_without_effect(path, tmp_path) -> None:
    """Earlier releases accepted any value for settings that had no effect."""
    text = (
        path.read_text()
        .replace("frame_skip = 4", "frame_skip = 2")
        .replace("rmsprop_alpha", "adam_beta1 = 0.5\nrmsprop_alpha")
    )
    (tmp_path / "job.toml").write_text(text)
    job = load_job(tmp_path / "job.toml", {"seed": "3"})
    assert (job.seed, job.learner.adam_beta1) == (3, 0.5)
    with pytest.raises(JobError, match=r"^command line: environment\.frame_skip does nothing"):
        load_job(tmp_path / "job.toml", {"environment.frame_skip": "3"})


def test_other_preset_replaces_values_of_a_stored_job() -> None:
    stored = dump_job(load_job("pong-machado"))
    assert parse_job(stored, "job.h5", {"environment.preset": "mnih"}).environment == load_job("pong").environment


@pytest.mark.parametrize(("matches", "expected"), [("false", (0.0, False)), ("true", (0.9, False))])
def test_only_stored_jobs_that_match_allreduce_take_the_new_optimizer(matches, expected) -> None:
    text = STORED[0].read_text().replace("[gossip]", f"[gossip]\nmatch_allreduce = {matches}")
    job = parse_job(text, "job.h5")
    assert (job.learner.rmsprop_momentum, job.learner.centralize_gradients) == expected
    assert bool(describe_migration(text)) == (matches == "true")
    assert not describe_migration(dump_job(job))


@pytest.mark.parametrize("preset", ["a2c", "replay", "sac:SAC"])
def test_job_of_this_release_needs_no_migration(preset) -> None:
    assert not describe_migration(dump_job(parse_job("", "job.h5", {"learner.preset": preset})))
