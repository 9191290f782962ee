"""Creates the environment of a run as its policy saw it."""

import logging
from pathlib import Path
from typing import Any

from galampi.analysis.steps_and_times import total
from galampi.environments.find_players import is_batched
from galampi.environments.make_env import make_environment, make_vector_environment
from galampi.environments.wrapper_chain import write_job_env_steps
from galampi.errors import UserError, require_choice
from galampi.job import import_recorded_modules, parse_job
from galampi.results import open_run

log = logging.getLogger(__name__)


def make_env(run: Path | str, *, task: str | None = None, render_mode: str | None = None) -> Any:
    """Create the environment of a run as it was trained: with its arguments, wrappers and Atari preprocessing.

    The observations suit `load_policy` and `export --onnx-raw`, so they hold neither the task nor a controller's
    action. `"{simulator}"` is 0, and a curriculum is at the level of the run's last env step.

    Args:
        run: Folder of the run.
        task: Name of a task or held-out task. It is needed if the job has several tasks.
        render_mode: Render mode of gymnasium, such as "human".

    Returns:
        A `gymnasium.Env`; a `VectorEnv` if the job's environment is a vector environment or a multi-agent game.

    Raises:
        UserError: There is no such run or task, or the environment cannot be created in this process.
    """
    opened = open_run(run)
    job = parse_job(opened.job_toml, f"{opened.path}/job.h5")
    environment = job.with_held_out_tasks().with_environment(controller="", observe_task=False).environment
    names = environment.task_names
    if task is not None and not names:
        raise UserError(f"make_env: task is {task!r}; the run has no tasks")
    if task is not None or len(job.environment.tasks) > 1:
        require_choice("make_env: task", task or "", names)
    if environment.template_folder:
        raise UserError(f"make_env: {run} has an environment.template_folder, so it needs a process of its own")
    import_recorded_modules(job, opened.attributes.get("modules", ()), log.info)
    environment = environment.for_task(0 if task is None else names.index(task))
    if render_mode is not None:
        environment = environment.with_kwargs({"render_mode": render_mode})
    env = (make_vector_environment if is_batched(environment) else make_environment)(environment)
    write_job_env_steps(env, total(opened, "env_steps"))
    return env
