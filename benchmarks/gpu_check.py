"""Test and measure training on one GPU of this machine, and write the results into one JSON file.

    python benchmarks/gpu_check.py [--seconds 10] [--out benchmarks/results]

Runs the learner's tests on the GPU; times copies of a parameter vector between GPU and host; trains Pong with 1, 2, 4
and 8 ranks on the GPU, in float32 and bfloat16, with and without NVIDIA MPS, and on the processor; reads utilisation
and power of the GPU through NVML. The speed of a run is measured after its first third. CUDA_VISIBLE_DEVICES chooses
another GPU than the first. The file is written after each run.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np

NUM_PARAMETERS = 1_686_086
"""Number of parameters of Pong's network."""
RANKS = (1, 2, 4, 8)
ROOT = Path(__file__).parents[1]


class Meter(threading.Thread):
    """Reads utilisation in percent and power in W of the GPU twice a second, until `stop`."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.samples: list[tuple[int, float]] = []
        self._stopped = threading.Event()

    def run(self) -> None:
        import pynvml

        pynvml.nvmlInit()
        handle = pynvml.nvmlDeviceGetHandleByUUID(os.environ["CUDA_VISIBLE_DEVICES"])
        while not self._stopped.wait(0.5):
            use = pynvml.nvmlDeviceGetUtilizationRates(handle).gpu
            self.samples.append((use, pynvml.nvmlDeviceGetPowerUsage(handle) / 1000))

    def stop(self) -> dict[str, float | None]:
        """Return the medians of the second half of the samples."""
        self._stopped.set()
        self.join()
        late = self.samples[len(self.samples) // 2 :]
        use, power = np.median(late, axis=0).tolist() if late else (None, None)
        return {"gpu_use_percent": use, "gpu_power_w": power}


def main() -> int:
    """Run all measurements."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=10.0, help="job time of each training run [10]")
    parser.add_argument("--out", type=Path, default=ROOT / "benchmarks/results", help="folder of the result file")
    arguments = parser.parse_args()
    from galampi.learning.networks.choose_device import visible_gpus

    if not (gpus := visible_gpus()):
        print("no GPU was found", file=sys.stderr)
        return 2
    os.environ["CUDA_VISIBLE_DEVICES"] = gpus[0]  # The ranks of a run would share all visible GPUs.
    result: dict[str, Any] = {"machine": _machine(), "tests": _tests(), "copies_ms": _copies(), "training": []}
    print(json.dumps(result, indent=1), flush=True)
    words = re.sub(r"[^a-z0-9]+", "-", result["machine"]["gpu"].lower()).strip("-")
    arguments.out.mkdir(parents=True, exist_ok=True)
    path = arguments.out / f"gpu-{words}.json"

    def train(device: str, num_ranks: int, precision: str) -> None:
        row = _train(device, num_ranks, precision, arguments.seconds)
        result["training"].append(row)
        path.write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")
        print(json.dumps(row), flush=True)

    for num_ranks in RANKS:
        train("cpu", num_ranks, "auto")
    for device in ("cuda", "cuda-mps"):
        for precision in ("float32", "bfloat16"):
            for num_ranks in RANKS:
                train(device, num_ranks, precision)
    print(path)
    return 0


def _machine() -> dict[str, Any]:
    import torch

    query = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
    driver = subprocess.run(query, capture_output=True, text=True, check=False).stdout.strip()
    return {
        "gpu": torch.cuda.get_device_name(0),
        "driver": driver,
        "torch": torch.__version__,
        "cores": len(os.sched_getaffinity(0)),
        "date": time.strftime("%Y-%m-%d"),
    }


def _tests() -> str:
    """Run the learner's tests on the GPU and return pytest's last line."""
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-rA",
        "-c",
        os.devnull,
        "--rootdir",
        str(ROOT),
        "-p",
        "no:cacheprovider",
    ]
    # Shared code of the tests; without pyproject.toml pytest does not know its folder.
    paths = [str(ROOT / "tests"), *filter(None, [os.environ.get("PYTHONPATH")])]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}
    command.append(str(ROOT / "tests/gpu"))
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    print(done.stdout, done.stderr, flush=True)
    return done.stdout.strip().splitlines()[-1]


def _copies() -> dict[str, float]:
    """Return the median time of 50 copies to and from the GPU, for both kinds of host memory, ms."""
    import torch

    on_gpu = torch.zeros(NUM_PARAMETERS, device="cuda")
    times = {}
    for kind in ("pageable", "pinned"):
        on_host = torch.zeros(NUM_PARAMETERS, pin_memory=kind == "pinned")
        for way, (to, source) in {"up": (on_gpu, on_host), "down": (on_host, on_gpu)}.items():
            each = []
            for _ in range(50):
                torch.cuda.synchronize()
                began_s = time.perf_counter()
                to.copy_(source)
                torch.cuda.synchronize()
                each.append(1e3 * (time.perf_counter() - began_s))
            times[f"{kind} {way}"] = float(np.median(each))
    return times


def _train(device: str, num_ranks: int, precision: str, seconds: float) -> dict[str, Any]:
    """Train Pong for some seconds, and return its speed and the phases of an update."""
    from speed.contestants import rates

    from galampi.results import open_run

    row: dict[str, Any] = {"device": device, "ranks": num_ranks, "precision": precision}
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "run"
        command = ["mpirun", "-n", str(num_ranks), sys.executable, "-m", "galampi", "train"]
        command += [str(ROOT / "jobs/pong.toml"), "--out", str(out), "--quiet"]
        command += ["--device", device, "--precision", precision, "--max-time-s", str(seconds)]
        meter = Meter()
        meter.start()
        try:
            done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=seconds + 120)
        except subprocess.TimeoutExpired:
            return {**row, "error": f"not done after {seconds + 120:.0f} s"}
        finally:
            measured = meter.stop()
        row |= measured if device != "cpu" else {}
        if done.returncode != 0:
            return {**row, "error": (done.stderr.strip() or "?").splitlines()[-1]}
        steps_per_s, phases_s = rates(open_run(out), seconds / 3)
        phases_ms = {f"{name.removesuffix('_s')}_ms": round(1e3 * value, 3) for name, value in phases_s.items()}
        return {**row, "env_steps_per_s": steps_per_s, **phases_ms}


if __name__ == "__main__":
    sys.exit(main())
