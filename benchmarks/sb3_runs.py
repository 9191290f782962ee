"""Trains and records the arms of a plan whose case has `sb3`, by Stable-Baselines3.

    python benchmarks/sb3_runs.py EXPERIMENT PYTHON

PYTHON is an interpreter that has Stable-Baselines3. `galampi experiment` trains the other arms, and prints the table.
"""

import argparse
import json
from operator import attrgetter
from pathlib import Path
from typing import Any

import numpy as np
from programs import SB3_PROGRAM, errors_in_one_line, run_program

from galampi.analysis.experiments.run_record import (
    NUM_MOMENTS,
    RecordHider,
    find_recorded,
    make_writable,
    user_modules,
    write_checksums,
    write_record,
)
from galampi.analysis.mean_returns import Episodes
from galampi.analysis.polling import terminated_as_interrupted
from galampi.errors import UserError
from galampi.job import Job
from galampi.job.user_modules import hash_imported_modules, import_modules
from galampi.launch.plans.plan import PlannedRun, plan_results, plan_tuning, read_plan
from galampi.launch.plans.plan_records import choose_factors, read_records
from galampi.runtime.machine import processor_and_date

_MIN_TIMEOUT_S = 3 * 3600.0
_MIN_STEPS_PER_S = 7
_ARGUMENTS = {
    "learner.rollout_length": "n_steps",
    "learner.gamma": "gamma",
    "learner.gae_lambda": "gae_lambda",
    "learner.entropy_coefficient": "ent_coef",
    "learner.value_coefficient": "vf_coef",
    "learner.max_grad_norm": "max_grad_norm",
    "learner.rmsprop_epsilon": "rms_prop_eps",
}
"""Arguments of Stable-Baselines3's A2C by the settings of a job."""
_OF_THE_TASK = {"environment.kwargs": {}, "environment.max_episode_steps": 0}
_FIXED = {
    **_OF_THE_TASK,
    "environment.action_mask": "",
    "learner.entropy_coefficient_schedule": "constant",
    "learner.clip_range": 0.0,
    "learner.normalize_advantages": False,
    "learner.normalize_observations": False,
    "learner.normalize_returns": False,
    "learner.num_epochs": 1,
    "learner.num_minibatches": 1,
    "learner.optimizer": "rmsprop",
    "learner.rmsprop_alpha": 0.99,
    "network.recurrent": "none",
}
"""Settings that must have these values, or `auto`, because Stable-Baselines3's A2C supports no others."""


def translate_job(job: Job, num_ranks: int, given: dict[str, Any] | None = None) -> dict[str, Any]:
    """Return the arguments of `sb3_program` for a job's task, with the simulators of all ranks.

    The learner is as `given`; without that it is A2C with the job's settings.
    """
    if job.environment.is_atari and not given:
        raise UserError(f"environment.id is {job.environment.id!r}; Stable-Baselines3 needs a case with `sb3` for it")
    learner, num_envs = job.learner, job.environment.num_envs * num_ranks
    task = {
        "environment": job.environment.id,
        "wrappers": job.model_dump(mode="json")["environment"]["wrappers"],
        "modules_folder": job.modules_folder,
        "num_envs": num_envs,
        "total_env_steps": job.total_env_steps,
        "seed": job.seed,
    }
    for key, value in _FIXED.items():
        if (not given or key in _OF_THE_TASK) and attrgetter(key)(job) not in (value, "auto"):
            raise UserError(f"{key} is {attrgetter(key)(job)!r}; must be {value!r} for runs of Stable-Baselines3")
    if given:
        return task | given
    return task | {
        "reward_scale": learner.preprocessing.reward_scale,
        "is_rate_falling": learner.learning_rate_schedule == "linear",
        "options": {
            "learning_rate": learner.scaled_learning_rate(num_envs),
            "policy_kwargs": {"net_arch": list(job.network.hidden_sizes)},
            **{name: attrgetter(key)(job) for key, name in _ARGUMENTS.items()},
        },
    }


def record_sb3_run(python: Path, run: PlannedRun, path: Path, window: int) -> None:
    """Train a run with the simulators of all ranks, and write its record."""
    command = [str(python), str(SB3_PROGRAM), json.dumps(translate_job(run.job, run.num_ranks, run.sb3))]
    import_modules(run.job)
    modules = [f"{name} {source}" for name, source in hash_imported_modules(run.job).items()]
    (trained,) = run_program(command, max(_MIN_TIMEOUT_S, run.job.total_env_steps / _MIN_STEPS_PER_S))
    about = {
        "num_ranks": 1,
        "effective_step": float("nan"),
        "stable_baselines3_version": trained["version"],
        "sb3": json.dumps(RecordHider().settings(run.sb3, "kwargs"), sort_keys=True),
        "modules": user_modules(modules),
        "env_steps": trained.get("num_env_steps", run.job.total_env_steps),
        "duration_s": trained["duration_s"],
    }
    times_s, env_steps, returns = (np.array(trained[name], np.float64) for name in ("times_s", "env_steps", "returns"))
    episodes = Episodes(times_s, env_steps, returns)
    at, ends = np.linspace(0, run.job.total_env_steps, NUM_MOMENTS + 1), [0, *episodes.env_steps]
    time_s, cpu_s = (np.interp(at, ends, [0, *trained[name]]) for name in ("times_s", "cpu_s"))
    clocks = {"clock_at": at, "time_s": time_s, "cpu_s": cpu_s}
    write_record(path, run.job, episodes, about | processor_and_date(), clocks, window)


def train_with_sb3(folder: Path, python: Path) -> None:
    """Train and record the runs of Stable-Baselines3 that have no record: those of the tuning, and then the others."""
    plan = read_plan(folder)

    def train(records: Path, planned: dict[str, PlannedRun]) -> None:
        recorded = find_recorded(records)
        read_records(records, plan, {name: run for name, run in planned.items() if name in recorded})
        for name, run in planned.items():
            if run.sb3 is not None and name not in recorded:
                make_writable(records)
                record_sb3_run(python, run, records / f"{name}.h5", plan.window)
                write_checksums(records)
                print(f"recorded {records / name}.h5", flush=True)

    train(folder / "tuning", plan_tuning(plan, folder))
    factors = choose_factors(plan, folder, [arm for arm in plan.arms if plan.case_of(arm).sb3 is not None])
    planned = plan_results(plan, folder, factors)
    train(folder / "results", {name: run for name, run in planned.items() if run.sb3 is not None})


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path, metavar="EXPERIMENT", help="folder with a plan.toml")
    parser.add_argument("python", type=Path, metavar="PYTHON", help="Python interpreter that has Stable-Baselines3")
    with errors_in_one_line(), terminated_as_interrupted():
        train_with_sb3(**vars(parser.parse_args()))
