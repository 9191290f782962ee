"""Records of runs, and the outcomes computed from them."""

import shutil
from dataclasses import replace
from operator import attrgetter
from types import SimpleNamespace

import h5py
import numpy as np
import pytest

pytest.importorskip("matplotlib")

from speedup import COSTS, cost_of, state_goal
from support.runs import make_run

from galampi import cli
from galampi.analysis.experiments.outcome import Arm, ExperimentOutcome
from galampi.analysis.experiments.picture import _styles_of_arms, save_picture
from galampi.analysis.experiments.run_record import (
    RecordedRun,
    reaches,
    read_record,
    write_checksums,
    write_run_record,
)
from galampi.analysis.experiments.tables import compare_with_published, format_outcome, growth_exponent
from galampi.analysis.summary import RunReport
from galampi.errors import ResultsError, UserError
from galampi.exit_codes import STOPPED
from galampi.job import parse_job
from galampi.launch.plans import plan_records, train_plan
from galampi.launch.plans.plan import Plan, read_plan

FACTS = {"processor": "a processor", "date": "2026-01-02"}
PLAN = """
claim = "more is better"
refuted_if = "it is not"
job = "made.toml"
num_ranks = 2
compared = "gossip.method"
baseline = "gala"
threshold = 150.0
seeds = [1, 2, 3]
[settings]
total_env_steps = 32_000
[axes]
"gossip.method" = ["push-sum", "gala"]
"""
TUNING = '\n[tuning]\nkey = "learner.learning_rate"\nfactors = [0.5, 2.0]\nseeds = [9]\n'

MADE = 'name = "made"\n[environment]\nid = "CartPole-v1"\n'


def read_outcome(folder):
    return plan_records.read_outcome(read_plan(folder), folder)


def run_plan(folder, runs, *arguments):
    return train_plan.train_plan(read_plan(folder), folder, runs, *arguments)


def write_plan(folder, plan=PLAN):
    """Write a plan and the job file of the synthetic runs into `folder`."""
    folder.mkdir(exist_ok=True)
    (folder / "plan.toml").write_text(plan)
    (folder / "made.toml").write_text(MADE)
    return folder


def record_made_run(folder, part, name, settings, tmp_path, **made):
    """Make a run and record it as part of an experiment."""
    run = make_run(tmp_path / name, settings={"total_env_steps": "32000", **settings}, **made)
    write_run_record(run, folder / part / f"{name}.h5", FACTS)
    write_checksums(folder / part)


@pytest.mark.more
def test_record_has_the_numbers_of_the_run(tmp_path) -> None:
    report = RunReport(make_run(tmp_path / "run", settings={"total_env_steps": "32000"}))
    write_run_record(tmp_path / "run", tmp_path / "kept/run.h5", FACTS)
    kept = read_record(tmp_path / "kept/run.h5")
    assert kept.final_return == pytest.approx(report.summary()["final_return"])
    assert (kept.curve_at[-1], len(kept.curve)) == (32_000, 200)
    assert kept.curve[-1] == pytest.approx(report.episodes.returns[-100:].mean())
    assert kept.area == pytest.approx(np.nanmean(kept.curve))
    assert kept.distance[-1] == pytest.approx(np.linalg.norm(report.distance.to_mean[-1]), rel=1e-6)
    assert (kept.about["processor"], kept.about["date"], kept.about["num_ranks"]) == ("a processor", "2026-01-02", 2)
    assert (tmp_path / "kept/run.h5").stat().st_size < 30_000


@pytest.mark.more
def test_records_without_recent_episodes_are_compared_with_their_like(tmp_path) -> None:
    folder = write_plan(tmp_path / "plan")
    for seed in (1, 2):
        record_made_run(folder, "results", f"method-push-sum_seed-{seed}", {"seed": str(seed)}, tmp_path)
    # Returns count the 200 updates of two ranks.
    assert [run.final_return for run in read_outcome(folder).runs] == pytest.approx([195, 195], abs=1)
    with h5py.File(folder / "results/method-push-sum_seed-1.h5", "r+") as file:
        del file.attrs["num_recent"]
    write_checksums(folder / "results")
    assert [run.final_return for run in read_outcome(folder).runs] == pytest.approx([175.5, 175.5], abs=1)
    assert "Final returns are means of the last 100 episodes" in format_outcome(read_outcome(folder))


def test_cpu_seconds_continue_after_a_resume(tmp_path) -> None:
    run = make_run(tmp_path / "run", settings={"total_env_steps": "32000"})
    for path in run.glob("rank-*.h5"):
        with h5py.File(path, "r+") as file:
            file["updates/cpu_s"][:] = np.r_[1:151, 1:51]
    write_run_record(run, tmp_path / "run.h5", FACTS)
    assert read_record(tmp_path / "run.h5").seconds_at([16_000, 32_000], "cpu_s") == pytest.approx([100, 200], abs=1)


@pytest.mark.parametrize("threshold", [0.9, 0.95, 0.7, -0.2, 0.8, 18.0])
def test_return_equal_to_the_threshold_reaches_it(threshold) -> None:
    returns = np.full(3, threshold, np.float32).astype(float)
    assert reaches(returns, threshold).all()
    assert not reaches(returns - 1e-5, threshold).any()


@pytest.fixture(scope="module")
def recorded_experiment(tmp_path_factory):
    """Return the folder of an experiment whose first arm is better in two of three seeds."""
    runs = tmp_path_factory.mktemp("runs")
    folder = write_plan(tmp_path_factory.mktemp("experiment"))
    for seed, slopes in {1: (1.0, 0.5), 2: (1.0, 0.5), 3: (0.5, 1.0)}.items():
        for method, slope in zip(("push-sum", "gala"), slopes, strict=True):
            settings = {"gossip.method": method, "seed": str(seed)}
            record_made_run(folder, "results", f"method-{method}_seed-{seed}", settings, runs, slope=slope)
    return folder


@pytest.fixture
def experiment(recorded_experiment, tmp_path):
    return shutil.copytree(recorded_experiment, tmp_path / "experiment")


@pytest.mark.more
def test_table_has_the_numbers_of_the_runs(experiment, tmp_path) -> None:
    outcome = read_outcome(experiment)
    text = format_outcome(outcome)
    assert "6 of 6 runs, 2 ranks each; a processor; 2026-01-02" in text
    rows = {line.split()[0]: line for line in text.splitlines() if " (" in line and " minus " not in line}
    assert "0.67 (0.09 to 0.99)" in rows["push-sum"]
    assert "0.33 (0.01 to 0.91)" in rows["gala"]
    assert "better with probability 0.67" in text
    save_picture([outcome], tmp_path / "picture.png")
    assert (tmp_path / "picture.png").read_bytes().startswith(b"\x89PNG")
    (experiment / "results/method-gala_seed-3.h5").unlink()
    assert "5 of 6 runs" in format_outcome(read_outcome(experiment))
    assert "push-sum minus gala, 2 seeds:" in format_outcome(read_outcome(experiment))


@pytest.mark.more
@pytest.mark.parametrize(
    ("margin", "words"),
    [("", "inconclusive"), ("margin = 5", "inconclusive"), ("margin = 500", "equal within the margin")],
)
def test_table_says_what_each_comparison_shows(experiment, margin, words) -> None:
    (experiment / "plan.toml").write_text(margin + PLAN)
    text = format_outcome(read_outcome(experiment))
    findings = [line.rpartition(": ")[2] for line in text.splitlines() if " minus " in line]
    assert findings == [
        "inconclusive",
        words,
        words,
    ]
    assert ("no result can show equality" in text) == (not margin)


@pytest.mark.more
def test_tuning_chooses_the_factor_with_the_greatest_area(experiment, tmp_path) -> None:
    (experiment / "plan.toml").write_text(PLAN + TUNING)
    with pytest.raises(UserError, match=r"x0\.5_seed-9\.h5: this run of the tuning is not recorded"):
        read_outcome(experiment)
    rate = parse_job(MADE, "made").learner.learning_rate
    for method, best in (("push-sum", 2.0), ("gala", 0.5)):
        for factor in (0.5, 2.0):
            settings = {"gossip.method": method, "seed": "9", "learner.learning_rate": repr(rate * factor)}
            name = f"method-{method}_x{factor:g}_seed-9"
            record_made_run(experiment, "tuning", name, settings, tmp_path, slope=1.0 if factor == best else 0.5)
    plan = read_plan(experiment)
    assert plan_records.choose_factors(plan, experiment, plan.arms) == {"method-push-sum": 2.0, "method-gala": 0.5}


def test_experiment_without_records_is_refused(tmp_path) -> None:
    (tmp_path / "plan.toml").write_text(PLAN)
    with pytest.raises(UserError, match="has no recorded runs; --runs DIR trains them"):
        read_outcome(tmp_path)


def make_arms(seeds, **arms):
    """Return one arm per keyword; each run is given as a (distance, bound) pair."""
    nothing = np.zeros(0)

    def run(distance, bound):
        bounds = nothing if bound is None else np.full(2, float(bound))
        distances = nothing if distance is None else np.full(2, float(distance))
        return RecordedRun(
            about={"job_toml": MADE, "num_ranks": 4, "date": "2026-01-02", "processor": "a processor"},
            curve_at=np.array([1.0]),
            curve=np.array([100.0]),
            last_returns=np.full(10, 100.0),
            distance_at_s=np.array([1.0, 2.0])[: len(distances)],
            distance=distances,
            norm=np.full(len(distances), 5.0),
            bound_at_s=np.array([1.0, 2.0])[: len(bounds)],
            bound=bounds,
            bounded_distance=distances[: len(bounds)],
        )

    return [
        Arm(value.strip("_"), None, dict(zip(seeds, (run(*each) for each in runs), strict=True)))
        for value, runs in arms.items()
    ]


def test_table_of_distances_has_their_growth() -> None:
    # Relative values are divided by sqrt(4) * 5. The distance grows as the root of the delay, the bound linearly.
    arms = make_arms(
        [1, 2],
        _0=[(0.1, 1), (0.1, 1)],
        _4=[(0.2, 4), (0.2, 4)],
        _16=[(0.4, 16), (0.4, 16)],
        none=[(3, None), (0.5, None)],
        outside=[(None, None), (0.5, None)],
    )
    assert arms[0].numbers(attrgetter("relative_distance")) == pytest.approx({1: 1, 2: 1})
    assert growth_exponent(arms[1:3], attrgetter("relative_distance")).value == pytest.approx(0.5)
    assert growth_exponent(arms[1:3], attrgetter("relative_bound")).value == pytest.approx(1)
    plan = Plan(
        claim="", refuted_if="", job="cartpole", num_ranks=4, axes={"gossip.delay_updates": (0, 4)}, threshold=1,
        compared="gossip.delay_updates", baseline="0", statistic="distance", seeds=(1, 2),
    )  # fmt: skip
    lines = format_outcome(ExperimentOutcome(plan, {"": arms}, [4] * 10)).splitlines()
    lines = lines[lines.index("all runs") + 1 :]
    assert lines[1].split()[:7] == ["0", "2", "1.00", "(1.00", "to", "1.00)", "10.00"]
    assert "2 of 2" in lines[1]
    # One of the runs without exchange ends within the bound of the baseline, 1.
    assert "1 of 2" in lines[4]
    # Runs of another library have no recorded distances.
    assert "1 of 1" in lines[5]
    assert lines[-1].endswith("distance 0.50 (0.50 to 0.50), bound 1.00 (1.00 to 1.00)")


def test_stop_before_the_first_record_prints_no_error(tmp_path, monkeypatch, capsys) -> None:
    (tmp_path / "plan.toml").write_text(PLAN)
    monkeypatch.setattr("galampi.launch.plans.train_plan.train_plan", lambda *arguments: STOPPED)
    assert cli.run(["experiment", str(tmp_path), "--runs", str(tmp_path / "runs")]) == STOPPED
    assert capsys.readouterr() == ("", "")


def changed(path, change):
    """Change a record and its checksum."""
    with h5py.File(path, "r+") as file:
        change(file)
    write_checksums(path.parent)


PUSH, GALA = (f"results/method-{method}_seed-1.h5" for method in ("push-sum", "gala"))


@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        ("total_env_steps = 32_000", "total_env_steps = 64_000", "total_env_steps is 32000; the plan has 64000"),
        ("num_ranks = 2", "num_ranks = 16", "num_ranks is 2; the plan has 16"),
        ("num_ranks = 2", "num_ranks = 2\nwindow = 20", "window is 100; the plan has 20"),
        ("num_ranks = 2", "num_ranks = 2\nfresh_episodes = 5", "fresh_episodes is False; the plan has True"),
        ("32_000", '32_000\n"environment.kwargs" = { size = 3 }', "environment.kwargs.size is None; the plan has 3"),
    ],
)
def test_records_of_another_plan_are_refused(experiment, before, after, message) -> None:
    (experiment / "plan.toml").write_text(PLAN.replace(before, after))
    with pytest.raises(UserError, match=f"seed-1.h5: does not fit the plan: {message}"):
        read_outcome(experiment)


def test_settings_that_an_early_record_lacks_are_not_compared(experiment) -> None:
    (experiment / "plan.toml").write_text(PLAN.replace("32_000", '32_000\n"learner.reward_scale" = 2.0'))
    for path in (experiment / "results").glob("*.h5"):
        if path != experiment / PUSH:
            path.unlink()
    with pytest.raises(UserError, match=r"learner\.reward_scale is 1\.0; the plan has 2\.0"):
        read_outcome(experiment)

    def remove_setting(file) -> None:
        file.attrs["job_toml"] = file.attrs["job_toml"].replace("reward_scale = 1.0\n", "")

    changed(experiment / PUSH, remove_setting)
    assert len(read_outcome(experiment).runs) == 1


def test_record_under_another_name_is_refused(experiment) -> None:
    (experiment / PUSH).write_bytes((experiment / GALA).read_bytes())
    with pytest.raises(ResultsError, match="has changed since it was recorded"):
        read_outcome(experiment)
    write_checksums(experiment / "results")
    with pytest.raises(UserError, match=r"gossip\.method is 'gala'; the plan has 'push-sum'"):
        read_outcome(experiment)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda file: file.attrs.pop("date"), "damaged: .*no attribute date"),
        (lambda file: file.__delitem__("curve"), "damaged: a learning curve of 0 points; must be 200"),
        (
            lambda file: file.attrs.__setitem__("schema_version", "new"),
            "damaged: invalid literal for int.*'new'",
        ),
    ],
)
def test_damaged_records_are_refused(experiment, change, message) -> None:
    changed(experiment / PUSH, change)
    with pytest.raises(ResultsError, match=message):
        read_outcome(experiment)


def test_run_with_an_incomplete_record_is_trained_again(experiment, tmp_path, monkeypatch) -> None:
    sums = experiment / "results/SHA256SUMS"
    sums.write_text(
        "".join(line for line in sums.read_text().splitlines(keepends=True) if "push-sum_seed-1" not in line)
    )
    with pytest.raises(ResultsError, match=r"push-sum_seed-1\.h5: is not listed in SHA256SUMS"):
        read_outcome(experiment)
    trained = []

    def train(runs, *arguments, **others):
        trained.extend(run.name for run in train_plan.sweep_folder.read_sweep(runs))
        return STOPPED

    monkeypatch.setattr(train_plan.local_sweep, "train_sweep", train)
    assert run_plan(experiment, tmp_path / "runs", 1) == STOPPED
    assert trained == ["method-push-sum_seed-1"]


def test_sweep_follows_changes_of_its_plan(tmp_path, monkeypatch) -> None:
    folder, runs = write_plan(tmp_path / "experiment"), tmp_path / "runs"
    laid_out = []

    def train(runs, *arguments, **others):
        laid_out[:] = [run.name for run in train_plan.sweep_folder.read_sweep(runs)]
        return STOPPED

    monkeypatch.setattr(train_plan.local_sweep, "train_sweep", train)
    for seeds in ([1, 2, 3], [1, 2], [1, 2, 4]):
        write_plan(folder, PLAN.replace("[1, 2, 3]", str(seeds)))
        assert run_plan(folder, runs, 1) == STOPPED
        assert sorted(laid_out) == sorted(f"method-{m}_seed-{s}" for s in seeds for m in ("push-sum", "gala"))
    # A run that is already recorded stays in the sweep that trained it.
    made = {"total_env_steps": "32000", "gossip.method": "gala", "seed": "2"}
    write_run_record(
        make_run(runs / "results/method-gala_seed-2", settings=made), folder / "results/method-gala_seed-2.h5", FACTS
    )
    write_checksums(folder / "results")
    assert run_plan(folder, runs, 1) == STOPPED
    assert len(laid_out) == 6
    # A sweep with a started run keeps its settings, so a plan that changes them is refused.
    make_run(runs / "results/method-gala_seed-1", status="stopped")
    (folder / "results/method-gala_seed-2.h5").unlink()
    write_plan(folder, PLAN.replace("32_000", "64_000"))
    with pytest.raises(UserError, match=r"total_env_steps of method-gala_seed-\d is 32000; the plan has 64000"):
        run_plan(folder, runs, 1)


def test_records_that_cannot_be_written_are_reported(tmp_path, monkeypatch) -> None:
    folder = write_plan(tmp_path / "experiment")
    (folder / "results").write_text("")
    monkeypatch.setattr(train_plan.local_sweep, "train_sweep", lambda *arguments, **others: pytest.fail("it trains"))
    with pytest.raises(UserError, match="results: cannot be written: "):
        run_plan(folder, tmp_path / "runs", 1)
    (folder / "results").unlink()

    def train(runs, *arguments, after_each, **others):
        for seed in (1, 2):
            settings = {"total_env_steps": "32000", "gossip.method": "gala", "seed": str(seed)}
            made = make_run(runs / f"method-gala_seed-{seed}", settings=settings)
            if seed == 1:
                (made / "rank-0001.h5").unlink()
            for run in train_plan.sweep_folder.read_sweep(runs):
                after_each(run)
        return 1

    monkeypatch.setattr(train_plan.local_sweep, "train_sweep", train)
    with pytest.raises(UserError, match=r"cannot be written: .*the file of rank 1 is missing"):
        run_plan(folder, tmp_path / "runs", 1)
    assert [path.name for path in (folder / "results").glob("*.h5")] == ["method-gala_seed-2.h5"]


def test_table_remarks_on_short_runs(experiment, tmp_path) -> None:
    for path in (experiment / "results").glob("*push-sum*"):
        path.unlink()
    write_checksums(experiment / "results")
    outcome = read_outcome(experiment)
    assert "no runs yet: push-sum" in format_outcome(outcome)
    save_picture([outcome], tmp_path / "picture.png")
    few = {"gossip.method": "push-sum", "seed": "1", "total_env_steps": "32000"}
    record_made_run(experiment, "results", "method-push-sum_seed-1", few, tmp_path / "few", num_updates=4)
    outcome = read_outcome(experiment)
    text = format_outcome(outcome)
    assert "push-sum: 1 run had too few episodes for a return; counted as failed, and left out of the means" in text
    assert "push-sum: 1 run ended before total_env_steps, the shortest at 2.0%" in text
    assert "nan" not in text
    save_picture([outcome], tmp_path / "picture.png")
    (experiment / "plan.toml").write_text(PLAN.replace("threshold = 150.0", 'statistic = "score"'))
    assert "push-sum: 1 run had too few episodes for a return in training\n" in format_outcome(read_outcome(experiment))
    only_short = replace(outcome, groups={"": outcome.groups[""][:1]})
    assert "1 run had too few episodes" in format_outcome(only_short)


@pytest.mark.parametrize(("name", "start"), [("a.pdf", b"%PDF"), ("new/a.SVG", b"<?xml")])
def test_picture_has_the_format_of_its_name(experiment, tmp_path, name, start) -> None:
    assert cli.run(["experiment", str(experiment), "--picture", str(tmp_path / name)]) == 0
    assert (tmp_path / name).read_bytes().startswith(start)


def test_unknown_format_is_refused_before_training(tmp_path) -> None:
    with pytest.raises(UserError, match=r"a\.jpg: .* must end with one of \.png, \.pdf, \.svg"):
        cli.run(["experiment", str(write_plan(tmp_path)), "--runs", str(tmp_path / "runs"), "--picture", "a.jpg"])
    assert not (tmp_path / "runs").exists()


@pytest.mark.more
def test_small_returns_have_more_decimals(experiment, tmp_path) -> None:
    for method, seed in ((method, seed) for method in ("push-sum", "gala") for seed in (1, 2, 3)):
        settings = {"gossip.method": method, "seed": str(seed)}
        record_made_run(
            experiment, "results", f"method-{method}_seed-{seed}", settings, tmp_path / "small", slope=0.003
        )
    assert read_outcome(experiment).decimals == 3


def test_arm_has_one_color_in_all_panels(experiment) -> None:
    outcome = read_outcome(experiment)
    (arms,) = outcome.groups.values()
    one, both = (
        replace(outcome, groups={"a": [], "b": arms[1:]}),
        replace(outcome, groups={"a": arms, "b": arms[1:]}),
    )
    assert _styles_of_arms(both)["gala"]["color"] != _styles_of_arms(both)["push-sum"]["color"]
    assert set(_styles_of_arms(one)) == {"gala"}


def test_distances_without_a_bound_are_drawn(experiment, tmp_path) -> None:
    (experiment / "plan.toml").write_text(PLAN.replace("threshold", 'statistic = "distance"\nthreshold'))
    outcome = read_outcome(experiment)
    assert "push-sum" in format_outcome(outcome)
    save_picture([outcome], tmp_path / "picture.png")


def test_table_of_env_steps_to_the_threshold(experiment) -> None:
    text = PLAN.replace("threshold = 150.0", 'statistic = "steps"\nthreshold = 80.0')
    (experiment / "plan.toml").write_text(text)
    lines = format_outcome(read_outcome(experiment)).splitlines()
    rows = {line.split()[0]: line.split() for line in lines if line.startswith("  ") and "minus" not in line}
    # The mean of the last 100 returns reaches 80 when both ranks have done 105 updates of 80 env steps. With half the
    # slope, they need 185 updates.
    assert rows["push-sum"][1:7] == ["3", "1.00", "(0.29", "to", "1.00)", "16,800"]
    assert rows["gala"][6] == "29,600"
    (difference,) = [line for line in lines if "minus gala" in line]
    assert difference.startswith("  env steps needed, push-sum minus gala, 3 seeds: -4,2")
    (experiment / "plan.toml").write_text(text.replace("80.0", "800.0"))
    assert "0.00 (0.00 to 0.71)  -                 -    -" in format_outcome(read_outcome(experiment))


def test_learner_settings_chosen_by_training_fit_the_plan(tmp_path) -> None:
    """The plan leaves `learner.preset` at auto, and the record has the preset and its values."""
    folder = write_plan(tmp_path / "experiment")
    made = {"gossip.method": "gala", "seed": "1", "learner.preset": "ppo"}
    record_made_run(folder, "results", "method-gala_seed-1", made, tmp_path)
    assert len(read_outcome(folder).runs) == 1


def test_defaults_of_a_users_method_fit_the_plan(tmp_path) -> None:
    folder = write_plan(tmp_path / "experiment", plan := PLAN.replace('"push-sum", ', '"mine:Method", '))
    made = {"gossip.method": "mine:Method", "seed": "1", "gossip.period": "8"}
    record_made_run(folder, "results", "method-mine-Method_seed-1", made, tmp_path)
    assert len(read_outcome(folder).runs) == 1
    write_plan(folder, f'{plan}[cases."mine:Method"]\n"gossip.period" = 4')
    with pytest.raises(UserError, match=r"gossip\.period is 8; the plan has 4"):
        read_outcome(folder)


def test_scores_stand_beside_published_ones_at_equal_env_steps(experiment, tmp_path) -> None:
    published = "[cases.gala.published]\nothers = [[22_000, 10], [42_000, 20]]\nlater = [[1e6, 7]]"
    (experiment / "plan.toml").write_text(PLAN.replace("threshold = 150.0", 'statistic = "score"') + published)
    outcome = read_outcome(experiment)
    text = format_outcome(outcome)
    scores = [run.final_return for run in outcome.groups[""][0].runs.values()]
    assert f" {np.mean(scores):.0f} ± {np.std(scores, ddof=1) / 3**0.5:.0f} " in text
    assert text.endswith("  others: 15.0 after 32,000 env steps\n  later: 7.0 after 1,000,000 env steps")
    save_picture([outcome], tmp_path / "picture.png")
    assert (tmp_path / "picture.png").read_bytes().startswith(b"\x89PNG")


def test_many_arms_have_different_styles() -> None:
    arms = make_arms([1], **{name: [(None, None)] for name in "abcdefghijkl"})
    assert len(set(map(str, _styles_of_arms(SimpleNamespace(groups={"": arms})).values()))) == 12


def test_each_learner_stands_beside_its_own_published_curve() -> None:
    own, plain, long = make_arms([1], own=[(None, None)], plain=[(None, None)], long=[(None, None)])
    for arm, env_steps in ((own, 3_000_000), (plain, 2_000_000), (long, 5_000_000)):
        job_toml = f'total_env_steps = {env_steps}\n[environment]\nid = "ALE/Pong-v5"'
        arm.runs[1] = replace(arm.runs[1], about={"job_toml": job_toml})
    own = replace(own, published={"PPO": [(1e6, 0), (5e6, 20)]})
    assert list(compare_with_published(None, [own, plain, plain, long])) == [
        "  PPO: 10.0 after 3,000,000 env steps",
        "  A2C of OpenAI Baselines: -16.3 after 2,000,000 env steps",
        "  A2C of OpenAI Baselines: 14.4 after 5,000,000 env steps",
    ]


def test_smaller_window_has_less_lag(tmp_path) -> None:
    run = make_run(tmp_path / "run", settings={"total_env_steps": "32000"})
    write_run_record(run, tmp_path / "run.h5", FACTS, window=20)
    kept = read_record(tmp_path / "run.h5")
    assert kept.curve[-1] == pytest.approx(kept.last_returns[-20:].mean())
    assert kept.curve[-1] > kept.last_returns.mean()


def test_cost_is_read_where_the_mean_curve_first_crosses_a_return() -> None:
    (arm,) = make_arms([1, 2], one=[(None, None)] * 2)
    clock = {"fresh_at": np.arange(4.0), "clock_at": np.array([0.0, 3.0]), "cpu_s": np.array([0.0, 30.0])}
    for seed, returns in {1: [0, 1, 9, 2], 2: [0, 3, 3, 2]}.items():
        arm.runs[seed] = replace(arm.runs[seed], fresh_returns=np.array(returns)[:, None], **clock)
    assert cost_of(arm, COSTS["CPU seconds per rank"], 5) == 17.5
    assert np.isnan(cost_of(arm, COSTS["CPU seconds per rank"], 7))
    assert "  CPU seconds per rank of the baseline until then: 9.0" in state_goal(arm)
