"""Env steps from before a change of the environment's code are kept only if the user says so."""

import sys
from pathlib import Path

import gymnasium as gym
import pytest

from galampi import load_job, open_run, train
from galampi.errors import UserError
from galampi.job.user_modules import find_changed_code, hash_imported_modules, import_modules

pytestmark = pytest.mark.more

PLANT = """
import gymnasium as gym
import numpy as np


class Valve(gym.Env):
    observation_space = action_space = gym.spaces.Box(-1, 1, (1,))

    def __init__(self):
        from valve_plant import cost

        self.target = cost.TARGET

    def reset(self, *, seed=None, options=None):
        return np.float32([0]), {}

    def step(self, action):
        return np.float32([0]), -abs(float(action[0]) - self.target), False, False, {}
"""
TRUNK = "import torch\n\n\ndef make(encoding):\n    return torch.nn.Linear(1, 4)\n"
KEEP = {"environment.allow_changed_code": True}


@pytest.fixture
def code(tmp_path, monkeypatch):
    """A package on the path, outside the job's folder of modules."""
    (package := tmp_path / "library" / "valve_plant").mkdir(parents=True)
    (package / "__init__.py").write_text(PLANT)
    (package / "cost.py").write_text("TARGET = 0.6")
    (package.parent / "valve_trunk.py").write_text(TRUNK)
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.syspath_prepend(package.parent)
    yield package
    for name in (
        "valve_plant",
        "valve_plant.cost",
        "valve_trunk",
        "valve_ids",
        "valve_flat",
        "valve_cost",
        "valve_pid",
    ):
        sys.modules.pop(name, None)
    gym.registry.pop("FlatValve-v0", None)


def run(out, env_steps, settings):
    environment = {"id": "valve_plant:Valve", "num_envs": 1, "own_process": False}
    job = load_job(None, {"environment": environment, "total_env_steps": env_steps} | settings)
    train(job, out, resume="auto", quiet=True)


@pytest.mark.parametrize("preset", ["replay", "a2c"])
def test_resume_after_a_change_is_refused_until_it_is_allowed_once(code, preset):
    learner = {"learner.preset": preset}
    run("run", 4, learner)
    (code / "cost.py").write_text("TARGET = -0.6")
    with pytest.raises(UserError, match=r"valve_plant.cost has changed.*allow_changed_code true.*--from \S+/run "):
        run("run", 8, learner)
    assert open_run("run").status == "finished"
    run("run", 8, learner | KEEP)
    run("run", 12, learner)
    (code / "cost.py").write_text("TARGET = 0")
    with pytest.raises(UserError, match="has changed"):
        run("run", 16, learner)


def test_transitions_from_before_a_change_are_refused_unless_allowed(code):
    run("old", 4, {"learner.preset": "replay"})
    (code / "cost.py").write_text("TARGET = -0.6")
    reuse = {"learner.preset": "replay", "learner.transitions_from": "old"}
    with pytest.raises(UserError, match=r"valve_plant.cost has changed.*remove learner.transitions_from$"):
        run("new", 4, reuse)
    run("new", 4, reuse | KEEP)


@pytest.mark.parametrize(("name", "own_process"), [("valve_flat:Valve", False), ("valve_ids:FlatValve-v0", True)])
def test_change_of_a_module_beside_the_environment_is_refused(code, name, own_process):
    flat = PLANT.replace("from valve_plant import cost", "pass")
    (code.parent / "valve_flat.py").write_text(f"import valve_cost as cost\n{flat}")
    (code.parent / "valve_cost.py").write_text("TARGET = 0.6")
    register = "import gymnasium\ngymnasium.register('FlatValve-v0', entry_point='valve_flat:Valve')"
    (code.parents[1] / "work" / "valve_ids.py").write_text(register)
    settings = {"environment": {"id": name, "num_envs": 1, "own_process": own_process}, "learner.preset": "replay"}
    run("run", 4, settings)
    (code.parent / "valve_cost.py").write_text("TARGET = -0.6")
    with pytest.raises(UserError, match="module valve_cost has changed"):
        run("run", 8, settings)


def test_new_run_takes_the_folder_of_modules_with_the_controller(code):
    (folder := code.parents[1] / "control").mkdir()
    (folder / "valve_pid.py").write_text("def control(observation, info):\n    return [0.0]\n")
    settings = {"environment.id": "Pendulum-v1", "environment.num_envs": 1, "total_env_steps": 4}
    controller = {"environment.controller": "valve_pid:control", "modules_folder": str(folder)}
    train(load_job(None, settings | controller), "old", quiet=True)
    sys.path.remove(str(folder))
    del sys.modules["valve_pid"]
    assert train(load_job(None, settings), "new", origin="old", quiet=True)[1].status == "finished"


READ = "float(pathlib.Path(__file__).with_name('target 1.csv').read_text())"


@pytest.mark.parametrize(
    ("old", "new", "environment"),
    [
        ("cost.TARGET", READ, {}),
        ("cost.TARGET", READ, {"own_process": True}),
        ("import numpy as np", f"import numpy as np\n{READ}", {}),
        ("-abs(", f"{READ} - abs(", {"num_envs": 2, "own_process": "auto"}),
        ("cost.TARGET", "float(open('target 1.csv').read())", {"own_process": True, "template_folder": "../library"}),
    ],
    ids=["constructor", "worker", "import", "step", "template"],
)
def test_resume_after_a_change_of_a_data_file_is_refused_until_it_is_allowed(code, old, new, environment):
    (code.parent / "valve_flat.py").write_text(f"import pathlib\n{PLANT.replace(old, new)}")
    (target := code.parent / "target 1.csv").write_text("0.6")
    settings = {"environment.id": "valve_flat:Valve", "learner.preset": "a2c"}
    settings |= {f"environment.{name}": value for name, value in environment.items()}
    if not environment:
        run("earlier", 4, settings)  # The next run of this process finds the module imported.
    run("run", 4, settings)
    target.write_text("-0.6")
    with pytest.raises(UserError, match=r"target 1\.csv"):
        run("run", 40, settings)
    run("run", 40, settings | KEEP)
    run("run", 80, settings)


def test_files_that_simulators_write_are_no_data_files(code):
    """A solver's output is written at each start; its restart file appears only during the run."""
    use = "pathlib.Path('out').write_text(str(id(self))); [each.read_text() for each in pathlib.Path().glob('*t')]"
    (code.parent / "valve_flat.py").write_text(
        f"import pathlib\n{PLANT.replace('self.target = ', use + '; self.target = ')}"
    )
    for env_steps in (4, 40, 80):
        run("../run", env_steps, {"environment.id": "valve_flat:Valve", "learner.preset": "a2c"})
        Path("restart").write_text(str(env_steps))
    assert open_run("../run").attributes["data_files"] == "{}"


def test_module_of_the_network_may_change(code):
    run("run", 4, {"network.kind": "valve_trunk:make"})
    (code.parent / "valve_trunk.py").write_text(f"# Edited.\n{TRUNK}")
    run("run", 8, {"network.kind": "valve_trunk:make"})


def test_galampi_itself_is_not_code_of_the_environment():
    job = load_job(None, {"environment.id": "galampi.jobs.neutralization:Tank"})
    import_modules(job)
    hashed = hash_imported_modules(job)
    assert "galampi.jobs.neutralization" in hashed and "galampi.errors" not in hashed
    # Version 1.3.0 recorded galampi's modules if the job lay in its checkout.
    recorded = [f"{name} path older" for name in ("galampi.errors", "galampi.jobs.neutralization")]
    assert find_changed_code(job, recorded) == ["galampi.jobs.neutralization"]
