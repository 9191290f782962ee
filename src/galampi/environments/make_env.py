"""Creates one environment of a job: finds its id or class, fills in its arguments, and adds the wrappers."""

import copy
import importlib
import pickle
import sys
from contextlib import closing
from importlib.metadata import entry_points
from types import ModuleType
from typing import Any

import cloudpickle
import gymnasium as gym
from gymnasium.envs.registration import EnvSpec, load_env_creator
from gymnasium.vector import VectorEnv

from galampi.environments.api_checks import add_result_checks, is_number
from galampi.environments.backends import envpool_tasks
from galampi.environments.backends.atari import RESERVED_KWARGS, AtariWrapper
from galampi.environments.backends.players import Players, registered_game, registered_games
from galampi.environments.observe_task import observe_task
from galampi.environments.residual_action import CorrectedEnv, refusal
from galampi.errors import UserError
from galampi.job import EnvironmentSettings, did_you_mean, import_module
from galampi.job.environment_settings import NUMBER_PLACEHOLDER
from galampi.job.user_modules import explain_user_errors, import_object


def find_spec(environment_id: str) -> EnvSpec:
    """Return gymnasium's specification of an environment id, `module:id`, `module:Class` or `envpool/TASK`.

    Raise UserError if there is no such environment, or its package is missing.
    """
    if environment_id.startswith(envpool_tasks.PREFIX):
        return envpool_tasks.find_task(environment_id)
    module, _, name = environment_id.rpartition(":")
    if module:
        import_module(module, f"environment.id is {environment_id!r}; module {module!r}")
        if name not in gym.registry:
            found = getattr(sys.modules[module], name, None)
            if isinstance(found, type) and issubclass(found, VectorEnv):
                return EnvSpec(name, vector_entry_point=environment_id)
            if callable(found) or name in registered_games():
                return EnvSpec(name, entry_point=environment_id)
            _register_plugins(module)
    if name in gym.registry:
        return gym.registry[name]
    # ale-py's old ids are not supported.
    offered = [key for key, spec in gym.registry.items() if spec.namespace == "ALE" or not is_of_ale(spec)]
    problem = "no such environment"
    if module:
        classes = [key for key, value in vars(sys.modules[module]).items() if isinstance(value, type)]
        offered += [*classes, *registered_games()]
        problem = f"module {module!r} has no class {name!r} and registers {problem}"
    raise UserError(f"environment.id is {environment_id!r}; {problem}{did_you_mean(name, offered)}")


def is_of_ale(spec: EnvSpec) -> bool:
    """Return whether ale-py has registered an environment, under any of its ids."""
    return str(spec.entry_point).startswith("ale_py.")


def find_creator(environment_id: str) -> Any:
    """Return the class or function of `module:Name`, or of `module:id` in PettingZoo's registry."""
    module, _, name = environment_id.rpartition(":")
    return getattr(importlib.import_module(module), name, None) or registered_game(name)


def is_built_in(environment: EnvironmentSettings) -> bool:
    """Return whether environment and wrappers come with gymnasium or ale-py, and so are cheap and independent."""
    sources = [*(find_spec(task.id).entry_point for task in environment.each_task), *_additions(environment)]
    return all(str(source).startswith(("gymnasium.", "ale_py.")) for source in sources)


def _additions(environment: EnvironmentSettings) -> list[str]:
    """Return `module:Name` of the wrappers and of any controller."""
    return [*(entry.wrapper for entry in environment.wrappers_and_kwargs), *filter(None, [environment.controller])]


def environment_modules(environment: EnvironmentSettings) -> list[ModuleType]:
    """Return the imported modules that name or define the environment, its wrappers and its controller."""
    creators = {task.id: find_spec(task.id).entry_point for task in environment.each_task}
    references = [*creators, *map(str, creators.values()), *_additions(environment)]
    names = [getattr(create, "__module__", "") for create in creators.values()]
    names += [reference.rpartition(":")[0] for reference in references]
    return [sys.modules[name] for name in dict.fromkeys(names) if name in sys.modules]


def _register_plugins(module: str) -> None:
    """Register the environments that a package offers as plugins; gymnasium does not load them by itself."""
    for plugin in entry_points(group="gymnasium.envs"):
        if plugin.module.partition(".")[0] == module.partition(".")[0]:
            subject = f"environment.id: module {module!r} has the gymnasium plugin {plugin.value!r}, which raises"
            with explain_user_errors(subject):
                plugin.load()()


def dump_definitions(environment: EnvironmentSettings) -> bytes:
    """Pickle the definitions that a worker needs for the environment but cannot import.

    These are the `gym.register` entry, and the code of classes from a notebook or script, named
    `__main__:Class`. Raise UserError if they cannot be pickled.
    """
    ids = [task.id for task in environment.each_task]
    references = [*ids, *_additions(environment)]
    names = [name for module, _, name in (each.rpartition(":") for each in references) if module == "__main__"]
    main, specs = vars(sys.modules["__main__"]), {each: gym.registry[each] for each in ids if each in gym.registry}
    objects = {name: main[name] for name in names if name in main}
    subject = "environment.vectorization: 'sync' is required, because the environment cannot be pickled:"
    with explain_user_errors(subject):
        return bytes(cloudpickle.dumps((objects, specs)))


def load_definitions(content: bytes) -> None:
    """Add pickled definitions to this process."""
    objects, specs = pickle.loads(content)
    vars(sys.modules["__main__"]).update(objects)
    gym.registry.update(specs)


def make_environment(
    environment: EnvironmentSettings, number: int = 0, render_mode: str | None = None
) -> gym.Env[Any, Any]:
    """Create the environment of a job for simulator `number`; raise UserError if that fails."""
    environment = environment.for_simulator(number)
    spec = copy.copy(find_spec(environment.id))
    spec.order_enforce = False  # `Simulator` resets before it steps; the wrapper would only take time.
    kwargs = user_kwargs(environment, number)
    if render_mode is not None:
        kwargs["render_mode"] = render_mode
    max_steps = environment.max_episode_steps or None
    if environment.is_atari:
        if kwargs.get("continuous"):
            raise UserError("environment.kwargs.continuous is true; must be false: Atari games have discrete actions")
        for key in RESERVED_KWARGS.keys() & kwargs.keys():
            raise UserError(f"environment.kwargs.{key} cannot be set; use {RESERVED_KWARGS[key]}")
        # A step of this environment is one frame; `AtariWrapper` counts the steps.
        max_steps = None
        kwargs |= {
            "frameskip": 1,
            "max_num_frames_per_episode": 0,  # No limit of the emulator: `AtariWrapper` counts.
            "repeat_action_probability": environment.repeat_action_probability,
            "full_action_space": environment.full_action_space,
        }
    with explain_user_errors(f"{describe_id(environment)}, which cannot be made:"):
        made: gym.Env[Any, Any] = gym.make(spec, max_episode_steps=max_steps, disable_env_checker=True, **kwargs)
    if environment.is_atari:
        made = AtariWrapper(made, environment)
    else:
        add_result_checks(made.unwrapped)
    made = _add_wrappers(made, environment, number)
    return _add_task(CorrectedEnv(made, environment, number) if environment.controller else made, environment)


def make_vector_environment(
    environment: EnvironmentSettings, first_number: int = 0, num_threads: int = 1
) -> VectorEnv[Any, Any, Any]:
    """Create the games of a job, or its vector environment as `gym.make_vec` would; raise UserError if that fails.

    `first_number` is the number of its first simulator. Only envpool gets `num_threads`.
    """
    spec, subject = find_spec(environment.id), describe_id(environment)
    if environment.controller:
        raise refusal(environment, f"{environment.id} is a vector environment or a game; must be a gymnasium.Env")
    if spec.entry_point is not None:
        game = find_creator(environment.id)
        with explain_user_errors(f"{subject}, which cannot be made:"):
            games: VectorEnv[Any, Any, Any] = Players(
                lambda row: game(**user_kwargs(environment, first_number + row)),
                environment.num_envs,
                environment.max_episode_steps,
            )
        return _add_task(_add_wrappers(games, environment, first_number), environment)
    if "num_envs" in environment.kwargs:
        raise UserError("environment.kwargs.num_envs cannot be set; use environment.num_envs")
    kwargs = copy.deepcopy(spec.kwargs) | {"num_envs": environment.num_envs}
    if spec.max_episode_steps:
        kwargs.setdefault("max_episode_steps", spec.max_episode_steps)
    if environment.max_episode_steps:
        kwargs["max_episode_steps"] = environment.max_episode_steps
    create: Any = spec.vector_entry_point
    if create is envpool_tasks.EnvPool:
        kwargs["num_threads"] = min(num_threads, environment.num_envs)
    kwargs |= user_kwargs(environment, first_number)
    with explain_user_errors(f"{subject}, which cannot be made:"):
        made: Any = (create if callable(create) else load_env_creator(create))(**kwargs)
    made = _add_wrappers(made, environment, first_number)
    if not isinstance(made, VectorEnv):
        raise UserError(f"{subject}, which after wrapping is a {type(made).__name__}; must be a VectorEnv")
    for name in ("single_observation_space", "single_action_space"):
        if not isinstance(getattr(made, name, None), gym.Space):
            raise UserError(f"{subject}, which has no {name} of type gymnasium.Space")
    return _add_task(made, environment)


def describe_id(environment: EnvironmentSettings) -> str:
    """Return the start of a message about an environment or task that cannot be made."""
    return f"environment.id is {environment.id!r}{environment.title.removeprefix(environment.id)}"


def _add_task[Env](made: Env, environment: EnvironmentSettings) -> Env:
    return observe_task(made, *environment.observed_task) if environment.observed_task else made


def user_kwargs(environment: EnvironmentSettings, number: int) -> dict[str, Any]:
    """Return `environment.kwargs` for one simulator."""
    if "max_episode_steps" in environment.kwargs:
        raise UserError("environment.kwargs.max_episode_steps cannot be set; use environment.max_episode_steps")
    return dict(_fill_in_number(environment.kwargs, environment.given_number(number)))


def _add_wrappers[Env](made: Env, environment: EnvironmentSettings, number: int) -> Env:
    for entry in environment.wrappers_and_kwargs:
        subject = f"environment.wrappers names {entry.wrapper!r}"
        wrapper = import_object(entry.wrapper, subject)
        with explain_user_errors(f"{subject}, which cannot wrap {environment.id}:"):
            made = wrapper(made, **_fill_in_number(entry.kwargs, environment.given_number(number)))
    return made


def render_modes(environment: EnvironmentSettings) -> tuple[list[str], float]:
    """Return the render modes of an environment, and its frames per second."""
    with closing(make_environment(environment)) as env:
        rate: Any = env.metadata.get("render_fps")
        return env.metadata.get("render_modes") or [], float(rate) if is_number(rate) and rate > 0 else 30.0


def _fill_in_number(value: Any, number: int) -> Any:
    """Return arguments with the simulator's number filled in, and tuples as lists."""
    if isinstance(value, dict):
        return {key: _fill_in_number(each, number) for key, each in value.items()}
    if isinstance(value, tuple | list):
        return [_fill_in_number(each, number) for each in value]
    if value == NUMBER_PLACEHOLDER:
        return number
    return value.replace(NUMBER_PLACEHOLDER, str(number)) if isinstance(value, str) else value
