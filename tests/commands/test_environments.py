"""A job with an environment of the user, from training to export."""

from pathlib import Path

import numpy as np
import pytest
from support.commands import FOREVER, assert_sound

from galampi.results import open_run

pytestmark = [pytest.mark.one_mpi, pytest.mark.more]

JOB = """
name = "maze"
precision = "float32"
total_env_steps = 3000
[environment]
id = "my_env:Maze"
num_envs = 3
wrappers = [{ wrapper = "my_env:Shifted", kwargs = { by = 0.5 } }]
[environment.kwargs]
number = "{simulator}"
habit = ""
[record]
sketch_every_s = 0.05
sketch_size = 64
"""
MODULE = """
import os
import gymnasium as gym
import numpy as np
from my_walls import WIDTH

IMPORTED_IN = os.environ.get("NOTES")
if IMPORTED_IN:
    open(IMPORTED_IN, "a").write("imported\\n")


class Maze(gym.Env):
    observation_space = gym.spaces.Dict(
        view=gym.spaces.Box(0, 255, (5, WIDTH, 3), np.uint8), goal=gym.spaces.Discrete(4)
    )
    action_space = gym.spaces.MultiDiscrete([2, 3])

    def __init__(self, number, habit):
        self.number, self.habit = number, habit

    def look(self):
        return {"view": self.np_random.integers(0, 256, (5, WIDTH, 3), np.uint8), "goal": self.now % 4}

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.now = 0
        return self.look(), {}

    def step(self, action):
        self.now += 1
        if self.habit == "four" and self.now == 7:
            return self.look(), 0.0, False, {}
        if self.habit == "raises" and self.now == 7 and self.number == 4:
            raise ZeroDivisionError("the simulator broke")
        reward = np.nan if self.habit == "nan" and self.now == 7 else float(action[0])
        return self.look(), reward, self.now == 20, False, {"simulator": self.number, "level": self.now}


class Shifted(gym.RewardWrapper):
    def __init__(self, env, by):
        super().__init__(env)
        self.by = by

    def reward(self, reward):
        return reward + self.by
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    folder = tmp_path / "problem"
    folder.mkdir()
    (folder / "job.toml").write_text(JOB)
    (folder / "my_env.py").write_text(MODULE)
    (folder / "my_walls.py").write_text("WIDTH = 6\n")
    return folder


@pytest.mark.slow
def test_job_folder_with_own_environment(galampi, folder, tmp_path) -> None:
    out, elsewhere = tmp_path / "run", tmp_path / "elsewhere"
    elsewhere.mkdir()
    code, output, errors = galampi("train", folder / "job.toml", "--out", out, cwd=elsewhere).finish()
    assert code == 0, output + errors
    run = open_run(out)
    episodes = [rank.episodes for rank in run.ranks]
    # Numbers in an episode's last `info` become columns. Simulators are numbered across all ranks.
    assert [set(table["simulator_"]) for table in episodes] == [{0.0, 1.0, 2.0}, {3.0, 4.0, 5.0}]
    assert all(set(table["level"]) == {20.0} for table in episodes)
    assert all((table["return"] >= 10).all() for table in episodes)
    assert {line.split()[0] for line in run.attributes["modules"]} == {"my_env", "my_walls"}

    # Resume, evaluation and export work from another folder, and each names the module it imports.
    import_notice = f"imports the module my_env from {folder / 'my_env.py'}"
    more = ("train", "--out", out, "--resume", "--total_env_steps", 6000)
    code, output, errors = galampi(*more, cwd=elsewhere).finish()
    assert code == 0, output + errors
    assert errors.count(import_notice) == 1 and "has changed" not in errors
    assert_sound(out, num_ranks=2, status="finished")
    (folder / "my_walls.py").write_text("WIDTH = 3 + 3\n")
    code, output, errors = galampi("evaluate", out, "--episodes", 2, ranks=None, cwd=elsewhere).finish()
    assert code == 0, output + errors
    assert import_notice in output and "module my_walls has changed since the run began" in output

    code, output, errors = galampi("export", out, "--policy", tmp_path / "p.safetensors", ranks=None).finish()
    assert code == 0, output + errors
    assert import_notice in output

    # Commands that only read a run do not import the user's modules.
    notes = tmp_path / "notes"
    for command in (("report", out), ("status", out), ("export", out, "--tensorboard", tmp_path / "logs")):
        code, output, errors = galampi(*command, ranks=None, env={"NOTES": str(notes)}).finish()
        assert code == 0, output + errors
    page = (out / "report/index.html").read_text()
    assert "info, mean of the recent episodes: level 20" in page
    assert not notes.exists()

    # The error names the missing modules folder, and an option gives its new path.
    moved = folder.rename(tmp_path / "moved")
    code, output, errors = galampi("evaluate", out, "--episodes", 2, ranks=None).finish()
    assert code == 2
    assert f"environment.id names the module 'my_env', which is neither in {folder} nor installed" in errors
    code, output, errors = galampi("evaluate", out, "--episodes", 2, "--modules-folder", moved, ranks=None).finish()
    assert code == 0, output + errors
    more = ("train", "--out", out, "--resume", "--total_env_steps", 9000, "--modules_folder", moved)
    code, output, errors = galampi(*more, ranks=None).finish()
    assert code == 2 and "my_walls" in errors, output + errors
    code, output, errors = galampi(*more, "--environment.allow_changed_code", "true", ranks=None).finish()
    assert code == 0, output + errors


@pytest.mark.parametrize(
    ("habit", "line"),
    [
        ("four", "step returned a tuple of 4; must be (observation, reward, terminated, truncated, info)"),
        ("nan", "step 7 of episode 11: the reward is nan; must be finite"),
    ],
)
@pytest.mark.slow
def test_invalid_simulator_output_ends_the_job_with_one_line(galampi, folder, tmp_path, habit, line) -> None:
    kwargs = f'{{ number = "{{simulator}}", habit = "{habit}" }}'
    command = galampi("train", folder / "job.toml", "--out", tmp_path / "run", "--environment.kwargs", kwargs)
    code, output, errors = command.finish()
    assert code == 1, output + errors
    error_lines = [each for each in errors.splitlines() if each.startswith("galampi: ")]
    assert len(error_lines) == 1 and "my_env:Maze, simulator " in error_lines[0] and line in error_lines[0]
    assert "Traceback" not in errors
    assert open_run(tmp_path / "run").status == "failed"


@pytest.mark.slow
def test_job_ends_after_max_failures(galampi, folder, tmp_path) -> None:
    out = tmp_path / "run"
    kwargs = '{ number = "{simulator}", habit = "raises" }'
    settings = ("--environment.kwargs", kwargs, "--learner.preset", "a2c")
    # Rank 0 could spend a small budget before rank 1 has failed often enough.
    command = galampi("train", folder / "job.toml", "--out", out, *settings, "--total_env_steps", FOREVER)
    code, output, errors = command.finish()
    assert code == 1, output + errors
    error_lines = [each for each in errors.splitlines() if each.startswith("galampi: ")]
    assert len(error_lines) == 1
    assert (
        "simulators of rank 1 have failed 11 times in a row, and environment.max_failures is auto; last error:"
        in error_lines[0]
    )
    assert "my_env:Maze, simulator 4, step 7 of episode 11: ZeroDivisionError: the simulator broke" in error_lines[0]
    # Both ranks have saved, and the run resumes with a higher `max_failures`.
    assert_sound(out, num_ranks=2, status="failed")
    failures = open_run(out).ranks[1].failures
    assert failures.num_rows == 11 and set(failures["simulator"]) == {1}
    assert "in step" in failures["traceback"][0] and set(failures["traceback"][1:]) == {""}
    assert not np.isin(1, open_run(out).ranks[1].episodes["simulator"])
    total = sum(int(rank.updates["env_steps"][-1]) for rank in open_run(out).ranks) + 3000
    more = ("--resume", "--environment.max_failures", 10_000, "--total_env_steps", total)
    code, output, errors = galampi("train", "--out", out, *more).finish()
    assert code == 0, output + errors
    assert_sound(out, num_ranks=2, status="finished")


def test_submit_refuses_a_missing_module(galampi, folder) -> None:
    (folder / "my_env.py").unlink()
    code, output, errors = galampi("submit", folder / "job.toml", "--dry-run", ranks=None).finish()
    assert code == 2, output + errors
    assert f"environment.id names the module 'my_env', which is neither in {folder} nor installed" in errors


@pytest.mark.promise
def test_documented_environment_learns(galampi, tmp_path) -> None:
    text = (Path(__file__).parents[2] / "docs/environments.md").read_text()
    module, job = (text.split(f"```{language}\n")[1].split("```")[0] for language in ("python", "toml"))
    (tmp_path / "my_env.py").write_text(module)
    (tmp_path / "job.toml").write_text(job)
    options = ("--out", tmp_path / "run", "--gossip.repeatable", "true")
    code, output, errors = galampi("train", tmp_path / "job.toml", *options).finish()
    assert code == 0, output + errors
    success = np.concatenate([rank.episodes["success"][-50:] for rank in open_run(tmp_path / "run").ranks])
    # A random policy chooses the right door half of the time.
    assert success.mean() > 0.9
