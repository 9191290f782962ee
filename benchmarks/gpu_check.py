"""Test the learner on one GPU of this machine, measure it, print a table, and write it to a JSON file.

    python benchmarks/gpu_check.py [PART...] [--seconds 6] [--sb3 PYTHON] [--out benchmarks/results]

tests   the tests of tests/gpu
atari   env steps a second on two games, with 16 simulators a core: of the emulators alone, of A2C in one process,
        of allreduce and of push-sum; with the GPU's utilisation, power, and env steps for a joule
auto    small networks on one rank, on the processor and on the GPU, beside the choice of device = "auto"
pong    the time in which A2C and PPO reach a return of 18; they stop after 100 s

Ranks share the GPU by NVIDIA's MPS, if that is installed. CUDA_VISIBLE_DEVICES chooses another GPU than the first.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import torch
from programs import SB3_PROGRAM, Sample, errors_in_one_line, run_program

from galampi.errors import UserError
from galampi.launch.local_sweep import mpirun
from galampi.learning.networks.choose_device import visible_gpus

ROOT = Path(__file__).parents[1]
GAMES, SIMULATORS_OF_A_CORE, MAX_PONG_S = ("ALE/Pong-v5", "ALE/Qbert-v5"), 16, 100
CORES = sorted(os.sched_getaffinity(0))[:16]
SHARED_GPU = "cuda-mps" if shutil.which("nvidia-cuda-mps-control") else "cuda"
_CARTPOLE = {"environment.id": "CartPole-v1", "learner.preset": "ppo"}
SMALL_JOBS: dict[str, dict[str, Any]] = {
    "mlp": _CARTPOLE,
    "gru": _CARTPOLE | {"network.recurrent": "gru"},
    "wide mlp": _CARTPOLE | {"network.hidden_sizes": [1024, 1024]},
    "own network": {"environment.id": GAMES[0], "learner.preset": "a2c", "network.kind": "support.networks:nature"},
}


def train(num_ranks: int, jobs: dict[str, dict[str, Any]], seconds: float) -> Iterator[Sample]:
    """Train some named jobs in one launch, for `seconds` after their start-up; yield a row for each."""
    settings = [{"total_env_steps": 10**9, "max_time_s": seconds + 3} | job for job in jobs.values()]
    command = [*mpirun(num_ranks), sys.executable, "-m", "speed.gpu_train", json.dumps(settings)]
    for name, row in zip(jobs, run_program(command, 90 + len(jobs) * (seconds + 30)), strict=True):
        yield {"name": name, "ranks": num_ranks} | row


def atari(arguments: argparse.Namespace) -> Iterator[Sample]:
    """Yield the rows of the claim that gossip uses a GPU better."""
    seconds, num_ranks = arguments.seconds, len(CORES)

    def jobs(name: str, device: str, method: str, num_cores: int = 1) -> dict[str, dict[str, Any]]:
        job = {"job": "pong", "device": device, "environment.num_envs": SIMULATORS_OF_A_CORE * num_cores}
        return {f"{game}, {name}": job | {"environment.id": game, "gossip.method": method} for game in GAMES}

    for game in GAMES:
        settings = {"cores": CORES, "num_envs": SIMULATORS_OF_A_CORE, "seconds": seconds, "environment": game}
        command = [*mpirun(num_ranks), sys.executable, "-m", "speed.emulators", json.dumps(settings)]
        rate = run_program(command, 90 + seconds)[0]["steps_per_s"]
        yield {"name": f"{game}, emulators alone", "ranks": num_ranks, "env_steps_per_s": rate}
        if arguments.sb3:
            settings = {"environment": game, "num_envs": 4 * num_ranks, "seed": 1, "subprocesses": True}
            settings |= {"warm_up_s": 3, "seconds": seconds, "options": {"device": "cuda"}}
            rate = run_program([arguments.sb3, str(SB3_PROGRAM), json.dumps(settings)], 90 + seconds)[0]["steps_per_s"]
            yield {"name": f"{game}, A2C of Stable-Baselines3", "ranks": 1, "env_steps_per_s": rate}
    shared = jobs("allreduce", SHARED_GPU, "allreduce") | jobs("push-sum", SHARED_GPU, "push-sum")
    yield from train(num_ranks, shared, seconds)
    yield from train(1, jobs("one process", "cuda", "push-sum", num_ranks), seconds)
    others = jobs("push-sum without MPS", "cuda", "push-sum") | jobs("push-sum without a GPU", "cpu", "push-sum")
    yield from train(num_ranks, others, seconds)


def auto(arguments: argparse.Namespace) -> Iterator[Sample]:
    """Yield the rows of the small networks. The row of `auto` shows the device that it has chosen."""
    devices = ("cpu", "cuda", "auto")
    jobs = {f"{name}, {each}": job | {"device": each} for name, job in SMALL_JOBS.items() for each in devices}
    yield from train(1, jobs, arguments.seconds / 3)


def pong(arguments: argparse.Namespace) -> Iterator[Sample]:
    """Yield the rows of the shipped jobs for Pong. One has reached 18 if it ends before `MAX_PONG_S`."""
    common = {"device": SHARED_GPU, "stop_at_return": 18, "total_env_steps": 10**7, "environment.num_envs": 8}
    yield from train(len(CORES), {f"{job} to 18": common | {"job": job} for job in ("pong", "pong-ppo")}, MAX_PONG_S)


def tests(arguments: argparse.Namespace) -> Iterator[Sample]:
    """Run the learner's tests on the GPU, and yield pytest's last line."""
    command = [sys.executable, "-m", "pytest", "-q", "-c", os.devnull, "-p", "no:cacheprovider", "--noconftest"]
    done = subprocess.run([*command, str(ROOT / "tests/gpu")], stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        print(done.stdout, flush=True)
    yield {"name": f"tests: {done.stdout.strip().splitlines()[-1]}"}


def format_row(row: Sample) -> str:
    """Return a line of the table."""
    if "gpu_w" in row:
        row = row | {"for_a_joule": row["env_steps_per_s"] / row["gpu_w"]}
    numbers = ("ranks", "env_steps_per_s", "gpu_percent", "gpu_w", "for_a_joule", "job_time_s", "final_return")
    cells = [f"{row[name]:,.0f}" if name in row else "" for name in numbers]
    return f"| {' | '.join([row['name'], row.get('device', ''), *cells])} |"


def main() -> None:
    """Run the measurements."""
    parts = {part.__name__: part for part in (tests, atari, auto, pong)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", choices=parts, help="parts to run [all]")
    parser.add_argument("--seconds", type=float, default=6.0, help="measured time of each run [6]")
    parser.add_argument("--sb3", help="a Python that has Stable-Baselines3")
    parser.add_argument("--out", type=Path, default=ROOT / "benchmarks/results", help="folder of the result file")
    arguments = parser.parse_args()
    if not (gpus := visible_gpus()):
        raise UserError("no GPU was found")
    # The ranks of a run would share all visible GPUs.
    os.environ["CUDA_VISIBLE_DEVICES"] = os.environ["GPU_UUID"] = gpus[0]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(ROOT / "tests"), os.environ.get("PYTHONPATH")]))
    psutil.Process().cpu_affinity(CORES)
    processor = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())[:1]
    machine = {"gpu": torch.cuda.get_device_name(0), "processor": processor, "cores": len(CORES)}
    result: Sample = {"machine": machine | {"torch": torch.__version__, "date": time.strftime("%Y-%m-%d")}, "rows": []}
    arguments.out.mkdir(parents=True, exist_ok=True)
    path = arguments.out / f"gpu-{re.sub(r'[^a-z0-9]+', '-', torch.cuda.get_device_name(0).lower()).strip('-')}.json"
    print(result["machine"], end="\n\n")
    print("| run | device | ranks | env steps/s | GPU % | W | env steps/J | seconds | return |\n" + "|---" * 9 + "|")
    for name in arguments.parts or parts:
        for row in parts[name](arguments):
            result["rows"].append(row)
            path.write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")
            print(format_row(row), flush=True)
    print(f"\n{path}")


if __name__ == "__main__":
    with errors_in_one_line():
        main()
