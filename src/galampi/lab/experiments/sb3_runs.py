"""Runs of an experiment that Stable-Baselines3's A2C trains, in one process, as a point of reference."""

import json
from operator import attrgetter
from pathlib import Path
from typing import Any

import numpy as np

from galampi.analysis.mean_returns import Episodes
from galampi.errors import UserError
from galampi.job import Job
from galampi.lab.bench.contestants import SB3_PROGRAM, run_program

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
_FIXED = {
    "environment.kwargs": {},
    "environment.wrappers": (),
    "environment.action_mask": "",
    "environment.max_episode_steps": 0,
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


def translate_job(job: Job, num_ranks: int) -> dict[str, Any]:
    """Return the settings of `sb3_program` for a job with the simulators of all ranks."""
    if job.environment.is_atari:
        raise UserError(f"environment.id is {job.environment.id!r}; runs of Stable-Baselines3 need vector observations")
    for key, value in _FIXED.items():
        if attrgetter(key)(job) not in (value, "auto"):
            raise UserError(f"{key} is {attrgetter(key)(job)!r}; must be {value!r} for runs of Stable-Baselines3")
    learner, num_envs = job.learner, job.environment.num_envs * num_ranks
    return {
        "environment": job.environment.id,
        "num_envs": num_envs,
        "total_env_steps": job.total_env_steps,
        "seed": job.seed,
        "reward_scale": learner.reward_scale,
        "is_rate_falling": learner.learning_rate_schedule == "linear",
        "options": {
            "learning_rate": learner.scaled_learning_rate(num_envs),
            "policy_kwargs": {"net_arch": list(job.network.hidden_sizes)},
            **{name: attrgetter(key)(job) for key, name in _ARGUMENTS.items()},
        },
    }


def train_with_sb3(python: Path, job: Job, num_ranks: int) -> tuple[Episodes, dict[str, Any]]:
    """Train a job with the simulators of all ranks.

    Returns:
        The episodes, and attributes for the record.
    """
    command = [str(python), str(SB3_PROGRAM), json.dumps(translate_job(job, num_ranks))]
    (trained,) = run_program(command, max(_MIN_TIMEOUT_S, job.total_env_steps / _MIN_STEPS_PER_S))
    returns, env_steps = (np.array(trained[name], np.float64) for name in ("returns", "env_steps"))
    about = {
        "num_ranks": 1,
        "effective_step": float("nan"),
        "stable_baselines3_version": trained["version"],
        "duration_s": trained["duration_s"],
    }
    return Episodes(np.full(len(returns), np.nan), env_steps, returns), about
