"""Computes the tables of the manual, and of the READMEs beside the records; `make evidence` runs it.

The table below a line `<!-- tables.py: NAME -->` of a page is replaced by the rows of the function `_NAME`.
"""

import json
import re
import sys
import tomllib
from collections.abc import Callable, Iterator
from functools import cache, partial
from itertools import product
from operator import attrgetter
from pathlib import Path
from typing import Any

import numpy as np

from galampi.analysis.confidence_intervals import difference, geometric_mean, interquartile_mean, mean
from galampi.analysis.experiments.outcome import Arm, ExperimentOutcome
from galampi.analysis.experiments.run_record import reaches
from galampi.analysis.experiments.tables import (
    describe_arms,
    find_goal,
    format_score,
    growth_exponent,
    over_tasks,
    published_scores,
    steps_to_goal,
)
from galampi.launch.plans.plan import read_plan
from galampi.launch.plans.plan_records import read_outcome

sys.path += [str(Path(__file__).parents[1] / folder) for folder in ("benchmarks", "experiments/uneven-steps")]
from conditions import SpeedOutcome, read_speed_outcome, read_speed_plan
from controller_records import LABELS, gain, judge, read_records
from rivals import RECORDS, SHORT_RUN, TASKS, Task
from speedup import mean_curve
from step_times import KINDS, METHODS
from time_to_return import GOALS, costs
from update_times import RECORD as UPDATE_TIMES

DOCS = Path(__file__).parent
PATTERNS = ("docs/*.md", "experiments/*/README.md", "benchmarks/results/README.md")
PAGES = sorted(path for pattern in PATTERNS for path in DOCS.parent.glob(pattern))
TASK_PLANS = {"CartPoles": ("cartpole-lengths", "fresh_task_returns"), "Acrobots": ("acrobots", "task_returns")}
OVER_TASKS: dict[str, Callable[[list[float]], Any]] = {"mean": np.mean, "worst task": np.min}
Rows = Iterator[dict[str, str]]
Stages = list[dict[str, float]]


@cache
def outcome(name: str) -> ExperimentOutcome:
    """Read an experiment."""
    plan = read_plan(folder := DOCS.parent / "experiments" / name)
    return read_outcome(plan, folder)


@cache
def speed_outcome(name: str) -> SpeedOutcome:
    """Read an experiment on speed."""
    plan = read_speed_plan(folder := DOCS.parent / "experiments" / name)
    return read_speed_outcome(plan, folder)


def _groups(name: str) -> Iterator[tuple[str, dict[str, Arm], dict[str, dict[str, str]]]]:
    """Yield each group's name, its recorded arms, and their cells as `galampi experiment` prints them."""
    for common, arms in outcome(name).groups.items():
        label = re.sub(r"[\w.]+ = |-v\d$", "", common)
        yield label, {arm.value: arm for arm in arms if arm.runs}, describe_arms(outcome(name), arms)


def _env_steps_to(arm: Arm, goal: float) -> float:
    """Return the env steps until the mean curve reaches a return; infinite if it never does."""
    env_steps = next(iter(arm.runs.values())).curve_at
    return float(env_steps[reaches(mean_curve(arm, attrgetter("curve")), goal)].min(initial=np.inf))


def _defaults() -> Rows:
    for task, arms, cells in _groups("defaults"):
        row = {"environment": task, "env steps": cells["galampi"]["env steps"]}
        row |= {f"PPO of {arm}": each["return"] for arm, each in cells.items()}
        for source, env_steps, score in published_scores(arms["galampi"]):
            row |= {f"tuned by {source}": format_score(score), "its env steps": f"{env_steps:,.0f}"}
        yield row


def _suite() -> Rows:
    anchors = tomllib.loads((DOCS.parent / "experiments/suite/anchors.toml").read_text(encoding="utf-8"))
    by_task, names = {task: arms for task, arms, _ in _groups("suite")}, {"auto": "default", "ppo-1.0": "`ppo-1.0`"}
    for part, tasks in anchors.items():
        scores: dict[str, list[float]] = {name: [] for name in names.values()}
        for task, (nothing, best) in tasks.items():
            arms = by_task[task]
            budget = next(iter(arms["auto"].runs.values())).env_steps
            row = {"task": task, "env steps": f"{budget:,.0f}", "doing nothing": format_score(nothing)}
            for arm, name in names.items():
                returns = [run.evaluated for run in arms[arm].runs.values()]
                row[name] = "; ".join(map(format_score, returns))
                scores[name] += [(each - nothing) / (best - nothing) for each in returns]
            share = _env_steps_to(arms["auto"], mean_curve(arms["ppo-1.0"], attrgetter("curve"))[-1]) / budget
            yield row | {"share of env steps": f"{share:.2f}" if share < np.inf else "not reached"}
        means = {name: f"**{interquartile_mean(np.array(each)).value:.2f}**" for name, each in scores.items()}
        yield {"task": f"**score of the {part} tasks**"} | means


_RIVALS = {
    "replay": "**galampi's replay learner**",
    "ppo": "galampi's PPO",
    "rllib-ppo": "RLlib's PPO",
    "rllib-ppo-raw": "RLlib's PPO, not normalised",
    "sb3-ppo": "Stable-Baselines3's PPO",
    "sb3-sac": "Stable-Baselines3's SAC",
    "sb3-crossq": "Stable-Baselines3's CrossQ",
}


def _rival_runs(learner: str, task: str) -> list[Stages]:
    return [json.loads(path.read_bytes())["stages"] for path in sorted(RECORDS.glob(f"{task}_{learner}_seed-*.json"))]


def _env_steps_of_rival(task: Task, stages: Stages) -> tuple[str, float]:
    """Return the thousands of env steps until a run reaches the goal; or ">" and all, if it never does."""
    first = next(filter(task.is_reached, stages), None)
    return "" if first else ">", (first or stages[-1])["env_steps"] / 1000


def _rivals_env_steps(*, only_median: bool = False) -> Rows:
    for learner, label in _RIVALS.items():
        row = {"learner": label}
        for name, task in TASKS.items():
            runs = [_env_steps_of_rival(task, stages) for stages in _rival_runs(learner, name)]
            if only_median and runs:
                runs = [sorted(runs)[len(runs) // 2]]  # Runs with ">" come last.
            row[f"{name}, to {task.goal:g}"] = "; ".join(f"{mark}{steps:.0f}" for mark, steps in runs) or "-"
        yield row


def _rivals_medians() -> Rows:
    return _rivals_env_steps(only_median=True)


def _rivals_returns() -> Rows:
    def describe(stages: Stages) -> str:
        return format_score(next(stage["return"] for stage in stages if stage["env_steps"] >= SHORT_RUN))

    for learner, label in ({"none": "doing nothing"} | _RIVALS).items():
        yield {"learner": label} | {name: "; ".join(map(describe, _rival_runs(learner, name))) or "-" for name in TASKS}


def _faster() -> Rows:
    faster = speed_outcome("faster")
    for condition in faster.plan.conditions:
        yield {
            "condition": condition,
            "Algorithm 1 / allreduce": f"{faster.ratio(condition, 'gala'):.2f}",
            "push-sum / allreduce": f"{faster.ratio(condition, 'push-sum'):.2f}",
        }


def _final_returns(arm: Arm) -> str:
    return "; ".join(format_score(run.final_return) for run in arm.runs.values())


def _paper() -> Rows:
    for game, arms, cells in _groups("paper-small"):
        for method, arm in arms.items():
            returns = f"{format_score(arm.random_return)}; {format_score(find_goal([*arms.values()]))}"
            row = {"game": game, "random play; goal": returns}
            row = row if method == "allreduce" else dict.fromkeys(row, "")
            row |= {"method": method, "final returns": _final_returns(arm)}
            yield row | {key: cells[method][key] for key in ("env steps to goal", "distance, %")}


def _paper_ratios() -> Rows:
    games = {game: arms for game, arms, _ in _groups("paper-small")}
    for label, method, names in (
        ("Algorithm 1 on 4 ranks, Breakout", "algorithm-1", ("breakout",)),
        ("push-sum on 4 ranks", "push-sum", ("pong", "breakout", "qbert")),
        ("push-sum on 16 ranks of 4 simulators, Breakout", "push-sum-16", ("breakout",)),
        ("push-sum on 16 ranks of 16 simulators, Breakout", "push-sum", ("breakout-256",)),
    ):
        env_steps, successes = [], []
        for arms in (games[name] for name in names):
            goal, compare = find_goal([*arms.values()]), partial(arms[method].pairs, arms["allreduce"])
            env_steps.append(compare(partial(steps_to_goal, goal)))
            successes.append(reaches(compare(attrgetter("final_return")), goal))
        own, baseline = np.hstack(env_steps)
        yield {
            "gossip": label,
            "pairs of runs": str(len(own)),
            "env steps to goal, gossip / allreduce": _mean_of_seeds(own, baseline),
            "successes of gossip; allreduce": "; ".join(map(str, np.hstack(successes).sum(1))),
        }


def _minatar() -> Rows:
    arms_by_heading = {"4 ranks of 16 simulators": "push-sum-4", "16 ranks of 4 simulators": "push-sum-16"}
    pairs: dict[str, dict[str, np.ndarray]] = {}
    for game, arms, _ in _groups("minatar"):
        needed = partial(steps_to_goal, find_goal([*arms.values()]))
        pairs[game.replace("-", " ").title()] = {
            heading: arms[arm].pairs(arms["allreduce"], needed) for heading, arm in arms_by_heading.items()
        }
    pairs["**all three**"] = {key: np.hstack([each[key] for each in pairs.values()]) for key in arms_by_heading}
    for game, of_game in pairs.items():
        row = {"game": game, "pairs of runs": "; ".join(str(each.shape[1]) for each in of_game.values())}
        yield row | {heading: _mean_of_seeds(*each) for heading, each in of_game.items()}


def _time_to_return() -> Rows:
    samples = json.loads(UPDATE_TIMES.read_bytes())["samples"]
    games, timed_games = ({game: arms for game, arms, _ in _groups(name)} for name in ("paper-small", "atari-sb3"))
    for game, learners in timed_games.items():
        goal, timed = find_goal([*games[game].values()]), learners["galampi"]
        for arm in (timed, *(arm for method, arm in games[game].items() if method.startswith("push-sum"))):
            run = next(iter(arm.runs.values()))
            num_ranks, num_envs = run.about["num_ranks"], run.job.environment.num_envs
            update_s = np.median([x["update_s"] for x in samples if (x["game"], x["num_envs"]) == (game, num_envs)])
            env_steps = np.median([each.steps_to(goal) for each in arm.runs.values()])
            num_updates = env_steps / (num_ranks * num_envs * attrgetter("learner.rollout_length")(run.job))
            yield {
                "game, goal": f"{game.capitalize()}, {format_score(goal)}",
                "ranks x simulators": f"{num_ranks} x {num_envs}",
                "updates to goal": f"{num_updates:,.0f}",
                "ms of an update": f"{1000 * update_s:.0f}",
                "minutes, computed": f"{num_updates * update_s / 60:.1f}",
                "minutes, measured": f"{run.seconds_at(env_steps) / 60:.1f}" if arm is timed else "-",
            }


def _atari_long() -> Rows:
    for game, arms, _ in _groups("atari-long"):
        for arm in arms.values():
            (run,) = arm.runs.values()
            late = format_score(run.curve[run.curve_at > 4e6].mean())
            row = {"game": game, "mean of the last million env steps": late, "final return": _final_returns(arm)}
            yield row | {source: format_score(score) for source, _, score in published_scores(arm)}


def _atari_sb3() -> Rows:
    for game, arms, _ in _groups("atari-sb3"):
        for learner, arm in arms.items():
            (run,) = arm.runs.values()
            row = {"game": game.capitalize(), "learner": learner, "env steps a second": f"{run.steps_per_s:,.0f}"}
            for minutes in (3, 7, 21):
                if 60 * minutes <= run.about["duration_s"]:
                    mean_return = np.interp(60 * minutes, run.seconds_at(run.curve_at), run.curve)
                    row[f"return after {minutes} minutes"] = format_score(mean_return)
            yield row


def _mean_of_seeds(values: np.ndarray, baseline: np.ndarray | None = None) -> str:
    """Return the geometric mean, or that of the ratios to a baseline."""
    return f"{geometric_mean(values).value:,.0f}" if baseline is None else f"{geometric_mean(values / baseline):.2f}"


def _uneven_steps_ratios() -> Rows:
    headings = dict(zip(KINDS, ("equal step times", "step times of SUMO", "one straggler"), strict=True))
    for task in GOALS:
        row = {"task": task}
        for kind, heading in headings.items():
            of = partial(costs, outcome("uneven-steps"), task, kind)
            row[heading] = _mean_of_seeds(of("allreduce")[1], of("push-sum")[1])
        yield row


def _uneven_steps_seconds() -> Rows:
    for kind, task in product(KINDS, GOALS):
        of = partial(costs, outcome("uneven-steps"), task, kind)
        seconds = {method: of(method)[1] for method in METHODS}
        seconds["allreduce without waiting"] = of("allreduce", waits=False)[1]
        yield {"times": kind, "task": task} | {key: _mean_of_seeds(x) for key, x in seconds.items()}


def _uneven_steps_env_steps() -> Rows:
    for task, arms, _ in _groups("uneven-steps"):
        of, goal = partial(costs, outcome("uneven-steps"), task), GOALS[task]
        baseline = of("even", "allreduce")[0]
        row = {"task, return to reach": f"{task}, {goal}", "seeds": str(len(baseline))}
        row["allreduce"] = _mean_of_seeds(baseline)
        row |= {f"push-sum, {x}": _mean_of_seeds(of(x, "push-sum")[0], baseline) for x in ("even", "slow ranks")}
        missed = (np.isnan([run.steps_to(goal) for run in arm.runs.values()]).sum() for arm in arms.values())
        yield row | {"runs that miss the return": "; ".join(map(str, missed))}


def _controllers() -> Rows:
    for learner, label in LABELS.items():
        runs = [run for run in read_records() if run["learner"] == learner and run["mpc_minus_pid"]]
        row = {"learner": label, "runs": str(len(runs))}
        row |= {f"{verdict} than the PID": str([*map(judge, runs)].count(verdict)) for verdict in ("better", "worse")}
        row["share of the gap"] = f"{np.median([*map(gain, runs)]):.2f}"
        yield row | {"CPU seconds": f"{np.median([run['cpu_s'] for run in runs]):.0f}"}


def _distances() -> Rows:
    heading, ((_, arms, cells),) = "delay in updates", _groups("delays")
    for arm, row in cells.items():
        yield {heading: arm} | {
            key: row[key] for key in ("distance, %", "bound, %", "within the bound", "final return")
        }
    exponents = {x: growth_exponent([*arms.values()], attrgetter(f"relative_{x}")) for x in ("distance", "bound")}
    yield {heading: "exponent of the growth"} | {f"{name}, %": f"{each:.2f}" for name, each in exponents.items()}


def _tasks() -> Rows:
    for tasks, (name, kind) in (TASK_PLANS | {"held-out CartPoles": ("cartpole-lengths", "held_out_returns")}).items():
        ((_, arms, _),) = _groups(name)
        for label, summarize in OVER_TASKS.items():
            number, baseline = partial(over_tasks, summarize, kind), arms["push-sum"]
            row = {"tasks": tasks, "return": label, "push-sum": f"{baseline.estimate(number, mean).value:.0f}"}
            pairs = {value: arm.pairs(baseline, number) for value, arm in arms.items() if arm is not baseline}
            yield row | {value: f"{difference(*each):+.0f}" for value, each in pairs.items() if each.size}


def with_current_tables(page: str) -> str:
    """Return the text of a page with its marked tables computed anew."""

    def table(match: re.Match[str]) -> str:
        rows = list(globals()[f"_{match[2]}"]())
        columns = list(dict.fromkeys(column for row in rows for column in row))
        lines = [columns, *([row.get(column, "-") for column in columns] for row in rows)]
        heading, *body = (f"| {' | '.join(cells)} |\n" for cells in lines)
        return f"{match[1]}\n\n{heading}{'|---' * len(columns)}|\n{''.join(body)}"

    return re.sub(r"(<!-- tables.py: (\w+) -->)\n(?:\n(?:\|.*\n)+)?", table, page)


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(with_current_tables(path.read_text(encoding="utf-8")), encoding="utf-8")
