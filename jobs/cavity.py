"""A lid-driven cavity in OpenFOAM, to copy for a case of your own.

Each simulator works in its own copy of `cavity-case`. An env step writes the action into a boundary condition, lets the
solver advance from time 0 to 1, and makes the result the new time 0. If the solver diverges, `run` raises, and galampi
starts the simulator again in a fresh copy.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import gymnasium as gym
import numpy as np

VELOCITIES = Path("0/U")
PROBE = 14 * 16 + 8
"""Cell below the middle of the lid, in a mesh of 16 x 16."""


def run(*command: str) -> None:
    """Run a program; its output goes to the simulator's log."""
    # Debian's package needs this variable; other installations set it in their etc/bashrc.
    subprocess.run(command, check=True, env={"WM_PROJECT_DIR": "/usr/share/openfoam"} | dict(os.environ))


class Cavity(gym.Env[np.ndarray, np.ndarray]):
    """Move the lid so that the flow at a probe has the target velocity. A step costs the error."""

    observation_space = gym.spaces.Box(-np.inf, np.inf, (2,))  # Velocity at the probe, and its target.
    action_space = gym.spaces.Box(-1, 1, (1,))  # Speed of the lid.

    def __init__(self, launcher: str = "") -> None:
        """Make the mesh. A `launcher` of OpenFOAM's own MPI library runs the solver on two processes."""
        if not shutil.which("icoFoam"):
            raise FileNotFoundError("icoFoam is not in PATH: apt-get install openfoam, or load its module")
        self._launcher = launcher.split()
        run("blockMesh")

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, ...]:
        """Start from a fluid at rest, with a new target."""
        super().reset(seed=seed)
        shutil.rmtree("0", ignore_errors=True)
        shutil.copytree("rest", "0")
        self._target = self.np_random.uniform(-0.4, 0.4)
        return np.array([0, self._target], np.float32), {}

    def step(self, action: np.ndarray) -> tuple[Any, ...]:
        """Move the lid for a second."""
        lid = f"lid {{ type fixedValue; value uniform ({float(action[0])} 0 0); }}"
        VELOCITIES.write_text(re.sub(r"lid\s*\{[^}]*\}", lid, VELOCITIES.read_text()))
        self._solve()
        cells = re.findall(r"^\((\S+) \S+ \S+\)$", VELOCITIES.read_text(), re.MULTILINE)
        velocity = float(cells[PROBE]) if cells else 0.0  # A fluid at rest is written as one value.
        observation = np.array([velocity, self._target], np.float32)
        return observation, -abs(velocity - self._target), False, False, {"velocity": velocity}

    def _solve(self) -> None:
        if self._launcher:
            run("decomposePar", "-force")
            run(*self._launcher, "-n", "2", "icoFoam", "-parallel")
            run("reconstructPar")
        else:
            run("icoFoam")
        shutil.rmtree("0")
        shutil.rmtree("1/uniform")  # It holds the time.
        Path("1").rename("0")
