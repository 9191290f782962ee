"""Mean delay of a vehicle under the fixed plan, max-pressure, and runs of the job traffic-light, on the same episodes.

python benchmarks/traffic_delay.py RUN [RUN ...]
"""

import argparse
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any

import numpy as np

from galampi import load_job, load_policy
from galampi.environments.make_env import make_environment
from galampi.job import import_modules


def max_pressure(count: str, env: Any, observation: Any) -> int:
    """Choose the phase whose green links have the most vehicles before them, less those behind them (Varaiya 2013)."""
    (light,), sumo = env.city.traffic_signals.values(), env.city.sumo
    links, on_lane = sumo.trafficlight.getControlledLinks(light.id), getattr(sumo.lane, count)
    pressures = np.array([sum(on_lane(before) - on_lane(behind) for before, behind, _ in link) for link in links])
    totals = [pressures @ [colour in "Gg" for colour in phase.state] for phase in light.green_phases]
    return int(light.green_phase if totals[light.green_phase] == max(totals) else np.argmax(totals))


def act(policy: Any, env: Any, observation: Any) -> int:
    return int(policy(observation))


def report(name: str, choose: Callable[[Any, Any], int], seeds: range, **kwargs: Any) -> None:
    job, delays_s = load_job("traffic-light").with_environment_kwargs(kwargs), []
    import_modules(job)
    with closing(make_environment(job.environment)) as env:
        for seed in seeds:
            (observation, info), truncated = env.reset(seed=seed), False
            while not truncated:
                observation, _, _, truncated, info = env.step(choose(env.unwrapped, observation))
            delays_s.append(info["delay_s"])
    print(f"{name:40} {np.mean(delays_s):5.1f} s +- {np.std(delays_s, ddof=1):.1f} (standard deviation)", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("runs", nargs="*")
    parser.add_argument("--episodes", type=int, default=10)
    parser.add_argument("--first-seed", type=int, default=1000)
    arguments = parser.parse_args()
    seeds = range(arguments.first_seed, arguments.first_seed + arguments.episodes)
    report("fixed plan", lambda *_: 0, seeds, fixed_ts=True)
    report("max-pressure of all vehicles", partial(max_pressure, "getLastStepVehicleNumber"), seeds)
    report("max-pressure of queued vehicles", partial(max_pressure, "getLastStepHaltingNumber"), seeds)
    for run in arguments.runs:
        report(run, partial(act, load_policy(run, greedy=True)), seeds)
