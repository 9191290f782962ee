"""Jobs whose simulators start `heat_solver.py`, and the files that its processes leave."""

import json
from contextlib import suppress
from pathlib import Path

import psutil

JOB = """
total_env_steps = 24
modules_folder = "{tests}"
learner.preset = "a2c"
[environment]
id = "support.solver_envs:Rod"
num_envs = 1
kwargs = {{ launcher = "{launcher}", folder = "{folder}", number = "{{simulator}}", hangs_at = {hangs_at} }}
"""


def write_job(folder, launcher, hangs_at=0):
    text = JOB.format(tests=Path(__file__).parents[1], folder=folder, launcher=launcher, hangs_at=hangs_at)
    (folder / "job.toml").write_text(text)
    return folder / "job.toml"


def running_solvers(folder, kind="solver"):
    running = []
    for path in folder.glob(f"{kind}-*"):
        with suppress(psutil.Error):
            process = psutil.Process(int(path.name.partition("-")[2]))
            running += [process] * (str(folder) in process.cmdline())
    return running


def solver_places(folder, size=2):
    """Check that each solver had `size` ranks, and the node and cores of its simulator; return these places."""
    places = set()
    for path in folder.glob("solver-*"):
        solver = json.loads(path.read_text())
        simulator = json.loads((folder / f"simulator-{solver.pop('simulator')}").read_text())
        assert solver == simulator | {"size": size}
        places.add((solver["node"], *solver["cpus"]))
    return places
