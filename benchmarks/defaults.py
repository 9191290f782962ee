"""Train environments with default settings: galampi's PPO and Stable-Baselines3's, at equal env steps.

    make defaults                                       # train the missing runs, then print a table
    python benchmarks/defaults.py --learner ppo --seeds 1 2 --environments CartPole-v1 Mail
    python benchmarks/defaults.py --learner galampi --variant lambda-0.9 --learner.gae_lambda 0.9
    python benchmarks/defaults.py --learner galampi --variant ranks-2 --ranks 2 --environment.num_envs 8
    python benchmarks/defaults.py --learner ppo --variant ppo-128 --n_steps 128

Each run is one JSON file; a run whose file exists is not trained again. Options that --help does not list are
settings of galampi, or arguments of Stable-Baselines3's PPO; --variant names such runs in the table.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from galampi.analysis.mean_returns import Episodes, episodes, learning_curve
from galampi.lab.processor_name import processor_name
from galampi.launch.mpirun import mpirun
from galampi.results import open_run
from galampi.results.atomic_files import replace_text

TOP = Path(__file__).resolve().parents[1]
NUM_MOMENTS = 20
IMAGE_ONLY = ["minigrid.wrappers:ImgObsWrapper"]
AS_FLOATS = [{"wrapper": "gymnasium.wrappers:DtypeObservation", "kwargs": {"dtype": "float32"}}]


class Environment(NamedTuple):
    """An environment, and its wrappers for both learners and for Stable-Baselines3 only."""

    id: str
    total_env_steps: int
    wrappers: Sequence[Any] = ()
    sb3_wrappers: Sequence[Any] = ()

    @property
    def name(self) -> str:
        """The id without package and version."""
        return self.id.rpartition(":")[2].rpartition("/")[2].partition("-v")[0]


ENVIRONMENTS = (
    Environment("CartPole-v1", 100_000),
    Environment("Acrobot-v1", 100_000),
    Environment("Pendulum-v1", 100_000),
    Environment("LunarLander-v3", 200_000),
    Environment("BipedalWalker-v3", 200_000),
    Environment("FrozenLake-v1", 100_000),
    Environment("Taxi-v4", 200_000, ["without_mask:WithoutMask"]),
    Environment("Hopper-v5", 200_000),
    Environment("HalfCheetah-v5", 200_000),
    Environment("minatar:MinAtar/Breakout-v1", 200_000, sb3_wrappers=AS_FLOATS),
    Environment("minatar:MinAtar/SpaceInvaders-v1", 200_000, sb3_wrappers=AS_FLOATS),
    Environment("minigrid:MiniGrid-Empty-5x5-v0", 100_000, IMAGE_ONLY),
    Environment("mail:Mail", 80_000),
)
ZOO = {
    "CartPole": (500, 100_000),
    "Acrobot": (-73.5, 1_000_000),
    "Pendulum": (-172, 100_000),
    "LunarLander": (242, 1_000_000),
    "BipedalWalker": (213, 5_000_000),
    "Hopper": (2410, 1_000_000),
    "HalfCheetah": (5819, 1_000_000),
}
"""Return and env steps of the tuned PPO of RL Baselines3 Zoo, from its benchmark.md: one run, deterministic actions."""
NOTE = """Mean return of the last 100 episodes: mean of the seeds, with its standard error. Each learner has its default
settings: galampi 16 simulators and normalisation, Stable-Baselines3 one simulator and none. RL Zoo's scores are
published ones. docs/learning.md has the method."""
LABELS = {"galampi": "PPO of galampi", "ppo": "PPO of Stable-Baselines3"}
COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9")


def train_galampi(environment: Environment, seed: int, ranks: int, options: list[str]) -> Any:
    """Train a job that names only the environment, and return its episodes and the seconds of training."""
    with tempfile.TemporaryDirectory() as folder:
        job, out = Path(folder, "job.toml"), Path(folder, "run")
        # Strings and lists have the same syntax in JSON and TOML.
        section = f"id = {json.dumps(environment.id)}\nwrappers = {json.dumps(environment.wrappers)}"
        job.write_text(f"[environment]\n{section}\n")
        command = [*mpirun(ranks), sys.executable, "-m", "galampi", "train", str(job), "--out", str(out)]
        command += ["--quiet", "--seed", str(seed), "--total_env_steps", str(environment.total_env_steps)]
        run_program([*command, f"--modules_folder={TOP / 'jobs'}", *options])
        run = open_run(out)
        duration_s = max(rank.updates["time_s"][-1] for rank in run.all_ranks)
        return episodes(run), float(duration_s)


def train_sb3(environment: Environment, seed: int, python: Path, options: list[str]) -> Any:
    """Train Stable-Baselines3's PPO, and return its episodes and the seconds of training."""
    keys = [key.removeprefix("--") for key in options[::2]]
    settings = {
        "algorithm": "PPO",
        "environment": environment.id,
        "wrappers": [*environment.wrappers, *environment.sb3_wrappers],
        "num_envs": 1,
        "total_env_steps": environment.total_env_steps,
        "seed": seed,
        "options": dict(zip(keys, map(json.loads, options[1::2]), strict=True)),
    }
    result = json.loads(
        run_program([str(python.absolute()), str(TOP / "src/galampi/lab/sb3_program.py"), json.dumps(settings)])
    )
    returns, env_steps = (np.array(result[key], np.float64) for key in ("returns", "env_steps"))
    # It completes its last rollout, beyond the env steps of the job.
    within = env_steps <= environment.total_env_steps
    return Episodes(np.full(within.sum(), np.nan), env_steps[within], returns[within]), result["duration_s"]


def run_program(command: list[str]) -> str:
    """Run a program that trains, and return the last line it prints."""
    path = os.pathsep.join([str(TOP / "jobs"), str(TOP / "benchmarks"), os.environ.get("PYTHONPATH", "")])
    variables = {**os.environ, "PYTHONPATH": path}
    # MuJoCo writes a log into the current folder.
    folder = tempfile.gettempdir()
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=variables, cwd=folder)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)} ended with {done.returncode}:\n{done.stderr[-2000:]}")
    return done.stdout.rpartition("\n")[0].rpartition("\n")[2] if done.stdout else ""


def mean_and_error(values: list[float]) -> str:
    """Return the mean and its standard error as text."""
    error = np.std(values, ddof=1) / np.sqrt(len(values)) if len(values) > 1 else np.nan
    digits = 0 if abs(np.mean(values)) >= 100 else 1 if abs(np.mean(values)) >= 1 else 2
    return f"{np.mean(values):,.{digits}f}" + (f" ± {error:,.{digits}f}" if len(values) > 1 else "")


def print_table(runs: dict[tuple[str, str], list[Any]], variants: list[str]) -> None:
    """Print the final returns as a Markdown table."""
    headings = [
        "environment",
        "env steps",
        *(LABELS.get(each, each) for each in variants),
        "tuned by RL Zoo",
        "its env steps",
    ]
    print(f"| {' | '.join(headings)} |\n|{'---|' * len(headings)}")
    for environment in ENVIRONMENTS:
        cells = []
        for variant in variants:
            finals = [run["final"] for run in runs[environment.id, variant] if run["final"] is not None]
            cells.append(mean_and_error(finals) if finals else "-")
        cells += [f"{number:,}" for number in ZOO[environment.name]] if environment.name in ZOO else ["-", "-"]
        print(f"| {environment.name} | {environment.total_env_steps:,} | {' | '.join(cells)} |")
    print(f"\n{NOTE}")


def draw(runs: dict[tuple[str, str], list[Any]], variants: list[str], path: Path) -> None:
    """Draw the mean learning curves, with the range of the seeds."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(14, 3 * -(-len(ENVIRONMENTS) // 5)), layout="constrained")
    panels = figure.subplots(-(-len(ENVIRONMENTS) // 5), 5, squeeze=False).ravel()
    lines = {}
    for panel, environment in zip(panels, ENVIRONMENTS, strict=False):
        for variant, colour in zip(variants, COLOURS, strict=False):
            if not (trained := runs[environment.id, variant]):
                continue
            curves = np.array([run["returns"] for run in trained], np.float64)
            at = np.array(trained[0]["env_steps"]) / 1000
            (lines[LABELS.get(variant, variant)],) = panel.plot(at, curves.mean(axis=0), color=colour)
            panel.fill_between(at, curves.min(axis=0), curves.max(axis=0), color=colour, alpha=0.15, linewidth=0)
        panel.set_title(environment.name, fontsize=10)
    for panel in panels[len(ENVIRONMENTS) :]:
        panel.set_axis_off()
    figure.legend(lines.values(), lines.keys(), loc="lower right")
    figure.supxlabel("env steps, thousands")
    figure.supylabel("mean return of the last 100 episodes")
    figure.savefig(path, dpi=110)


def main() -> None:
    """Train the missing runs, and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--learner", choices=LABELS, nargs="+", default=list(LABELS))
    parser.add_argument("--environments", nargs="+", metavar="NAME", help="names as in the table [all]")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--variant", help="name of the runs with further settings [the learner's name]")
    parser.add_argument("--ranks", type=int, default=1, help="ranks of galampi [1]; --environment.num_envs is per rank")
    parser.add_argument("--at-once", type=int, default=1, help="maximum number of runs at the same time [1]")
    parser.add_argument("--results", type=Path, default=TOP / "runs/defaults", help="folder of the runs' files")
    parser.add_argument("--sb3", type=Path, default=TOP / ".venv-sb3/bin/python", help="Python with Stable-Baselines3")
    parser.add_argument("--picture", type=Path, help="draw the learning curves")
    parser.add_argument("--table", action="store_true", help="train nothing")
    arguments, options = parser.parse_known_args()
    options = [part for word in options for part in (word.split("=", 1) if word.startswith("--") else [word])]
    if (options or arguments.ranks > 1) and (not arguments.variant or len(arguments.learner) != 1):
        parser.error("further settings need --variant, and one --learner")
    if arguments.ranks > 1 and arguments.learner != ["galampi"]:
        parser.error("--ranks needs --learner galampi")

    def train(learner: str, environment: Environment, seed: int) -> None:
        variant, ranks = arguments.variant or learner, arguments.ranks
        path = arguments.results / f"{variant}_{environment.name}_seed-{seed}.json"
        if path.exists():
            if json.loads(path.read_text())["options"] != options:
                raise SystemExit(f"{path}: was trained with other settings; choose another --variant")
            return
        if learner == "galampi":
            trained, duration_s = train_galampi(environment, seed, ranks, options)
        else:
            trained, duration_s = train_sb3(environment, seed, arguments.sb3, options)
        moments = np.linspace(0, environment.total_env_steps, NUM_MOMENTS + 1)[1:]
        curve = [None if np.isnan(each) else each for each in learning_curve(trained, "env_steps", moments).tolist()]
        run = {
            "learner": learner,
            "variant": variant,
            "ranks": ranks,
            "options": options,
            "environment": environment.id,
            "seed": seed,
            "env_steps": moments.tolist(),
            "returns": curve,
            "final": curve[-1],
            "duration_s": duration_s,
            "processor": processor_name(),
        }
        replace_text(path, json.dumps(run) + "\n")
        print(f"{path.name}: {curve[-1]} after {duration_s:.0f} s", file=sys.stderr, flush=True)

    chosen = {name.lower() for name in arguments.environments or []}
    environments = [each for each in ENVIRONMENTS if not chosen or {each.name.lower(), each.id.lower()} & chosen]
    arguments.results.mkdir(parents=True, exist_ok=True)
    combinations = [
        (learner, each, seed) for learner in arguments.learner for seed in arguments.seeds for each in environments
    ]
    with ThreadPoolExecutor(arguments.at_once) as pool:
        futures = [pool.submit(train, *each) for each in combinations if not arguments.table]
        try:
            for future in futures:
                future.result()
        except KeyboardInterrupt:
            pool.shutdown(cancel_futures=True)
            raise
    runs = defaultdict(list)
    for path in sorted(arguments.results.glob("*.json")):
        run = json.loads(path.read_text())
        runs[run["environment"], run["variant"]].append(run)
    variants = sorted({variant for _, variant in runs}, key=lambda name: (name == "ppo", name))
    print_table(runs, variants)
    if arguments.picture:
        draw(runs, variants, arguments.picture)


if __name__ == "__main__":
    main()
