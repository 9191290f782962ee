"""Tables and picture of benchmarks/scores.py."""

import json
from pathlib import Path

import pytest

pytest.importorskip("matplotlib")

from scores_results import draw, print_tables, read_results


@pytest.fixture
def results(tmp_path):
    runs = [("Hopper", 1, 1e6, 1000), ("Hopper", 2, 1e6, 2000), ("pong", 1, 3.5e6, 19)]
    for name, seed, env_steps, final in runs:
        record = {"name": name, "env_steps": [1e5, env_steps], "returns": [0, final], "evaluated": [final, final + 2]}
        (tmp_path / f"{name}_seed-{seed}.json").write_text(json.dumps(record))
    return read_results(tmp_path)


def test_runs_are_compared_with_published_scores_at_equal_env_steps(results, capsys) -> None:
    print_tables(results)
    tables = capsys.readouterr().out
    assert "| Hopper | 1,000; 2,000 | 1,500 | 1,501 | 2,383 | 2,609 |" in tables
    # Halfway between the published -1.0 and 10.4.
    assert "| pong | 3.5 | 19.0 | 20.0 | 4.7 |" in tables


def test_documented_scores_are_those_of_the_stored_runs(capsys) -> None:
    root = Path(__file__).parents[4]
    print_tables(read_results(root / "benchmarks/results/scores"))
    page = (root / "docs/scores.md").read_text()
    for table in capsys.readouterr().out.strip().split("\n\n"):
        assert f"\n\n{table}\n\n" in page


def test_picture_is_written(results, tmp_path) -> None:
    draw(results, tmp_path / "scores.png")
    assert (tmp_path / "scores.png").read_bytes().startswith(b"\x89PNG")
