"""Records the CPU time of each reset and step of the job traffic-light, with random actions; needs the extra `sumo`."""

import time
from contextlib import closing
from pathlib import Path

import numpy as np

from galampi import load_job
from galampi.environments.make_env import make_environment
from galampi.job import import_modules

NUM_EPISODES = 8

if __name__ == "__main__":
    import_modules(job := load_job("traffic-light"))
    episodes = []
    with closing(make_environment(job.environment)) as env:
        env.action_space.seed(0)
        env.reset(seed=NUM_EPISODES)
        for seed in range(NUM_EPISODES):
            clock_s, truncated = [time.process_time()], False
            env.reset(seed=seed)
            while not truncated:
                clock_s.append(time.process_time())
                truncated = env.step(env.action_space.sample())[3]
            episodes.append(np.diff([*clock_s, time.process_time()]))
    header = "Milliseconds. A column is an episode: its reset, then its steps. Written by record_sumo.py."
    np.savetxt(Path(__file__).with_name("sumo_ms.txt"), 1e3 * np.transpose(episodes), "%.1f", header=header)
