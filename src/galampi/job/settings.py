"""The settings of a job with their defaults and ranges. The docstring below a field is its text in the help.

Two tables are not here; see `environment_settings.py` and `learner_settings.py`.
"""

import math
from pathlib import Path
from typing import Annotated, Any, Literal, NewType, Self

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

from galampi.job.environment_settings import EnvironmentSettings, Task, check_tasks, name_tasks
from galampi.job.learner_settings import LearnerSettings, RolloutPlan, settings_class
from galampi.job.method_traits import TRAITS, Traits
from galampi.job.section import Auto, Reference, Section, Tag

_ONLY_TASK = "training"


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
    """Send to one out-peer per round in turn, or to all of them."""
    rounds: Annotated[Annotated[int, Field(ge=1, le=1000)] | Auto, Tag.RESUMABLE] = "auto"
    """Rounds of push-sum for each optimizer step; in each, a rank receives and sends. All but the first are spread over
    the env steps until the next optimizer step. auto: for A2C on n ranks, 1 + log2 n, but at most one for each env
    step; 1 on two ranks, for other learners, and with gossip.every."""
    every: Annotated[int, Tag.RESUMABLE] = Field(1, ge=1, lt=1 << 31)
    """Send only after every so many optimizer steps."""
    repeatable: Annotated[bool, Tag.RESUMABLE] = False
    """Make the run reproducible from its seed: each round of gossip waits for the messages of the round before."""
    match_allreduce: bool = True
    """Learn as allreduce does at the same learning rate: scale steps, and share the optimizer's moments."""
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

    def count_rounds(self, num_ranks: int, max_rounds: int) -> int:
        """Return the rounds for each optimizer step; `max_rounds` is the number up to which they help the learner.

        Ranks in step reach their exact mean after log2 n rounds on the exponential graph. Others need a round more.
        """
        if not self.traits.has_weights or num_ranks == 1:
            return 1
        if self.rounds != "auto":
            return self.rounds
        return min(1 + math.ceil(math.log2(num_ranks)), max_rounds) if num_ranks > 2 and self.every == 1 else 1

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
    device: Annotated[Literal["auto", "cpu", "cuda", "cuda-mps"], Tag.NEUTRAL] = "auto"
    """Device of the learner; auto: a GPU if there is one, unless the network is so small that a CPU is faster.
    cuda-mps: also start NVIDIA's Multi-Process Service, under which ranks that share a GPU compute side by side."""
    precision: Annotated[Literal["auto", "float32", "bfloat16"], Tag.RESUMABLE] = "auto"
    """Number format of the computation; auto: bfloat16 for cnn, cnn-small and cnn-lean if faster. Parameters are
    float32."""
    modules_folder: Annotated[str, Tag.NEUTRAL] = ""
    """Folder that is searched first for modules of your own [folder of the job file; for a shipped job without
    modules, the working folder]."""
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
            check_tasks(
                environment, evaluation.tasks, (environment.task_names or (_ONLY_TASK,)) + evaluation.task_names
            )
            if environment.observe_task:
                raise ValueError(
                    "a policy that observes its task has no input for a held-out one; remove evaluation.tasks or "
                    "environment.observe_task"
                )
        return evaluation

    @model_validator(mode="after")
    def _set_defaults_across_tables(self) -> Self:
        if self.environment.is_atari and not self.centers_images:
            # Pad as published, except if images are centred: a black frame is then 30 times a usual input of Pong.
            self._set_default("environment", "frame_padding", "zeros")
        if self.environment.controller and self.evaluation.every_env_steps:
            # Evaluate a residual policy as it will be used; the verdict then needs no further episodes without noise.
            self._set_default("evaluation", "actions", "greedy")
        return self

    def _set_default(self, section: str, name: str, value: str) -> None:
        """Change a setting unless it is given. The new value does not count as given either."""
        if name not in (table := getattr(self, section)).model_fields_set:
            self.__dict__[section] = changed = table.model_copy(update={name: value})
            changed.model_fields_set.remove(name)

    def with_environment(self, **settings: Any) -> Job:
        """Return the job with some settings of its environment replaced."""
        return self.model_copy(update={"environment": self.environment.model_copy(update=settings)})

    def with_learner(self, **settings: Any) -> Self:
        """Return the job with some settings of its learner replaced."""
        return self.model_copy(update={"learner": self.learner.model_copy(update=settings)})

    def with_environment_kwargs(self, kwargs: dict[str, Any]) -> Job:
        """Return the job with some arguments of its environment added or replaced."""
        return self.model_copy(update={"environment": self.environment.with_kwargs(kwargs)})

    def with_held_out_tasks(self) -> Job:
        """Return the job with its held-out tasks after those of its environment, which alone is the task `training`."""
        if not self.evaluation.tasks:
            return self
        tasks = *(self.environment.tasks or [Task()]), *self.evaluation.tasks
        names = *(self.environment.task_names or [_ONLY_TASK]), *self.evaluation.task_names
        named = (task.model_copy(update={"name": name}) for task, name in zip(tasks, names, strict=True))
        return self.with_environment(tasks=tuple(named))

    def with_modules_folder(self, folder: Path) -> Job:
        """Return the job after its modules have moved; a template within their folder has moved with them."""
        job, template = self, Path(self.environment.template_folder)
        if self.modules_folder and template.is_relative_to(self.modules_folder):
            job = job.with_environment(template_folder=str(folder / template.relative_to(self.modules_folder)))
        return job.model_copy(update={"modules_folder": str(folder)})

    def in_run(self, folder: Path) -> Job:
        """Return the job with the working folders of its simulators assigned to a run."""
        if not self.environment.template_folder:
            return self
        job = self.with_environment()
        job.environment._run_folder = folder.absolute()
        return job

    @property
    def for_playing(self) -> Job:
        """The job without the modules that only training needs, for `import_modules`."""
        job = self.model_copy(update={"gossip": GossipSettings()})
        return job.with_learner(**dict.fromkeys(self.learner.modules, ""))

    @property
    def for_trial(self) -> Job:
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
