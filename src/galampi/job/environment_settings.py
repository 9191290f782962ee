"""The table `environment` of a job, with its wrappers and tasks."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import Field, model_validator

from galampi.job.section import Auto, Reference, Section, Tag

NUMBER_PLACEHOLDER = "{simulator}"
"""Text in the arguments of an environment or wrapper that is replaced by the simulator's number."""


class Wrapper(Section):
    """An entry of `environment.wrappers`: a gymnasium wrapper and its arguments."""

    wrapper: Reference
    kwargs: dict[str, Any] = {}


class Task(Section):
    """An entry of `environment.tasks` or `evaluation.tasks`: the job's environment with another id or arguments."""

    name: str = ""
    id: str = ""
    kwargs: dict[str, Any] = {}


def name_tasks(tasks: Sequence[Task], prefix: str) -> tuple[str, ...]:
    """Return the name of each task. The default is its id if no other task has that, or else PREFIX-INDEX."""
    num_tasks = Counter(task.id for task in tasks)
    return tuple(
        task.name or (task.id if task.id and num_tasks[task.id] == 1 else f"{prefix}-{index}")
        for index, task in enumerate(tasks)
    )


def check_tasks(environment: EnvironmentSettings, tasks: Sequence[Task], names: Sequence[str]) -> None:
    """Raise ValueError for a bad name, or for a task of another kind than the environment."""
    for name, num_tasks in Counter(names).items():
        if num_tasks > 1:
            raise ValueError(f"two tasks have the name {name!r}; each must have its own")
        if name != name.strip() or len(name) > 60 or not name.isprintable():
            raise ValueError(f"a task has the name {name!r}; must be up to 60 characters, without spaces around them")
    for task in tasks:
        if task.id and _is_atari(task.id) != environment.is_atari:
            raise ValueError(
                f"a task has the id {task.id!r}, and environment.id is {environment.id!r}; both or neither must be "
                "Atari games"
            )


def _merge(old: Any, new: Any) -> Any:
    """Return `new`; if both are tables, with the entries of `old` that it lacks, at any depth."""
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return new
    return old | {key: _merge(old.get(key), value) for key, value in new.items()}


def _is_atari(environment_id: str) -> bool:
    return environment_id.rpartition(":")[2].startswith("ALE/")


class EnvironmentSettings(Section):
    """The environment and how each rank simulates it."""

    # Machado et al. 2018, arXiv 1709.06009. The defaults are those of Mnih et al. 2016.
    presets = {
        "machado": {
            "frame_skip": 5,
            "repeat_action_probability": 0.25,
            "max_noops": 0,
            "max_episode_frames": 18_000,
            "full_action_space": True,
        }
    }

    id: Annotated[str, Tag.TASK] = ""
    """The environment: a gymnasium id such as CartPole-v1, or your own class as 'module:Class'. 'module:id' imports a
    module before it looks up the id, and 'envpool/TASK' names a task of envpool."""
    num_envs: Annotated[int, Tag.RESUMABLE] = Field(16, ge=1, le=65_536)
    """Number of simulators (instances of the environment) on each rank."""
    kwargs: Annotated[dict[str, Any], Tag.TASK] = {}
    """Arguments of the environment. The text '{simulator}' becomes a number that is unique to each instance,
    for ports and files."""
    tasks: Annotated[tuple[Task, ...], Tag.TASK] = ()
    """Tasks that one policy learns together. Each has an optional name, and kwargs or an id that differ from those
    above. All must have equal spaces."""
    task_placement: Literal["mixed", "by-rank"] = "mixed"
    """mixed: every rank gets the same mixture of the tasks, as far as its simulators allow; by-rank: each rank gets its
    own tasks."""
    observe_task: Annotated[bool, Tag.POLICY] = False
    """Let the policy observe which task it is in, under the key 'task' of its observation."""
    wrappers: Annotated[tuple[Reference | Wrapper, ...], Tag.TASK] = ()
    """Gymnasium wrappers around each instance, or around a vector environment; innermost first."""
    controller: Annotated[Literal[""] | Reference, Tag.POLICY] = ""
    """'module:Name' of a controller of your own, such as a PID. A residual policy learns what to add to its actions."""
    controller_kwargs: Annotated[dict[str, Any], Tag.POLICY] = {}
    """Arguments of the controller, such as its gains. A class gets them when it is created, a function in each call."""
    controller_authority: Annotated[float, Tag.POLICY] = Field(0.25, gt=0, le=2)
    """Maximum that the residual policy adds to the controller's action, as a share of half the range of the action."""
    action_mask: Annotated[str, Tag.POLICY] = ""
    """Key of the observation that holds the mask of allowed actions [info['action_mask'], if present]."""
    detect_action_masks: Annotated[bool, Tag.POLICY] = True
    """Where the info has no mask, use a method action_masks() or the key 'action_mask' of the observation."""
    max_episode_steps: int = Field(0, ge=0)
    """Truncate episodes after this many env steps; 0 uses the limit of the environment."""
    vectorization: Annotated[Literal["auto", "sync", "async"], Tag.RESUMABLE] = "auto"
    """Step the instances in the process of the rank (sync) or in worker processes (async); auto: async if slow."""
    num_workers: Annotated[int, Tag.RESUMABLE] = Field(0, ge=-1, le=65_536)
    """Worker processes of each rank; -1: one per core; 0: the same, but one per instance (up to 64) if steps mostly
    wait instead of computing."""
    own_process: Annotated[bool | Auto, Tag.RESUMABLE] = "auto"
    """Give each instance a process of its own, as solvers with global state or MPI need; auto: if a check at the start
    finds that they need it."""
    template_folder: Annotated[str, Tag.TASK, Tag.RESUMABLE] = ""
    """Folder with the input files of your solver. Each simulator then runs in a process of its own, in its own copy of
    this folder."""
    scratch_folder: Annotated[str, Tag.RESUMABLE] = ""
    """Folder for the copies of template_folder and their logs, such as '$TMPDIR' on each node [the run folder]."""
    step_timeout_s: Annotated[float, Tag.RESUMABLE] = Field(0.0, ge=0, le=1e7)
    """Restart an instance, in a worker process, if a step or reset takes longer; 0: only warn of one that hangs."""
    max_failures: Annotated[Annotated[int, Field(ge=0)] | Auto, Tag.RESUMABLE] = "auto"
    """Restart failed environment instances at most this many times per rank; then the job fails. auto: any number of
    times, but each at most 10 times in a row."""
    allow_changed_code: Annotated[bool, Tag.RESUMABLE] = False
    """Keep the earlier env steps of a resume or of learner.transitions_from, although a module or a data file of the
    environment has changed. This holds for one start; the run does not store it."""
    scale_actions: Annotated[bool, Tag.POLICY] = True
    """Map the range [-1, 1] of the policy to the bounds of each continuous action whose two bounds are finite. Other
    continuous actions are only clipped to their bounds; with false, all are."""
    preset: Annotated[Literal["mnih", "machado"], Tag.TASK] = "mnih"
    """Defaults of the other Atari settings: those of Mnih et al. 2016, or of Machado et al. 2018 (Atari)."""
    frame_skip: Annotated[int, Tag.TASK] = Field(4, ge=1, le=60)
    """Repeat each action for this many emulator frames (Atari)."""
    repeat_action_probability: Annotated[float, Tag.TASK] = Field(0.0, ge=0, le=1)
    """Probability that the emulator repeats the previous action, known as sticky actions (Atari)."""
    max_noops: int = Field(30, ge=0, le=1000)
    """Start each episode with a random number of no-op actions, fewer than this (Atari)."""
    press_fire: bool | Auto = "auto"
    """Press FIRE at the start of a game, and in evaluations after a lost life; auto: with preset mnih (Atari)."""
    max_episode_frames: int = Field(108_000, ge=1, lt=1 << 31)
    """Truncate episodes after this many emulator frames (Atari)."""
    full_action_space: Annotated[bool, Tag.POLICY] = False
    """Use all 18 joystick actions instead of the ones that the game needs (Atari)."""
    image_size: Annotated[int, Tag.POLICY] = Field(84, ge=8, le=1024)
    """Height and width of the observed image in pixels (Atari)."""
    grayscale: Annotated[bool, Tag.POLICY] = True
    """Observe grayscale images instead of colour images (Atari)."""
    frame_stack: Annotated[int, Tag.POLICY] = Field(4, ge=1, le=64)
    """Number of successive images in one observation, newest last (Atari)."""
    frame_padding: Annotated[Literal["first", "zeros"], Tag.POLICY] = "first"
    """Fill the stack at the start of a game with its first frame or with zeros; the default is zeros if images are not
    centred (Atari)."""

    _run_folder: Path | None = None
    _placed_tasks: dict[int, int] = {}
    _given_numbers: dict[int, int] = {}
    _evaluates_own_numbers: bool = False
    _task: tuple[int, tuple[Task, ...]] | None = None

    @model_validator(mode="before")
    @classmethod
    def _take_id_of_tasks(cls, given: Any) -> Any:
        """Let a job leave out its id if every task has one."""
        tasks = given.get("tasks") if isinstance(given, dict) else None
        has_ids = isinstance(tasks, tuple) and all(isinstance(task, dict) and "id" in task for task in tasks)
        return {"id": tasks[0]["id"]} | given if tasks and has_ids else given

    @model_validator(mode="after")
    def _check_own_tasks(self) -> Self:
        check_tasks(self, self.tasks, self.task_names)
        return self

    @property
    def task_names(self) -> tuple[str, ...]:
        """Name of each task; none in a job without tasks."""
        return name_tasks(self.tasks, "task")

    @property
    def observed_task(self) -> tuple[int, int] | None:
        """Index of the task and number of all tasks, in the result of `for_task`, if the policy observes its task."""
        return (self._task[0], len(self._task[1])) if self._task and self.observe_task else None

    @property
    def title(self) -> str:
        """The id for messages; in the result of `for_task`, with the name of the task."""
        return f"{self.id} (task {name_tasks(self._task[1], 'task')[self._task[0]]!r})" if self._task else self.id

    @property
    def each_task(self) -> list[Self]:
        """Settings of each task; these settings alone in a job without tasks."""
        return [self.for_task(index) for index in range(len(self.tasks) or 1)]

    def for_task(self, index: int) -> Self:
        """Return the settings of one task, which have its id and kwargs, and no `tasks`."""
        if not self.tasks:
            return self
        task = self.tasks[index]
        own = self.model_copy(
            update={"id": task.id or self.id, "kwargs": _merge(self.kwargs, task.kwargs), "tasks": ()}
        )
        own._task = index, self.tasks
        return own

    def with_placed_tasks(self, tasks: Sequence[int], first_number: int) -> Self:
        """Return the settings in which the simulators from `first_number` on have these tasks."""
        placed = self.model_copy()
        placed._placed_tasks = dict(enumerate(tasks, first_number))
        return placed

    def for_simulator(self, number: int) -> Self:
        """Return the settings of a simulator's task."""
        return self.for_task(self.task_of(number))

    def task_of(self, number: int) -> int:
        """Return the task of a simulator. Simulators without a placed task, as in a trial, take the tasks in turn."""
        return self._placed_tasks.get(number, number % (len(self.tasks) or 1))

    def with_numbers(self, numbers: Sequence[int]) -> Self:
        """Return the settings in which the simulators from `numbers[0]` on are given these numbers instead."""
        numbered = self.model_copy()
        numbered._given_numbers = dict(enumerate(numbers, numbers[0]))
        return numbered

    def given_number(self, number: int) -> int:
        """Return the number that takes the place of `"{simulator}"` in the arguments of a simulator."""
        return self._given_numbers.get(number, number)

    def with_own_numbers_in_evaluations(self) -> Self:
        """Return the settings with `evaluates_own_numbers`. It is not stored: each start finds it out."""
        copy = self.model_copy()
        copy._evaluates_own_numbers = True
        return copy

    @property
    def evaluates_own_numbers(self) -> bool:
        """Whether evaluations during training use the numbers of the simulators that train, and not later ones."""
        return self._evaluates_own_numbers

    @property
    def run_folder(self) -> Path | None:
        """Folder of the run, if simulators have working folders; see `Job.in_run`. It is not stored: runs may move."""
        return self._run_folder

    @property
    def has_own_process(self) -> bool:
        """Whether each simulator, or each multi-agent game, runs alone in a worker."""
        return self.own_process is True or bool(self.template_folder)

    @property
    def requires_workers(self) -> bool:
        """Whether simulators run in workers, however fast they are."""
        is_implied = self.vectorization == "auto" and (self.num_workers > 0 or self.step_timeout_s > 0)
        return self.has_own_process or self.vectorization == "async" or is_implied

    @property
    def is_atari(self) -> bool:
        """Whether the environment is an Atari game of ale-py."""
        return _is_atari(self.id)

    @property
    def is_numbered(self) -> bool:
        """Whether simulators get their numbers as arguments, and so may differ."""
        entries: list[Task | Wrapper] = [*self.tasks, *self.wrappers_and_kwargs]
        return NUMBER_PLACEHOLDER in repr([self.kwargs, *(entry.kwargs for entry in entries)])

    @property
    def presses_fire(self) -> bool:
        """Whether galampi presses FIRE for the policy."""
        return self.preset == "mnih" if self.press_fire == "auto" else self.press_fire

    @property
    def wrappers_and_kwargs(self) -> tuple[Wrapper, ...]:
        """Wrappers with their arguments, innermost first."""
        return tuple(entry if isinstance(entry, Wrapper) else Wrapper(wrapper=entry) for entry in self.wrappers)

    def with_kwargs(self, kwargs: dict[str, Any]) -> Self:
        """Return the settings with some arguments added or replaced, also within tables and tasks."""
        tasks = tuple(task.model_copy(update={"kwargs": _merge(task.kwargs, kwargs)}) for task in self.tasks)
        return self.model_copy(update={"kwargs": _merge(self.kwargs, kwargs), "tasks": tasks})


ATARI_FIELDS = tuple(EnvironmentSettings.model_fields)[tuple(EnvironmentSettings.model_fields).index("preset") :]
"""Names of the settings that only Atari games have."""
