"""Program that trains some jobs one after the other, and prints their speed and the GPU's utilisation and power.

Started as `mpirun -n N python -m speed.gpu_train JOBS`, JOBS being a JSON list of the jobs' settings.
"""

import json
import os
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np
from mpi4py import MPI

from galampi import load_job, open_run, train
from speed.contestants import rates

SETTLING_S = 3.0
"""Time after the first update that is not measured. The graphs are captured in it."""


class Meter(threading.Thread):
    """Reads the time, and utilisation in percent and power in W of the GPU that the variable GPU_UUID names."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.samples: list[tuple[float, int, float]] = []

    def run(self) -> None:
        import pynvml

        pynvml.nvmlInit()
        gpu = pynvml.nvmlDeviceGetHandleByUUID(os.environ["GPU_UUID"])
        while True:
            use, power_w = pynvml.nvmlDeviceGetUtilizationRates(gpu).gpu, pynvml.nvmlDeviceGetPowerUsage(gpu) / 1000
            self.samples.append((time.monotonic(), use, power_w))
            time.sleep(0.2)

    def means(self, start_s: float, end_s: float) -> dict[str, float]:
        """Return the means of the samples between two times; nothing without any."""
        within = [sample[1:] for sample in self.samples if start_s <= sample[0] <= end_s]
        return dict(zip(("gpu_percent", "gpu_w"), np.mean(within, 0).tolist(), strict=True)) if within else {}


def measure(settings: dict[str, Any], meter: Meter) -> dict[str, Any]:
    """Train a job, and return its measurements on rank 0. Collective."""
    comm, updated_s = MPI.COMM_WORLD, list[float]()
    with tempfile.TemporaryDirectory() as folder:
        out = Path(comm.bcast(folder)) / "run"
        job = load_job(settings.pop("job", None), settings)
        _, outcome = train(job, out, quiet=True, callback=lambda _: updated_s.append(time.monotonic()))
        if comm.rank or outcome is None:
            return {}
        steps_per_s, phases_s = rates(run := open_run(out), SETTLING_S)
        return {
            "device": run.attributes["device"],
            "env_steps_per_s": steps_per_s,
            "env_steps": outcome.env_steps,
            "job_time_s": updated_s[-1] - updated_s[0],
            "final_return": outcome.mean_return,
            "phases_ms": {name.removesuffix("_s"): round(1e3 * value, 3) for name, value in phases_s.items()},
            **meter.means(updated_s[0] + SETTLING_S, updated_s[-1]),
        }


if __name__ == "__main__":
    meter = Meter()
    if MPI.COMM_WORLD.rank == 0 and "GPU_UUID" in os.environ:
        meter.start()
    for each in json.loads(sys.argv[1]):
        if measured := measure(each, meter):
            print(json.dumps(measured), flush=True)
