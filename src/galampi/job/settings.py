"""The settings of a job with their defaults and ranges. The docstring below a field is its text in the help.

The table `learner` is not here: each learner has its own settings; see `learner_settings.py`.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, NewType, Self, cast

from pydantic import (
    AfterValidator,
    ConfigDict,
    Field,
    SerializeAsAny,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)
from pydantic.fields import FieldInfo

from galampi.job.learner_settings import LearnerSettings, RolloutPlan, all_settings_classes, settings_class
from galampi.job.method_traits import TRAITS, Traits
from galampi.job.section import Auto, Reference, Section, Tag

NUMBER_PLACEHOLDER = "{simulator}"
"""Text in the arguments of an environment or wrapper that is replaced by the simulator's number."""
_ONLY_TASK = "training"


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
    ids = [task.id for task in tasks]
    return tuple(
        task.name or (task.id if task.id and ids.count(task.id) == 1 else f"{prefix}-{index}")
        for index, task in enumerate(tasks)
    )


def _check_tasks(environment: "EnvironmentSettings", tasks: Sequence[Task], names: Sequence[str]) -> None:
    for name in names:
        if names.count(name) > 1:
            raise ValueError(f"two tasks have the name {name!r}; each must have its own")
        if name != name.strip() or len(name) > 60 or not name.isprintable():
            raise ValueError(f"a task has the name {name!r}; must be up to 60 characters, without spaces around them")
    for task in tasks:
        if task.id and _is_atari(task.id) != environment.is_atari:
            raise ValueError(
                f"a task has the id {task.id!r}, and environment.id is {environment.id!r}; both or neither must be "
                "Atari games"
            )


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

    id: Annotated[str, Tag.TASK] = "ALE/KungFuMaster-v5"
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
    """Keep the earlier env steps of a resume or of learner.transitions_from, although a module of the environment has
    changed. This holds for one start; the run does not store it."""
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
    _task: tuple[int, tuple[str, ...]] | None = None

    @model_validator(mode="before")
    @classmethod
    def _take_id_of_tasks(cls, given: Any) -> Any:
        """Let a job leave out its id if every task has one."""
        tasks = given.get("tasks") if isinstance(given, dict) else None
        has_ids = isinstance(tasks, tuple) and all(isinstance(task, dict) and "id" in task for task in tasks)
        return {"id": tasks[0]["id"]} | given if tasks and has_ids else given

    @model_validator(mode="after")
    def _check_own_tasks(self) -> Self:
        _check_tasks(self, self.tasks, self.task_names)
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
        return f"{self.id} (task {self._task[1][self._task[0]]!r})" if self._task else self.id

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
        own._task = index, self.task_names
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


ATARI_FIELDS = tuple(EnvironmentSettings.model_fields)[tuple(EnvironmentSettings.model_fields).index("preset") :]
"""Names of the settings that only Atari games have."""


class NetworkSettings(Section):
    """The neural network of the policy and the value function."""

    kind: Literal["auto", "cnn", "cnn-small", "cnn-lean", "cnn-narrow", "cnn-tiny", "mlp"] | Reference = "auto"
    """auto: a cnn for images, an mlp for other observations. cnn has layers of 32-64-64-512, cnn-small 32-64-32-512,
    cnn-lean 32-64-32-192, cnn-narrow 16-32-32-256, cnn-tiny 16-128 (images below 36 x 36), mlp those of hidden_sizes.
    'module:Name' is a torch module of your own. For A2C on Atari, the default is cnn-lean."""
    kwargs: dict[str, Any] = {}
    """Arguments of your own torch module."""
    separate: bool | Auto = "auto"
    """Separate networks for policy and value; auto: with critic_keys, or unless observations contain images."""
    critic_keys: tuple[str, ...] = ()
    """Keys of a Dict observation that only the critic gets (asymmetric critic), such as ["truth", "arm.forces"]."""
    hidden_sizes: Annotated[tuple[Annotated[int, Field(ge=1, le=65_536)], ...], Field(max_length=16)] = (64, 64)
    """Sizes of the hidden layers of an mlp."""
    recurrent: Literal["none", "gru", "lstm"] = "none"
    """Recurrent layer before the policy and value heads."""
    recurrent_size: int = Field(128, ge=1, le=65_536)
    """Size of the recurrent layer."""
    distribution: Literal[""] | Reference = ""
    """'module:Name' of a torch module of your own that gives the distribution of actions [categorical or normal]."""
    distribution_kwargs: dict[str, Any] = {}
    """Arguments of your own distribution."""


class GossipSettings(Section):
    """The exchange of parameters between ranks. A user's method has further keys, which its `Settings` check."""

    model_config = ConfigDict(extra="allow")

    method: Literal["push-sum", "gala", "allreduce", "none"] | Reference = "push-sum"
    """push-sum: asynchronous gossip; gala: Algorithm 1 of the GALA paper; allreduce: average gradients; none; or
    'module:Name' of a method of your own."""
    topology: Annotated[Literal["exponential", "ring", "complete"] | Reference, Tag.RESUMABLE] = "exponential"
    """Communication graph of the ranks, or 'module:name' of a function from their number to each rank's out-peers."""
    peers: Annotated[Literal["rotate", "all"], Tag.RESUMABLE] = "rotate"
    """Send to one out-peer per optimizer step in turn, or to all of them."""
    every: Annotated[int, Tag.RESUMABLE] = Field(1, ge=1, lt=1 << 31)
    """Number of optimizer steps from one message to the next."""
    repeatable: Annotated[bool, Tag.RESUMABLE] = False
    """Make the run reproducible from its seed: each optimizer step waits for the messages of the step before."""
    match_allreduce: bool = True
    """Learn as allreduce does at the same learning rate: scale steps, and share the optimizer's momentum."""
    weight_floor: Annotated[float, Tag.RESUMABLE] = Field(1 / 16, ge=0, lt=1)
    """Minimum push-sum weight of a rank; a rank skips a message that would leave it less."""
    message: Annotated[Literal["full", "bfloat16", "int8"], Tag.RESUMABLE] = "full"
    """Send parameters as float32, or compress their changes to bfloat16 (half the size) or int8 (a quarter). The
    optimizer's moments, up to two thirds of a message, are not compressed."""
    delay_updates: Annotated[int, Tag.RESUMABLE] = Field(0, ge=0)
    """Delay received messages by this many updates, to study stale messages. Ranks send as many as without a delay."""
    drop_probability: Annotated[float, Tag.RESUMABLE] = Field(0.0, ge=0, lt=1)
    """Drop each message with this probability, to study a lossy network. The sender keeps its push-sum weight."""
    share_transitions: bool = True
    """Let ranks learn from each other's transitions (off-policy learners). With false, or with gossip.local, no
    message holds any, and a resume gives a rank only its own, or those of its own tasks."""
    local: tuple[str, ...] = ()
    """Parameters that each rank keeps for its own task, and that no method averages, by names with wildcards:
    ["policy", "value"] are the heads."""
    silent_after_s: Annotated[float, Tag.NEUTRAL] = Field(60.0, gt=0)
    """Seconds without a heartbeat after which a rank counts as silent; the end of a job does not wait for it."""

    @property
    def shares_transitions(self) -> bool:
        """Whether transitions may reach other ranks. Local parameters must learn from their own task alone."""
        return self.share_transitions and not self.local and self.traits.one_policy

    @property
    def relays_transitions(self) -> bool:
        """Whether messages carry the transitions of an off-policy learner, so that each rank has all."""
        return self.shares_transitions and self.traits.gossips

    @model_validator(mode="after")
    def _refuse_unknown_keys(self) -> Self:
        for name, value in () if self.is_own else self.own_settings.items():
            raise ValidationError.from_exception_data("", [{"type": "extra_forbidden", "loc": (name,), "input": value}])
        return self

    @property
    def is_own(self) -> bool:
        """Whether the method is a class of the user."""
        return self.method not in TRAITS

    @property
    def own_settings(self) -> dict[str, Any]:
        """Settings of a user's method. Once it has been imported, they include its `traits`."""
        return self.model_extra or {}

    @property
    def traits(self) -> Traits:
        """Properties of the method; the defaults for a user's method that has not been imported."""
        stored = self.own_settings.get("traits")
        known = {name: bool(stored.get(name)) for name in Traits._fields} if isinstance(stored, dict) else {}
        return TRAITS.get(self.method) or Traits(**known)

    @property
    def matches_allreduce(self) -> bool:
        """Whether ranks average parameters, and scale their steps to those of allreduce."""
        return self.match_allreduce and self.traits.gossips


class CheckpointSettings(Section):
    """Checkpoints during training."""

    every_updates: int = Field(5000, ge=1)
    """Maximum number of updates between two checkpoints of a rank."""
    every_s: float = Field(300.0, gt=0)
    """Seconds after which a rank saves a checkpoint, at the end of its next update; the first comes after a tenth of
    this."""
    keep_every_updates: int = Field(0, ge=0)
    """Updates between two checkpoints that are kept for evaluate --checkpoint; 0 keeps only the newest checkpoint."""


class EvaluationSettings(Section):
    """Evaluations during training, in a process beside rank 0. They decide the best policy and stop_at_return."""

    every_env_steps: int = Field(0, ge=0, lt=1 << 63)
    """Evaluate the policy during training, each time that all ranks together have taken this many env steps; 0: never.
    An evaluation waits for the previous one to end."""
    num_episodes: int = Field(10, ge=1, le=1_000_000)
    """Episodes of each evaluation, for each task; all evaluations of a run play the same ones."""
    actions: Literal["sample", "greedy"] = "sample"
    """sample: stochastic actions, as in training; greedy: deterministic actions, the most probable ones. With
    environment.controller, the default is greedy."""
    kwargs: dict[str, Any] = {}
    """Arguments of the environment that differ from environment.kwargs, such as held-out levels."""
    tasks: tuple[Task, ...] = ()
    """Held-out tasks, written as environment.tasks are. These evaluations and the command evaluate play them too, and
    show them apart; they never choose the best policy."""
    against: tuple[str, ...] = ()
    """Baselines of the command evaluate: zero, random, the folder of a run, or a controller as 'module:Name' or, with
    arguments, as 'module:Name { gain = 2 }'."""

    @property
    def task_names(self) -> tuple[str, ...]:
        """Name of each held-out task."""
        return name_tasks(self.tasks, "held-out")


class RecordSettings(Section):
    """Recorded statistics."""

    every_updates: Annotated[int, Tag.NEUTRAL] = Field(1, ge=1, lt=1 << 63)
    """Updates between two rows of recorded statistics."""
    sketch_every_s: Annotated[float, Tag.NEUTRAL] = Field(2.0, gt=0)
    """Seconds between two parameter sketches, from which distances between ranks are estimated."""
    sketch_size: int = Field(1024, ge=16, le=1 << 20)
    """Number of values in a sketch; distances have a relative error of about sqrt(1 / (2 size))."""


def _check_name(name: str) -> str:
    if not name.strip() or len(name) > 200 or "/" in name or "\0" in name or name in (".", ".."):
        raise ValueError("must be 1 to 200 characters without '/'")
    return name


class Job(Section):
    """All settings of a run."""

    name: Annotated[str, AfterValidator(_check_name), Tag.NEUTRAL] = "default"
    """Name of the job, used for the run folder unless --out is given."""
    seed: int = Field(1, ge=0, lt=1 << 31)
    """Random seed of parameters, actions and environments."""
    total_env_steps: Annotated[int, Tag.NEUTRAL] = Field(250_000, ge=1, lt=1 << 63)
    """Train for this many env steps, counted over all ranks. One env step is one action in one simulator.
    Several ranks may exceed it by a few rollouts."""
    max_time_s: Annotated[float, Tag.NEUTRAL] = Field(0.0, ge=0)
    """Stop training after this many seconds; 0 for no limit. Schedules follow total_env_steps, not this limit."""
    stop_at_return: Annotated[float, Tag.RESUMABLE] = math.inf
    """Stop once the mean return of rank 0's last 100 episodes reaches this, also after the episodes in progress have
    ended; of all ranks if '{simulator}' numbers the instances. With evaluations: an evaluation that reaches this
    plays on to 100 episodes, whose mean decides. With tasks: the mean over the tasks' means."""
    device: Annotated[Literal["auto", "cpu", "cuda"], Tag.NEUTRAL] = "auto"
    """Device of the network; auto: a GPU if there is one, except for a small mlp, which is faster on a CPU."""
    precision: Annotated[Literal["auto", "float32", "bfloat16"], Tag.RESUMABLE] = "auto"
    """Number format of the computation; auto: bfloat16 for cnn, cnn-small and cnn-lean if faster. Parameters are
    float32."""
    modules_folder: Annotated[str, Tag.NEUTRAL] = ""
    """Folder that is searched first for modules of your own [folder of the job file]."""
    environment: EnvironmentSettings = EnvironmentSettings()
    learner: SerializeAsAny[LearnerSettings] = Field(default={}, validate_default=True)
    network: Annotated[NetworkSettings, Tag.POLICY] = NetworkSettings()
    gossip: GossipSettings = GossipSettings()
    checkpoint: Annotated[CheckpointSettings, Tag.NEUTRAL] = CheckpointSettings()
    evaluation: Annotated[EvaluationSettings, Tag.NEUTRAL] = EvaluationSettings()
    record: RecordSettings = RecordSettings()

    @field_validator("learner", mode="before")
    @classmethod
    def _choose_learner(cls, given: Any) -> Any:
        return settings_class(given).model_validate(given) if isinstance(given, dict) else given

    @field_validator("evaluation")
    @classmethod
    def _check_held_out_tasks(cls, evaluation: EvaluationSettings, info: ValidationInfo) -> EvaluationSettings:
        if evaluation.tasks and (environment := info.data.get("environment")):
            _check_tasks(
                environment, evaluation.tasks, (environment.task_names or (_ONLY_TASK,)) + evaluation.task_names
            )
            if environment.observe_task:
                raise ValueError(
                    "a policy that observes its task has no input for a held-out one; remove evaluation.tasks or "
                    "environment.observe_task"
                )
        return evaluation

    @model_validator(mode="wrap")
    @classmethod
    def _pad_plain_frames_with_zeros(cls, given: Any, validate: Callable[[Any], Self]) -> Self:
        """Pad as published, except if images are centred: a black frame is then 30 times a usual input of Pong."""
        job = validate(given)
        environment = job.environment
        if environment.is_atari and not job.centers_images and "frame_padding" not in environment.model_fields_set:
            job.__dict__["environment"] = environment.model_copy(update={"frame_padding": "zeros"})
            job.environment.model_fields_set.remove("frame_padding")
        return job

    @model_validator(mode="after")
    def _evaluate_corrections_greedily(self) -> Self:
        """Evaluate a residual policy as it will be used; the verdict then needs no further episodes without noise."""
        given = self.evaluation
        if self.environment.controller and given.every_env_steps and "actions" not in given.model_fields_set:
            self.__dict__["evaluation"] = given.model_copy(update={"actions": "greedy"})
            self.evaluation.model_fields_set.remove("actions")
        return self

    def with_environment(self, **settings: Any) -> "Job":
        """Return the job with some settings of its environment replaced."""
        return self.model_copy(update={"environment": self.environment.model_copy(update=settings)})

    def with_learner(self, **settings: Any) -> Self:
        """Return the job with some settings of its learner replaced."""
        return self.model_copy(update={"learner": self.learner.model_copy(update=settings)})

    def with_environment_kwargs(self, kwargs: dict[str, Any]) -> "Job":
        """Return the job with some arguments of its environment added or replaced, also within tables and tasks."""
        environment = self.environment
        tasks = tuple(task.model_copy(update={"kwargs": _merge(task.kwargs, kwargs)}) for task in environment.tasks)
        return self.with_environment(kwargs=_merge(environment.kwargs, kwargs), tasks=tasks)

    def with_held_out_tasks(self) -> "Job":
        """Return the job with its held-out tasks after those of its environment, which alone is the task `training`."""
        if not self.evaluation.tasks:
            return self
        tasks = *(self.environment.tasks or [Task()]), *self.evaluation.tasks
        names = *(self.environment.task_names or [_ONLY_TASK]), *self.evaluation.task_names
        named = (task.model_copy(update={"name": name}) for task, name in zip(tasks, names, strict=True))
        return self.with_environment(tasks=tuple(named))

    def with_modules_folder(self, folder: Path) -> "Job":
        """Return the job after its modules have moved; a template within their folder has moved with them."""
        job, template = self, Path(self.environment.template_folder)
        if self.modules_folder and template.is_relative_to(self.modules_folder):
            job = job.with_environment(template_folder=str(folder / template.relative_to(self.modules_folder)))
        return job.model_copy(update={"modules_folder": str(folder)})

    def in_run(self, folder: Path) -> "Job":
        """Return the job with the working folders of its simulators assigned to a run."""
        if not self.environment.template_folder:
            return self
        job = self.with_environment()
        job.environment._run_folder = folder.absolute()
        return job

    @property
    def for_playing(self) -> "Job":
        """The job without the modules that only training needs, for `import_modules`."""
        job = self.model_copy(update={"gossip": GossipSettings()})
        return job.with_learner(**dict.fromkeys(self.learner.modules, ""))

    @property
    def for_trial(self) -> "Job":
        """The job for a short trial, which must reach its first optimizer step."""
        return self.with_learner(**self.learner.in_trial)

    @property
    def rollouts(self) -> RolloutPlan:
        """The rollouts that the learner asks for."""
        return self.learner.plan_rollouts(self)

    @property
    def clips_rewards(self) -> bool:
        """Whether rewards are clipped to [-1, 1]."""
        setting = self.learner.preprocessing.clip_rewards
        return self.environment.is_atari if setting == "auto" else setting

    @property
    def normalizes_returns(self) -> bool:
        """Whether rewards are divided by the standard deviation of the returns."""
        setting = self.learner.normalize_returns
        return not self.clips_rewards and self.learner.preprocessing.reward_scale == 1 if setting == "auto" else setting

    @property
    def centers_rewards(self) -> bool:
        """Whether the mean reward is subtracted."""
        setting = self.learner.center_rewards
        return self.normalizes_returns and (not self.environment.is_atari if setting == "auto" else setting)

    @property
    def centers_images(self) -> bool:
        """Whether the mean image is subtracted from large images."""
        setting = self.learner.preprocessing.center_images
        return ":" not in self.network.kind if setting == "auto" else setting

    def rollout_length_after(self, env_steps: int, num_ranks: int) -> int:
        """Return the rollout length after some env steps of all ranks; see `learner.rollout_doublings`."""
        return self.rollouts.length_after(env_steps // (num_ranks * self.environment.num_envs))

    def num_simulators(self, num_ranks: int) -> int:
        """Return the number of simulators that one policy learns from: all, or one rank's if ranks do not exchange."""
        return self.environment.num_envs * (num_ranks if self.gossip.traits.one_policy else 1)


ResolvedJob = NewType("ResolvedJob", Job)
"""A job whose learner has chosen the defaults that depend on the simulators. Runs train and store such jobs."""


def _merge(old: Any, new: Any) -> Any:
    """Return `new`; if both are tables, with the entries of `old` that it lacks, at any depth."""
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return new
    return old | {key: _merge(old.get(key), value) for key, value in new.items()}


def take_stored_settings(job: Job, stored: Job, keys: Sequence[str] = ("",)) -> Job:
    """Return a job with the settings of a stored run whose dotted keys begin with `keys`; given settings stay."""
    if job.learner.preset == "auto" and "learner.preset".startswith(tuple(keys)):
        # A run stores the preset that `auto` has chosen, or that its command line gave.
        kind = type(stored.learner)
        given = job.learner.model_dump(include=set(kind.model_fields), exclude_unset=True)
        job = job.model_copy(update={"learner": kind.model_validate(given | {"preset": stored.learner.preset})})

    def take(own: Any, before: Section, prefix: str) -> Any:
        update = {}
        for name, value in before:
            if isinstance(value, Section):
                update[name] = take(getattr(own, name), value, f"{name}.")
            elif (prefix + name).startswith(tuple(keys)) and name not in own.model_fields_set:
                update[name] = value
        # Another learner takes only the settings that it has too.
        is_same = type(own) is type(before)
        return own.model_copy(update={name: update[name] for name in update if is_same or hasattr(own, name)})

    return cast(Job, take(job, stored, ""))


def tagged_settings(tags: Tag, learner: type[LearnerSettings] = LearnerSettings) -> tuple[str, ...]:
    """Return the dotted keys of the settings that have one of some tags, or whose table has."""
    return tuple(
        key
        for key, field in setting_fields(learner)
        if any(each in field.metadata + Job.model_fields[key.partition(".")[0]].metadata for each in tags)
    )


def is_among(key: str, settings: Sequence[str]) -> bool:
    """Whether a dotted key is one of some settings, or lies within one of them, as `environment.kwargs.mass` does."""
    return any(f"{key}.".startswith(f"{each}.") for each in settings)


def changed_settings(old: Job, new: Job) -> dict[str, tuple[Any, Any]]:
    """Return the old and the new value by each dotted key in which two jobs differ; None if a job lacks the key."""
    before, now = flatten_settings(old), flatten_settings(new)
    pairs = {key: (before.get(key), now.get(key)) for key in now | before}
    return {key: pair for key, pair in pairs.items() if not are_equal(*pair)}


def flatten_settings(job: Job) -> dict[str, Any]:
    """Return JSON values by dotted key, also within tables such as `environment.kwargs`."""
    return flatten(job.model_dump(mode="json"))


def first_difference(job: Job, other: Job) -> tuple[str, Any, Any] | None:
    """Return the first setting in which two jobs differ, with both values; None if there is none.

    `name` and `modules_folder` are not compared: they change no result, and the same modules may have moved.
    """
    changed = changed_settings(job, other)
    return next(((key, *changed[key]) for key in changed if key not in ("name", "modules_folder")), None)


def are_equal(value: Any, other: Any) -> bool:
    """Whether two values of a setting are equal; NaN equals NaN."""
    return bool(value == other) or repr(value) == repr(other)


def flatten(tree: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return the values of nested tables by dotted key."""
    flat: dict[str, Any] = {}
    for key, value in tree.items():
        flat.update(flatten(value, f"{prefix}{key}.") if isinstance(value, dict) else {prefix + key: value})
    return flat


def setting_fields(learner: type[LearnerSettings] | None = None) -> Iterator[tuple[str, FieldInfo]]:
    """Yield the dotted key and the field of every setting: with those of one learner, or of all built-in learners."""
    for name, field in Job.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, Section):
            learners = [learner] if learner else all_settings_classes()
            fields: dict[str, FieldInfo] = {}
            for section in learners if name == "learner" else [field.annotation]:
                fields |= section.model_fields | fields
            yield from ((f"{name}.{key}", each) for key, each in fields.items())
        else:
            yield name, field
