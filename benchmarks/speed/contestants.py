"""Start the programs that a benchmark compares, on the same two cores, and return their measurements."""

import json
import math
import os
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
from programs import SB3_PROGRAM, Sample, run_program

from galampi.analysis.steps_and_times import effective_step
from galampi.errors import UserError
from galampi.job import Job, load_job, resolve_presets
from galampi.launch.local_sweep import mpirun
from galampi.results import Run, open_run
from speed.disturbance import Disturbance

PONG = "ALE/Pong-v5"
SMALL_PROBLEMS = ("CartPole-v1", "Acrobot-v1", "LunarLander-v3", "Pendulum-v1")
PPO_PROBLEMS = (
    "CartPole-v1",
    "envpool/Pendulum-v1",
    "envpool/Acrobot-v1",
    "envpool/LunarLander-v3",
    "envpool/Hopper-v5",
)
"""Environments of galampi's PPO. Stable-Baselines3 gets gymnasium's environment of the same name."""
PONG_BYTES = 4 * 1_687_719
"""Size of a message of Pong: the parameters of the 32-64-64-512 network with six actions, in float32."""
SETTLING_S = 2.0
"""Time after the first update that is not measured."""
SB3_SETTINGS = ((16, False), (16, True), (64, True))
"""Number of simulators, and whether each has a process; the fastest setting of Stable-Baselines3 is compared."""
SAMPLE_FACTORY_SETTINGS = (8, 16)
"""Simulators of each of its two workers; the fastest setting of Sample Factory is compared."""
_PHASES = ("env_s", "act_s", "learn_s", "record_s", "gossip_s")


def cores() -> list[int]:
    """Return the two cores on which everything is measured, if possible without common execution units."""
    if not hasattr(os, "sched_setaffinity"):
        raise UserError("bench needs a system that binds processes to cores, as Linux")
    first, *others = sorted(os.sched_getaffinity(0))
    if not others:
        raise UserError("bench needs two cores; only one is available to this process")
    siblings = Path(f"/sys/devices/system/cpu/cpu{first}/topology/thread_siblings")
    # A hexadecimal mask of the logical cores on the same physical core, in groups of 32.
    mask = int(siblings.read_text().replace(",", ""), 16) if siblings.exists() else 0
    return [first, next((core for core in others if not mask >> core & 1), others[0])]


def training(
    num_ranks: int,
    seconds: float,
    *,
    precision: str = "auto",
    method: str = "push-sum",
    disturbance: Disturbance | None = None,
    environment: str = PONG,
    num_envs: int = 16,
    preset: str = "a2c",
    objective: str = "",
) -> Sample:
    """Train by the learner's `preset` with `num_envs` simulators per rank, the ranks alternately on the two cores.

    Returns:
        `steps_per_s` of all ranks, `phases_s` of an update (mean over the ranks, with `rest_s`), `pss_bytes` of the
        largest rank, `first_update_s` of the last, counted from the command, and the `effective_step`.
    """
    with tempfile.TemporaryDirectory(prefix="galampi-bench-") as folder:
        job = {
            "environment.id": environment,
            "environment.num_envs": num_envs,
            "learner.preset": preset,
            "learner.objective": objective,
            "total_env_steps": 10**9,
            "precision": precision,
            "device": "cpu",
            "gossip.method": method,
        }
        settings = {
            "launched_at": time.time(),
            "settling_s": SETTLING_S,
            "seconds": seconds,
            "cores": cores(),
            "disturbance": asdict(disturbance or Disturbance()),
            "out": f"{folder}/run",
            "job": job,
        }
        measured = _run([*mpirun(num_ranks), *_program("timed_train", settings)], seconds)[0]
        run = open_run(Path(folder) / "run")
        steps_per_s, phases_s = rates(run)
        return {"steps_per_s": steps_per_s, "phases_s": phases_s, **measured, "effective_step": effective_step(run)}


def emulators(seconds: float) -> Sample:
    """Step 16 emulators on each core at the same time; returns the total `steps_per_s`."""
    settings = {"cores": cores(), "environment": PONG, "num_envs": 16, "seconds": seconds}
    return _run([*mpirun(2), *_program("emulators", settings)], seconds)[0]


def sb3(python: Path, num_envs: int, subprocesses: bool, seconds: float) -> Sample:
    """Train Pong with Stable-Baselines3's A2C on both cores; returns `steps_per_s` and `version`."""
    # Atari settings of RL Baselines3 Zoo; all other options keep their defaults.
    options = {"ent_coef": 0.01, "vf_coef": 0.25}
    settings = {"environment": PONG, "num_envs": num_envs, "subprocesses": subprocesses, "options": options}
    return _sb3(python, {**settings, "num_threads": 0}, cores(), seconds)


def sb3_on_one_core(python: Path, environment: str, seconds: float) -> Sample:
    """Train with Stable-Baselines3's A2C and 16 simulators on one core; returns `steps_per_s` and `version`."""
    return _sb3(python, {"environment": environment, "num_envs": 16}, cores()[:1], seconds)


def sb3_ppo(python: Path, environment: str, seconds: float) -> Sample:
    """Train with Stable-Baselines3's PPO and 16 simulators on one core; returns `steps_per_s` and `version`.

    It has the network, rollouts, minibatches and passes of galampi's preset `ppo`, and gymnasium's environment.
    """
    job = load_job(None, {"environment.id": environment, "learner.preset": "ppo"})
    settings = {"environment": environment.removeprefix("envpool/"), "num_envs": 16, "algorithm": "PPO"}
    return _sb3(python, {**settings, "options": sb3_ppo_options(job, 16)}, cores()[:1], seconds)


def sb3_ppo_on_pong(python: Path, subprocesses: bool, seconds: float) -> Sample:
    """Train Pong with Stable-Baselines3's PPO on both cores; returns `steps_per_s` and `version`.

    It has the network, simulators, rollouts and passes of 2 ranks of galampi, and minibatches as large as both ranks'.
    """
    options = sb3_ppo_options(load_job(None, {"environment.id": PONG}), 32)
    settings = {"environment": PONG, "num_envs": 32, "subprocesses": subprocesses, "algorithm": "PPO"}
    return _sb3(python, {**settings, "options": options, "num_threads": 0}, cores(), seconds)


def sb3_ppo_options(job: Job, num_envs: int) -> dict[str, Any]:
    """Return the arguments of Stable-Baselines3's PPO that match a job with `num_envs` simulators in all."""
    is_atari = job.environment.is_atari
    learner = resolve_presets(job, has_large_images=is_atari, num_simulators=num_envs).learner.model_dump()
    return {
        "n_steps": learner["rollout_length"],
        "batch_size": math.ceil(learner["rollout_length"] * num_envs / learner["num_minibatches"]),
        "n_epochs": learner["num_epochs"],
        "gamma": learner["gamma"],
        "gae_lambda": learner["gae_lambda"],
        "learning_rate": learner["learning_rate"],
        "clip_range": learner["clip_range"],
        "ent_coef": learner["entropy_coefficient"],
        "policy_kwargs": {"net_arch": [] if is_atari else list(job.network.hidden_sizes)},
    }


def _sb3(python: Path, settings: Mapping[str, Any], on: Sequence[int], seconds: float) -> Sample:
    sample = _run_on(on, python, SB3_PROGRAM, seconds, {"seed": 1, "warm_up_s": 3.0, **settings})
    return {name: sample[name] for name in ("steps_per_s", "version")}


def sample_factory(python: Path, num_envs: int, seconds: float) -> Sample:
    """Train with Sample Factory's APPO, two workers of `num_envs` simulators; returns `steps_per_s` and `version`.

    Sample Factory reports every five seconds, and two reports are needed.
    """
    settings = {"num_workers": 2, "num_envs": num_envs, "warm_up_s": 5.0}
    return _run_on(cores(), python, Path(__file__).with_name("sf_appo.py"), seconds, settings)


def _run_on(on: Sequence[int], python: Path, program: Path, seconds: float, settings: Mapping[str, Any]) -> Sample:
    affinity = os.sched_getaffinity(0)
    os.sched_setaffinity(0, on)
    try:
        return _run([str(python), str(program), json.dumps({**settings, "seconds": seconds})], seconds)[0]
    finally:
        os.sched_setaffinity(0, affinity)


def exchange(num_ranks: int, sizes_bytes: Sequence[int], seconds: float) -> list[Sample]:
    """Measure gossip without learning; returns a sample of `exchange.py` for each message size."""
    settings = {"cores": cores(), "sizes_bytes": list(sizes_bytes), "seconds": seconds}
    # Three measurements of each size.
    return _run([*mpirun(num_ranks), *_program("exchange", settings)], len(sizes_bytes) * 3 * seconds)


def pong_exchange(num_ranks: int, seconds: float) -> Sample:
    """Measure gossip of Pong's parameters without learning."""
    return exchange(num_ranks, [PONG_BYTES], seconds)[0]


def rates(run: Run, settling_s: float = SETTLING_S) -> tuple[float, dict[str, float]]:
    """Return env steps per second of all ranks, and the mean time of each phase of an update, after `settling_s`."""
    total, phases = 0.0, []
    for rank in run.ranks:
        rows = rank.updates.read("time_s", "env_steps", *_PHASES)
        counted = np.flatnonzero(rows["time_s"] >= rows["time_s"][0] + settling_s)
        if len(counted) < 2:
            raise UserError(f"{rank.path.name} has {len(counted)} updates to measure; give more --seconds")
        time_s, steps = rows["time_s"][counted], rows["env_steps"][counted]
        total += float(steps[-1] - steps[0]) / float(time_s[-1] - time_s[0])
        mean_s = {phase: float(rows[phase][counted].mean()) for phase in _PHASES}
        phases.append({**mean_s, "rest_s": float(np.diff(time_s).mean()) - sum(mean_s.values())})
    return total, {phase: float(np.mean([each[phase] for each in phases])) for phase in phases[0]}


def _program(name: str, settings: Mapping[str, Any]) -> list[str]:
    return [sys.executable, "-m", f"speed.{name}", json.dumps(settings)]


def _run(command: Sequence[str], seconds: float) -> list[Sample]:
    samples = run_program(command, 3 * seconds + 120)
    if not samples:
        raise UserError(f"{' '.join(command[:-1])} printed no measurement")
    return samples
