"""The command of the benchmarks, with made-up samples."""

import json
import sys
from pathlib import Path

import bench as command
import pytest
from speed import contestants

from galampi.errors import UserError

PHASES_S = {"env_s": 0.02, "act_s": 0.02, "learn_s": 0.02, "gossip_s": 0.001, "record_s": 0.0, "rest_s": 0.0}


@pytest.fixture
def measured(monkeypatch) -> list[str]:
    """Replace the contestants; return the names of those that ran."""
    ran: list[str] = []

    def training(
        num_ranks,
        seconds,
        *,
        precision="auto",
        method="push-sum",
        disturbance=None,
        environment="Pong",
        preset="a2c",
        objective="",
    ):
        ran.append(f"{environment} {num_ranks} {precision} {method} {disturbance and disturbance.slow_rank} {preset}")
        ran[-1] += " own" * bool(objective)
        return {
            "steps_per_s": 500.0 * num_ranks if method == "push-sum" else 700.0,
            "phases_s": PHASES_S,
            "pss_bytes": 300 << 20,
            "first_update_s": 3.0,
        }

    def sb3(python, num_envs, subprocesses, seconds):
        ran.append(f"sb3 {num_envs} {subprocesses}")
        return {"steps_per_s": 400.0 if subprocesses else 350.0, "version": "2"}

    def sb3_on_one_core(python, environment, seconds):
        ran.append(f"sb3 {environment}")
        return {"steps_per_s": 125.0, "version": "2"}

    def sb3_ppo(python: Path, environment: str, seconds: float) -> dict[str, object]:
        ran.append(f"sb3 ppo {environment}")
        return {"steps_per_s": 50.0, "version": "2"}

    def sb3_ppo_on_pong(python, subprocesses, seconds):
        ran.append(f"sb3 ppo Pong {subprocesses}")
        return {"steps_per_s": 250.0 if subprocesses else 200.0, "version": "2"}

    def sample_factory(python, num_envs, seconds):
        ran.append(f"sample factory {num_envs}")
        return {"steps_per_s": 10.0 * num_envs, "version": "2"}

    def exchange(num_ranks, sizes_bytes, seconds):
        times = {f"{key}_s": 1e-3 for key in ("copy", "step", "allreduce")}
        return [{"num_bytes": size, **times} for size in sizes_bytes]

    monkeypatch.setattr(contestants, "training", training)
    monkeypatch.setattr(contestants, "cores", lambda: [0, 1])
    monkeypatch.setattr(contestants, "sb3", sb3)
    monkeypatch.setattr(contestants, "sb3_ppo", sb3_ppo)
    monkeypatch.setattr(contestants, "sb3_ppo_on_pong", sb3_ppo_on_pong)
    monkeypatch.setattr(contestants, "sb3_on_one_core", sb3_on_one_core)
    monkeypatch.setattr(contestants, "sample_factory", sample_factory)
    monkeypatch.setattr(contestants, "exchange", exchange)
    monkeypatch.setattr(contestants, "emulators", lambda seconds: {"steps_per_s": 4000.0})
    monkeypatch.setattr(command, "_mpi_library", lambda: "MPICH 5")
    monkeypatch.setattr(command, "resolve_precision", lambda name, device, *, convolutions: "float32")
    return ran


def run(tmp_path, capsys, **options) -> tuple[dict, str]:
    settings = {"num_rounds": 2, "seconds": 1, "part": "all"} | options
    settings["out"] = tmp_path / "results"
    assert command.bench(**settings) == 0
    (path,) = (tmp_path / "results").iterdir()
    return json.loads(path.read_text()), capsys.readouterr().out


def test_rounds_alternate_their_order(measured, tmp_path, capsys) -> None:
    pythons = {"sb3": Path(sys.executable), "sample_factory": Path(sys.executable)}
    results, printed = run(tmp_path, capsys, **pythons, part="figures")
    # Every second round runs in reverse order.
    assert measured[: len(measured) // 2] == measured[len(measured) // 2 :][::-1]
    assert measured[0] == "sample factory 8"
    assert "Pong 4 float32 allreduce 3 a2c" in measured
    assert len(results["rounds"]) == 2
    values = {each["name"]: each["value"] for each in results["figures"]}
    # The best of the peer's settings counts.
    assert values["2 ranks, float32, over Stable-Baselines3 A2C"] == 1000 / 400
    assert values["CartPole-v1, 1 rank over Stable-Baselines3 A2C, one core"] == 500 / 125
    assert values["2 ranks over Sample Factory APPO"] == 1000 / 160
    assert values["2 ranks, bfloat16, over Stable-Baselines3 A2C"] is None
    assert values["gossip over allreduce, 4 ranks, one slowed 3x"] == 2000 / 700
    assert "or a processor with bfloat16): 2 ranks, bfloat16, over the emulators" in printed
    assert results["machine"]["cores"] >= 1
    assert "exchange" not in results


def test_figures_of_missing_libraries_are_left_out(measured, tmp_path, capsys) -> None:
    results, printed = run(tmp_path, capsys)
    assert not [name for name in measured if name.startswith("sb3")]
    assert "not measured (left out, or needs --sb3, --sample-factory, " in printed
    assert {each["num_ranks"] for each in results["exchange"]} == {2, 3, 4}


def test_part_has_its_own_file(measured, tmp_path, capsys) -> None:
    whole, _ = run(tmp_path, capsys)
    (path,) = (tmp_path / "results").iterdir()
    command.bench(num_rounds=1, seconds=1, part="exchange", out=tmp_path / "results")
    assert json.loads(path.read_text()) == whole
    assert path.with_name(f"{path.stem}-exchange.json").exists()


def test_contestant_that_fails_is_left_out_from_then_on(measured, tmp_path, capsys, monkeypatch) -> None:
    calls = []

    def fail_in_the_second_round(seconds: float) -> dict[str, float]:
        calls.append(seconds)
        if len(calls) == 2:
            raise UserError("the emulators are gone")
        return {"steps_per_s": 4000.0}

    monkeypatch.setattr(contestants, "emulators", fail_in_the_second_round)
    results, printed = run(tmp_path, capsys, num_rounds=3)
    assert printed.count("left out: emulators: the emulators are gone\n") == 1
    assert results["left_out"] == {"emulators": "the emulators are gone"}
    assert [("emulators" in each, "1 rank" in each) for each in results["rounds"]] == [(1, 1), (0, 1), (0, 1)]


def fail(*arguments: object, **options: object) -> None:
    raise UserError("has not ended after 144 s")


def test_other_libraries_are_measured_when_galampi_fails(measured, tmp_path, capsys, monkeypatch) -> None:
    monkeypatch.setattr(contestants, "training", fail)
    monkeypatch.setattr(contestants, "exchange", fail)
    results, printed = run(tmp_path, capsys, sb3=Path(sys.executable))
    assert results["rounds"][1]["Stable-Baselines3"]["steps_per_s"] == 400
    assert "left out: exchange of 3 ranks: has not ended" in printed


def test_no_measurement_at_all_is_an_error(measured, tmp_path, capsys, monkeypatch) -> None:
    monkeypatch.setattr(contestants, "training", fail)
    with pytest.raises(UserError, match="no contestant was measured"):
        run(tmp_path, capsys, part="ppo")


def test_ppo_is_measured_alone(measured, tmp_path, capsys) -> None:
    results, printed = run(tmp_path, capsys, part="ppo", num_rounds=1, sb3=Path(sys.executable))
    assert measured[0] == "CartPole-v1 1 auto push-sum None ppo own"
    assert measured[3:5] == ["envpool/Pendulum-v1 1 auto push-sum None ppo", "sb3 ppo envpool/Pendulum-v1"]
    assert measured[11] == "Pong 2 auto push-sum None auto own"
    assert measured[12:] == ["Pong 2 auto push-sum None auto", "sb3 ppo Pong False", "sb3 ppo Pong True"]
    on_pong = [1000 / 250, 500 / 50, 1, pytest.approx(100 / 61), 300]
    assert [each["value"] for each in results["figures"]] == [500 / 50] * 5 + on_pong
    assert "not measured" not in printed and "exchange" not in results
