"""Env steps a second of four ranks on two hosts, by the link between the hosts and the form of the messages.

    python benchmarks/network.py [--seconds 30] [--out FILE]

Linux, as root. Trains the job quick-start, with messages of 4.9 MB. The hosts are network namespaces of this machine,
which also forwards their packets, so only rows of the same link can be compared.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
from hosts import Hosts
from speed.contestants import rates

from galampi import open_run
from galampi.runtime.processor_name import processor_name

LINKS = {
    "as fast as it goes": {},
    "1 Gbit/s": {"bytes_per_s": 125e6},
    "1 Gbit/s, 5 ms": {"bytes_per_s": 125e6, "delay_s": 0.005},
    "5 ms, 1 % lost": {"delay_s": 0.005, "loss": 0.01},
}
EXCHANGES = {
    "push-sum, full": ["--gossip.message", "full"],
    "push-sum, bfloat16": ["--gossip.message", "bfloat16"],
    "push-sum, int8": ["--gossip.message", "int8"],
    "allreduce": ["--gossip.method", "allreduce"],
}
SETTLING_S = 8.0


def measure(link: dict[str, float], exchange: list[str], seconds: float) -> dict[str, float]:
    """Train, and return the speed and the message statistics after the warm-up."""
    with tempfile.TemporaryDirectory() as folder, Hosts(2, Path(folder), **link) as hosts:
        out = Path(folder) / "run"
        limit = ["--max-time-s", str(SETTLING_S + seconds), "--total-env-steps", "1000000000"]
        job = ["train", "quick-start", *exchange, *limit, "--out", str(out)]
        command = hosts.mpirun(2, [sys.executable, "-m", "galampi", *job])
        done = subprocess.run(command, capture_output=True, text=True, timeout=20 * seconds, check=False)
        if done.returncode:
            raise SystemExit(f"{' '.join(job)}: {done.stderr[-2000:]}")
        run = open_run(out)
        steps_per_s, phases_s = rates(run, SETTLING_S)
        late = [rank.updates.read("received", "message_age_s", start=rank.updates.num_rows // 2) for rank in run.ranks]
    return {
        "steps_per_s": steps_per_s,
        "gossip_s": phases_s["gossip_s"],
        "received_an_update": float(np.mean([np.diff(rows["received"]).mean() for rows in late])),
        "message_age_s": float(np.nanmean(np.concatenate([rows["message_age_s"] for rows in late]))),
    }


def main() -> None:
    """Measure every exchange over every link."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=30.0, help="time that counts of each row [30]")
    parser.add_argument("--out", type=Path, help="JSON file of the table")
    arguments = parser.parse_args()
    rows = []
    print(processor_name())
    for name, link in LINKS.items():
        for exchange, settings in EXCHANGES.items():
            measured = measure(link, settings, arguments.seconds)
            rows.append({"link": name, "exchange": exchange, **measured})
            rate, age_ms = measured["steps_per_s"], 1e3 * measured["message_age_s"]
            gossip_text = (
                f"{1e3 * measured['gossip_s']:6.2f} ms an update, {measured['received_an_update']:.2f} messages"
            )
            print(f"{name:20} {exchange:20} {rate:7.0f} steps/s  gossip {gossip_text}, {age_ms:.0f} ms old", flush=True)
            if arguments.out is not None:
                record = {"processor": processor_name(), "date": time.strftime("%Y-%m-%d"), "rows": rows}
                arguments.out.write_text(json.dumps(record, indent=1) + "\n")


if __name__ == "__main__":
    main()
