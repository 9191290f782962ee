"""Plans: the runs that they ask for, and error messages."""

import re
from pathlib import Path

import pytest

from galampi.errors import UserError
from galampi.job import dump_job, load_job
from galampi.launch.plans.plan import plan_results, plan_tuning, read_plan

CARTPOLE = Path(__file__).with_name("cartpole.toml")
PLAN = f"""
claim = "a"
refuted_if = "b"
job = "{CARTPOLE}"
num_ranks = 2
compared = "gossip.method"
baseline = "allreduce"
threshold = 100.0
seeds = [1, 2]

[settings]
total_env_steps = 1000
"learner.normalize_observations" = true

[axes]
"environment.num_envs" = [2, 4]
"gossip.method" = ["push-sum", "allreduce"]

[tuning]
key = "learner.learning_rate"
factors = [0.5, 2.0]
seeds = [8, 9]
"""


def read(folder: Path, text: str = PLAN):
    (folder / "plan.toml").write_text(text)
    return read_plan(folder)


def test_every_arm_is_trained_with_every_seed_seed_by_seed(tmp_path) -> None:
    plan = read(tmp_path)
    runs = plan_results(plan, tmp_path, {"num_envs-4_method-push-sum": 2.0})
    assert list(runs) == [
        f"num_envs-{n}_method-{m}_seed-{s}" for s in (1, 2) for n in (2, 4) for m in ("push-sum", "allreduce")
    ]
    job = runs["num_envs-4_method-push-sum_seed-2"].job
    assert (job.seed, job.environment.num_envs, job.gossip.method, job.total_env_steps) == (2, 4, "push-sum", 1000)
    assert job.learner.normalize_observations
    # The job's own rate is 0.002.
    assert job.learner.learning_rate == 4e-3
    assert runs["num_envs-4_method-allreduce_seed-2"].job.learner.learning_rate == 2e-3


def test_tuning_has_its_own_seeds(tmp_path) -> None:
    runs = plan_tuning(read(tmp_path), tmp_path)
    assert len(runs) == 4 * 2 * 2
    assert {run.job.seed for run in runs.values()} == {8, 9}
    assert {run.job.learner.learning_rate for run in runs.values()} == {1e-3, 4e-3}


def test_arms_of_a_group_differ_in_the_compared_setting(tmp_path) -> None:
    groups = read(tmp_path).groups
    assert list(groups) == ["environment.num_envs = 2", "environment.num_envs = 4"]
    assert groups["environment.num_envs = 4"] == {
        "push-sum": "num_envs-4_method-push-sum",
        "allreduce": "num_envs-4_method-allreduce",
    }


def test_left_out_arms_are_in_no_group(tmp_path) -> None:
    left_out = 'left_out = [{ "gossip.method" = "push-sum", "environment.num_envs" = 4 }]\n'
    plan = read(tmp_path, PLAN.replace("seeds = [1, 2]", left_out + "seeds = [1, 2]"))
    assert len(plan.arms) == 3
    assert list(plan.groups["environment.num_envs = 2"]) == ["push-sum", "allreduce"]
    assert list(plan.groups["environment.num_envs = 4"]) == ["allreduce"]
    assert len(plan_tuning(plan, tmp_path)) == 3 * 2 * 2


def test_cases_change_the_arms_that_have_all_their_values(tmp_path) -> None:
    cases = """
        [cases]
        large = { num_ranks = 8, seeds = [5], total_env_steps = 2000 }
        "large, allreduce" = { job = "pendulum", total_env_steps = 3000 }
        [tuning]
    """
    text = PLAN.replace('"environment.num_envs" = [2, 4]', 'size = ["small", "large"]')
    runs = plan_results(read(tmp_path, text.replace("[tuning]", cases)), tmp_path, {})
    found = {name: (run.num_ranks, run.job.total_env_steps, run.job.environment.id) for name, run in runs.items()}
    assert found == {
        **{
            f"size-small_method-{m}_seed-{s}": (2, 1000, "CartPole-v1") for m in ("push-sum", "allreduce") for s in "12"
        },
        "size-large_method-push-sum_seed-5": (8, 2000, "CartPole-v1"),
        "size-large_method-allreduce_seed-5": (8, 3000, "Pendulum-v1"),
    }
    with pytest.raises(UserError, match=r"plan\.toml: .*size"):  # Without cases the axis would change nothing.
        plan_results(read(tmp_path, text), tmp_path, {})


def test_number_of_ranks_may_be_an_axis(tmp_path) -> None:
    text = PLAN.replace("environment.num_envs", "num_ranks").replace("[tuning]", "[cases.4]\nseeds = [1]\n[tuning]")
    assert [run.num_ranks for run in plan_results(read(tmp_path, text), tmp_path, {}).values()] == [2, 2, 4, 4, 2, 2]
    with pytest.raises(UserError, match=r"plan\.toml: num_ranks: Input should be greater than or equal to 1$"):
        read(tmp_path, text.replace("[2, 4]", "[0, 4]"))


def test_module_of_a_shipped_job_may_lie_beside_the_plan(tmp_path) -> None:
    (tmp_path / "mine.py").touch()
    axis = '"environment.id" = ["mine:Mine", "film:Film"]'
    text = PLAN.replace(str(CARTPOLE), "cartpole").replace('"environment.num_envs" = [2, 4]', axis)
    folders = [Path(run.job.modules_folder) for run in plan_results(read(tmp_path, text), tmp_path, {}).values()]
    assert [folder == tmp_path for folder in folders[:4]] == [True, True, False, False]


def test_job_file_beside_the_plan_precedes_shipped_job(tmp_path) -> None:
    (tmp_path / "cartpole").write_text('name = "mine"\n[environment]\nid = "CartPole-v1"')
    assert {
        run.job.name
        for run in plan_results(read(tmp_path, PLAN.replace(str(CARTPOLE), "cartpole")), tmp_path, {}).values()
    } == {"mine"}


@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        (
            'baseline = "allreduce"',
            'baseline = "gala"',
            "baseline is 'gala'; must be a value of the axis 'gossip.method'",
        ),
        ("seeds = [8, 9]", "seeds = [2, 9]", "tuning.seeds and seeds must have no seed in common"),
        ("num_ranks = 2", "num_ranks = 2\nleft_out = [{ size = 3 }]", "left_out names 'size'; must name axes"),
        ("seeds = [1, 2]", f"seeds = {list(range(10, 3010))}", "give 12,016 runs; must be at most 10,000"),
        ("num_ranks = 2", "", "num_ranks: Field required"),
        ("num_ranks = 2", "num_ranks = = 2", "not TOML"),
        ("seeds = [1, 2]", "seeds = [1, 2, 1]", "seeds: has 1 twice"),
        ("seeds = [8, 9]", "seeds = [8, 8]", "tuning.seeds: has 8 twice"),
        ("[2, 4]", "[2, 4, 4]", "axes.environment.num_envs: has 4 twice"),
        ("[2, 4]", "[]", "axes.environment.num_envs: Tuple should have at least 1 item"),
        ("[0.5, 2.0]", "[2, 2.0]", "tuning.factors: has 2.0 twice"),
        ("[0.5, 2.0]", "[0.5, nan]", "tuning.factors.1: Input should be"),
        ("[0.5, 2.0]", "[0.5, 0]", "tuning.factors.1: Input should be greater than 0"),
        ("threshold = 100.0", "threshold = nan", "threshold: Input should be a finite number"),
        ('"environment.num_envs" = [2, 4]', '"seed" = [2, 4]', "seed is not allowed as a setting or axis"),
        ("total_env_steps = 1000", "seed = 3", "seed is not allowed as a setting or axis"),
        (
            "num_ranks = 2",
            'num_ranks = 1\nstatistic = "distance"',
            "num_ranks is 1; statistic 'distance' needs at least 2",
        ),
        (
            "num_ranks = 2",
            'num_ranks = 2\nleft_out = [{ "gossip.method" = "gala" }]',
            "left_out names 'gala'; must be a value of the axis 'gossip.method'",
        ),
        (
            "num_ranks = 2",
            'num_ranks = 2\nleft_out = [{ "gossip.method" = "push-sum" }, { "gossip.method" = "allreduce" }]',
            "left_out leaves no arm",
        ),
        ("[tuning]", "[cases.gala]\n[tuning]", "cases names 'gala'; must name values of axes"),
        ("[tuning]", "[cases.4]\nnum_ranks = 0\n[tuning]", "cases.4.num_ranks: Input should be greater than or"),
        ("[tuning]", "[cases.4]\nseeds = [8]\n[tuning]", "tuning.seeds and seeds must have no seed in common"),
        ("[tuning]", "[cases.4]\nseed = 8\n[tuning]", "seed is not allowed as a setting or axis"),
        ("threshold = 100.0", "", "statistic 'return' needs a threshold"),
        ("threshold = 100.0", 'statistic = "speed"', "statistic: Input should be 'return', 'steps', "),
        ("num_ranks = 2", "num_ranks = 2\nsize = 3", "size: Extra inputs are not permitted"),
    ],
)
def test_invalid_plan_is_refused_in_one_line(tmp_path, before, after, message) -> None:
    with pytest.raises(UserError, match=re.escape(message)) as raised:
        read(tmp_path, PLAN.replace(before, after))
    assert str(raised.value).startswith(f"{tmp_path / 'plan.toml'}: ")
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize(
    ("key", "message"),
    [
        ("learner.learing_rate", "must be a setting whose value is a number, not None"),
        ("learner", "must be a setting whose value is a number, not None"),
        ("gossip.topology", "must be a setting whose value is a number, not 'exponential'"),
        ("network.hidden_sizes", "must be a setting whose value is a number"),
        ("learner.normalize_observations", "must be a setting whose value is a number, not True"),
    ],
)
def test_tuned_setting_must_be_a_number(tmp_path, key, message) -> None:
    plan = read(tmp_path, PLAN.replace('key = "learner.learning_rate"', f'key = "{key}"'))
    with pytest.raises(UserError, match=re.escape(message)) as raised:
        plan_tuning(plan, tmp_path)
    assert str(raised.value).startswith(f"{tmp_path / 'plan.toml'}: tuning.key is {key!r}")


def test_integers_stay_integers_when_tuned(tmp_path) -> None:
    plan = read(tmp_path, PLAN.replace("learner.learning_rate", "learner.rollout_length"))
    rollout = next(iter(plan_results(plan, tmp_path, {}).values())).job.learner.rollout_length
    lengths = {run.job.learner.rollout_length for run in plan_tuning(plan, tmp_path).values()}
    assert lengths == {rollout // 2, 2 * rollout}


def test_plan_takes_toml_values_and_tables(tmp_path) -> None:
    text = PLAN.replace('"learner.normalize_observations" = true', "")
    text = text.replace('"environment.num_envs" = [2, 4]', '"learner.normalize_observations" = [true, false]')
    tables = """
        "environment.kwargs" = { size = 3, name = 'a "b"', parts = [1, 2] }
        [settings.learner]
        gamma = 0.5
        [axes]
    """
    plan = read(tmp_path, text.replace("[axes]", tables))
    assert list(plan.groups) == [f"learner.normalize_observations = {value}" for value in ("true", "false")]
    job = plan_results(plan, tmp_path, {})["normalize_observations-true_method-push-sum_seed-1"].job
    assert job.learner.normalize_observations is True
    assert job.learner.gamma == 0.5
    assert job.environment.kwargs == {"size": 3, "name": 'a "b"', "parts": (1, 2)}


def test_text_that_looks_like_a_number_stays_text(tmp_path) -> None:
    axes = '[axes]\n"environment.kwargs.level" = ["1", 2]\n'
    settings = '[settings]\nname = "7"\n"environment.kwargs.seed" = "0x10"\n'
    plan = read(tmp_path, PLAN.replace("[settings]\n", settings).replace("[axes]\n", axes))
    jobs = [run.job for run in plan_results(plan, tmp_path, {}).values()]
    assert {job.environment.kwargs["level"] for job in jobs} == {"1", 2}
    assert {(job.environment.kwargs["seed"], job.name) for job in jobs} == {("0x10", "7")}
    assert "level-1_num_envs-2_method-push-sum" in plan.arms


def test_errors_in_settings_name_the_plan(tmp_path) -> None:
    plan = read(tmp_path, PLAN.replace("total_env_steps = 1000", '"learner.gamma" = 7'))
    with pytest.raises(UserError, match=r"plan\.toml: learner\.gamma is 7; must be"):
        plan_results(plan, tmp_path, {})


def test_arms_have_distinct_names(tmp_path) -> None:
    ids = '["CartPole-v1", "phys2d/CartPole-v1"]'
    plan = read(tmp_path, PLAN.replace('"environment.num_envs" = [2, 4]', f'"environment.id" = {ids}'))
    assert [chosen["environment.id"] for chosen in plan.arms.values()] == [
        "CartPole-v1", "CartPole-v1", "phys2d/CartPole-v1", "phys2d/CartPole-v1",
    ]  # fmt: skip
    assert "CartPole-v1_method-allreduce-" in plan.arms


def test_similar_factors_have_distinct_names(tmp_path) -> None:
    plan = read(tmp_path, PLAN.replace("[0.5, 2.0]", "[1.0000001, 1.0000002, 1, 0.5]"))
    assert len(plan_tuning(plan, tmp_path)) == 4 * 4 * 2
    assert "num_envs-2_method-push-sum_x1_seed-8" in plan_tuning(plan, tmp_path)


def test_plan_must_be_utf_8(tmp_path) -> None:
    (tmp_path / "plan.toml").write_bytes(PLAN.replace('"a"', '"\u00e4"').encode("latin-1"))
    with pytest.raises(UserError, match=r"plan\.toml: not UTF-8"):
        read_plan(tmp_path)


def test_missing_plan_is_one_line(tmp_path) -> None:
    with pytest.raises(UserError, match=r"plan\.toml: cannot be read: No such file or directory"):
        read_plan(tmp_path)


def test_job_with_every_setting_is_allowed(tmp_path) -> None:
    """Settings that do nothing under one method do not stop the plan, as they do in a job that a user writes."""
    (tmp_path / "job.toml").write_text(dump_job(load_job(CARTPOLE)))
    plan = read(tmp_path, PLAN.replace(str(CARTPOLE), "job.toml").replace('"push-sum", "all', '"none", "all'))
    assert {run.job.gossip.method for run in plan_results(plan, tmp_path, {}).values()} == {"none", "allreduce"}
