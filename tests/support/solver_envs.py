"""Environments that keep their state in globals, in files or in an MPI program, and some that only seem to."""

import ctypes
import json
import os
import random
import subprocess
import sys
import time
from pathlib import Path

import gymnasium as gym
import numpy as np

STATE = {}
GENERATOR = np.random.default_rng(0)
TABLE = np.linspace(-1, 1, 100)


class Tank(gym.Env):
    """Each of 10 steps pays 1 for the sign of the level. `shares` names the part of the state that is global."""

    metadata = {"render_modes": ["rgb_array"]}  # noqa: RUF012
    observation_space, action_space = gym.spaces.Box(-1, 1, (1,)), gym.spaces.Discrete(2)

    def __init__(self, shares="", draws="own", wait_s=0.0, render_mode=None):
        self.shares, self.draws, self.wait_s, self.render_mode, self.own = shares, draws, wait_s, render_mode, {}
        if shares in ("licence", "crash", "single use") and STATE.setdefault("owner", self) is not self:
            raise os._exit(3) if shares == "crash" else RuntimeError("already initialised")

    def read(self, name):
        return float(Path(name).read_text()) if self.shares == "files" else self.state_of(name)[name]

    def write(self, name, value):
        self.state_of(name)[name] = value
        if self.shares == "files":
            Path(name).write_text(str(value))

    def state_of(self, name):
        return STATE if self.shares == name else self.own

    def observe(self):
        level = {
            "own": lambda: self.np_random.choice(TABLE),
            "system": lambda: random.SystemRandom().uniform(-1, 1),
            "numpy": lambda: np.random.uniform(-1, 1),
            "python": lambda: random.uniform(-1, 1),
            "module": lambda: GENERATOR.uniform(-1, 1),
        }[self.draws.split()[0]]()
        self.write("level", level)
        return np.float32([level])

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        if seed is not None and "reseeded" in self.draws:
            np.random.seed(seed)
            globals()["GENERATOR"] = np.random.default_rng(seed)
        self.write("time", 0)
        self.state_of("hang")["last"] = self
        return self.observe(), {}

    def step(self, action):
        while self.state_of("hang")["last"] is not self:
            time.sleep(0.1)
        if self.wait_s:
            time.sleep(self.wait_s)
        self.write("time", self.read("time") + 1)
        reward = float(action == (self.read("level") > 0))
        return self.observe(), reward, self.read("time") >= 10, False, {}

    def render(self):
        return np.full((8, 8, 3), self.read("time"), np.uint8)

    def close(self):
        if STATE.get("owner") is self and self.shares != "single use":
            del STATE["owner"]


class Case(Tank):
    """Needs a fresh copy of a case with the file `mesh`. Simulator 1 has a `fault` in its second step."""

    def __init__(self, number=0, fault="", render_mode=None):
        super().__init__("files", render_mode=render_mode)
        self.fault = fault if number == 1 else ""
        assert Path("mesh").read_text() == "fresh" and STATE.setdefault("case", self) is self
        Path("mesh").write_text("used")
        print("from Python")
        os.system("echo from a program >&2")

    def step(self, action):
        if self.fault and self.read("time") == 1:
            cause_fault(self.fault)
            return self.observe(), np.nan, False, False, {}
        return super().step(action)


class Files(Tank):
    """Each step uses a file in the way `how`, and keeps nothing in it for the next step."""

    def __init__(self, how, name="exchange.txt"):
        super().__init__()
        self.how, self.path = how, Path(name.replace("PID", str(os.getpid())))

    def step(self, action):
        if self.how in ("python", "deleted", "input", "status"):
            self.path.write_text(str(action))
        if self.how in ("output", "shell"):
            os.system(f"echo {action} > {self.path}; cat {self.path} > /dev/null")
        if self.how in ("input", "log"):
            os.system(f"cat {self.path} > /dev/null 2>&1; echo step >> solver.log")
        if self.how in ("python", "deleted", "output"):
            action = int(self.path.read_text())
        if self.how == "deleted":
            self.path.unlink()
        if self.how == "log":
            with self.path.open("a") as log:
                print(action, file=log)
        return super().step(action)


class VectorOfFiles(gym.vector.SyncVectorEnv):
    def __init__(self, num_envs, **kwargs):
        super().__init__([lambda: Files(**kwargs)] * num_envs)


def case(**kwargs):
    return Case(**kwargs)


def cause_fault(fault):
    if fault == "exception":
        raise ArithmeticError("diverged")
    if fault == "crash":
        os._exit(7)
    if fault == "hang":
        ctypes.PyDLL(None).sleep(1200)


class Rod(gym.Env):
    """Runs `heat_solver.py` by a launcher. The reward is the mean temperature; the solver hangs in step `hangs_at`."""

    observation_space, action_space = gym.spaces.Box(0, 1, (1,)), gym.spaces.Discrete(2)

    def __init__(self, launcher, folder, number, hangs_at=0):
        command = [*launcher.split(), sys.executable, Path(__file__).with_name("heat_solver.py"), folder, os.getpid()]
        self.solver = subprocess.Popen([*map(str, command)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        place = {"cpus": sorted(os.sched_getaffinity(0)), "node": os.environ.get("SLURMD_NODENAME")}
        Path(folder, f"simulator-{os.getpid()}").write_text(json.dumps(place))
        self.num_steps, self.hangs_at = 0, hangs_at if number == 0 else 0
        self.solve(0)

    def solve(self, heat):
        print(heat, file=self.solver.stdin, flush=True)
        return float(next(line for line in self.solver.stdout if line.startswith("mean")).split()[1])

    def reset(self, *, seed=None, options=None):
        return np.float32([self.solve(0)]), {}

    def step(self, action):
        self.num_steps += 1
        mean = self.solve("hang" if self.num_steps == self.hangs_at else action)
        return np.float32([mean]), mean, False, self.num_steps % 4 == 0, {}

    def close(self):
        self.solver.communicate("\n")  # Open MPI's launcher may not pass on the end of the input.
