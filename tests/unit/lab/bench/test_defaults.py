"""benchmarks/defaults.py, with a program in place of Stable-Baselines3 that makes up its episodes."""

import json
import math
import subprocess
import sys
from pathlib import Path

import pytest
from speedup_results import cost_of, print_tables, read_results

SCRIPT = Path(__file__).parents[4] / "benchmarks/defaults.py"
PROGRAM = """#!{python}
import json, sys
steps = json.loads(sys.argv[2])["total_env_steps"]
# As PPO, it ends beyond the env steps of the job.
ended = [steps // 2] * 50 + [steps + 1] * 50
print(json.dumps({{"env_steps": ended, "returns": [3] * 50 + [9] * 50, "duration_s": 2}}))
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that runs the script for PPO on one environment."""
    python = tmp_path / "python"
    python.write_text(PROGRAM.format(python=sys.executable))
    python.chmod(0o755)

    def run(*options: str) -> subprocess.CompletedProcess[str]:
        words = ["--learner", "ppo", "--environments", "mail", "--results", tmp_path / "results", "--sb3", python]
        return subprocess.run([sys.executable, SCRIPT, *words, *options], capture_output=True, text=True, check=False)

    return run


def test_missing_runs_are_trained_and_stored(run, tmp_path) -> None:
    done = run("--seeds", "1", "2")
    assert done.returncode == 0, done.stderr
    assert "| Mail | 80,000 | 3.0 ± 0.0 |" in done.stdout
    assert len(list((tmp_path / "results").glob("ppo_Mail_seed-*.json"))) == 2
    assert "after" in done.stderr
    assert "after" not in run("--seeds", "1", "2").stderr


def test_further_settings_need_a_variant(run, tmp_path) -> None:
    assert "need --variant" in run("--n_steps", "128").stderr
    assert run("--n_steps", "128", "--variant", "short", "--seeds", "1").returncode == 0
    stored = json.loads((tmp_path / "results/short_Mail_seed-1.json").read_text())
    assert (stored["learner"], stored["options"]) == ("ppo", ["--n_steps", "128"])
    assert "choose another --variant" in run("--n_steps", "64", "--variant", "short", "--seeds", "1").stderr


def test_documented_speedups_are_those_of_the_stored_runs(capsys) -> None:
    print_tables(read_results(SCRIPT.parent / "results/speedup"))
    page = (SCRIPT.parents[1] / "docs/more-ranks.md").read_text()
    for table in capsys.readouterr().out.strip().split("\n\n"):
        assert "| Pendulum |" in table and table in page


def test_cost_is_read_where_the_mean_curve_first_crosses_a_return() -> None:
    records = [{"returns": returns, "cpu_s": [0, 10, 20, 30]} for returns in ([0, 1, 9, 2], [0, 3, 3, 2])]
    assert cost_of(records, "cpu_s", 5) == 17.5
    assert math.isnan(cost_of(records, "cpu_s", 7))


def test_documented_table_is_that_of_the_stored_runs(run) -> None:
    done = run("--table", "--results", SCRIPT.parent / "results/defaults")
    table = done.stdout.partition("\n\n")[0]
    assert "±" in table, done.stderr
    assert table in (SCRIPT.parents[1] / "docs/learning.md").read_text()
