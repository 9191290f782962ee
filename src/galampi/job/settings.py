"""Every setting of a job with its default and range. The docstring below a field is its text in the help."""

import math
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, Self, get_args

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationInfo, field_validator, model_validator
from pydantic.fields import FieldInfo

from galampi.job.preset_values import LEARNER_PRESETS

Auto = Literal["auto"]
NUMBER_PLACEHOLDER = "{simulator}"
"""Text in the arguments of an environment or wrapper that is replaced by the simulator's number."""
REFERENCE_SIMULATORS = 16
"""Number of simulators to which learning rates and PPO's rollout length refer."""
_ROLLOUTS_BEFORE_DOUBLING = 32


class Section(BaseModel):
    """A table of the job file."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", strict=True, use_attribute_docstrings=True, ser_json_inf_nan="strings"
    )
    presets: ClassVar[dict[str, dict[str, Any]]] = {}
    """Defaults that depend on the setting `preset`."""

    @model_validator(mode="wrap")
    @classmethod
    def _fill_from_preset(cls, given: Any, validate: Callable[[Any], Self]) -> Self:
        """Add the values of the preset; they do not count as given in `model_fields_set`."""
        if not isinstance(given, dict):
            return validate(given)
        section = validate({**cls.presets.get(str(given.get("preset")), {}), **given})
        section.model_fields_set.intersection_update(given)
        return section

    @field_validator("*", mode="before")
    @classmethod
    def _accept_whole_floats(cls, value: Any, info: ValidationInfo) -> Any:
        """Take 1e5 for 100000 where only a whole number is allowed."""
        types = member_types(cls.model_fields[str(info.field_name)].annotation)
        if int not in types or float in types:
            return value
        return tuple(map(_to_int, value)) if isinstance(value, tuple) else _to_int(value)


def member_types(annotation: Any) -> list[Any]:
    """Return the types and literal values that an annotation consists of."""
    members = get_args(annotation)
    return [each for member in members for each in member_types(member)] or [annotation]


def _to_int(value: Any) -> Any:
    """Return the int that a float equals, if floats of its size are exact."""
    return int(value) if isinstance(value, float) and value.is_integer() and abs(value) <= 2**53 else value


def _check_reference(reference: str) -> str:
    module, _, name = reference.partition(":")
    if not name.isidentifier() or not all(part.isidentifier() for part in module.split(".")):
        raise ValueError("must be 'module:Name'")
    return reference


Reference = Annotated[str, AfterValidator(_check_reference)]
"""Name of a class in a module, as `package.module:Name`."""


class Wrapper(Section):
    """An entry of `environment.wrappers`: a gymnasium wrapper and its arguments."""

    wrapper: Reference
    kwargs: dict[str, Any] = {}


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

    id: str = "ALE/KungFuMaster-v5"
    """The environment: a gymnasium id such as CartPole-v1, or your own class as 'module:Class'. 'module:id' imports a
    module before it looks up the id, and 'envpool/TASK' names a task of envpool."""
    num_envs: int = Field(16, ge=1, le=65_536)
    """Number of simulators (instances of the environment) on each rank."""
    kwargs: dict[str, Any] = {}
    """Arguments of the environment. The text '{simulator}' becomes a number that is unique to each instance."""
    wrappers: tuple[Reference | Wrapper, ...] = ()
    """Gymnasium wrappers around each instance, or around a vector environment; innermost first."""
    controller: Literal[""] | Reference = ""
    """'module:Name' of a controller of your own, such as a PID. The policy then learns a correction of its actions."""
    controller_kwargs: dict[str, Any] = {}
    """Arguments of the controller, such as its gains. A class gets them when it is created, a function in each call."""
    controller_authority: float = Field(0.25, gt=0, le=2)
    """Maximum correction of the controller's action, as a share of half the range of the action."""
    action_mask: str = ""
    """Key of the observation that holds the mask of allowed actions [info['action_mask'], if present]."""
    detect_action_masks: bool = True
    """Where the info has no mask, use a method action_masks() or the key 'action_mask' of the observation."""
    max_episode_steps: int = Field(0, ge=0)
    """Truncate episodes after this many env steps; 0 uses the limit of the environment."""
    vectorization: Literal["auto", "sync", "async"] = "auto"
    """Step the instances in the process of the rank (sync) or in worker processes (async); auto: async if slow."""
    num_workers: int = Field(0, ge=-1, le=65_536)
    """Worker processes of each rank; -1: one per core; 0: the same, but one per instance (up to 64) if steps mostly
    wait instead of computing."""
    own_process: bool | Auto = "auto"
    """Give each instance a process of its own, as solvers with global state or MPI need; auto: if a check at the start
    finds that they need it."""
    template_folder: str = ""
    """Folder with the input files of your solver. Each simulator then runs in a process of its own, in its own copy of
    this folder."""
    scratch_folder: str = ""
    """Folder for the copies of template_folder and their logs, such as '$TMPDIR' on each node [the run folder]."""
    step_timeout_s: float = Field(0.0, ge=0, le=1e7)
    """Restart an instance, in a worker process, if a step or reset takes longer; 0: only warn of one that hangs."""
    max_failures: Annotated[int, Field(ge=0)] | Auto = "auto"
    """Restart failed environment instances at most this many times per rank; then the job fails. auto: any number of
    times, but each at most 10 times in a row."""
    scale_actions: bool = True
    """Map the range [-1, 1] of the policy to the bounds of each continuous action whose two bounds are finite. Other
    continuous actions are only clipped to their bounds; with false, all are."""
    preset: Literal["mnih", "machado"] = "mnih"
    """Defaults of the other Atari settings: those of Mnih et al. 2016, or of Machado et al. 2018 (Atari)."""
    frame_skip: int = Field(4, ge=1, le=60)
    """Repeat each action for this many emulator frames (Atari)."""
    repeat_action_probability: float = Field(0.0, ge=0, le=1)
    """Probability that the emulator repeats the previous action, known as sticky actions (Atari)."""
    max_noops: int = Field(30, ge=0, le=1000)
    """Start each episode with a random number of no-op actions, fewer than this (Atari)."""
    press_fire: bool | Auto = "auto"
    """Press FIRE at the start of a game, and in evaluations after a lost life; auto: with preset mnih (Atari)."""
    max_episode_frames: int = Field(108_000, ge=1, lt=1 << 31)
    """Truncate episodes after this many emulator frames (Atari)."""
    full_action_space: bool = False
    """Use all 18 joystick actions instead of the ones that the game needs (Atari)."""
    image_size: int = Field(84, ge=8, le=1024)
    """Height and width of the observed image in pixels (Atari)."""
    grayscale: bool = True
    """Observe grayscale images instead of colour images (Atari)."""
    frame_stack: int = Field(4, ge=1, le=64)
    """Number of successive images in one observation, newest last (Atari)."""
    frame_padding: Literal["first", "zeros"] = "first"
    """Fill the stack at the start of a game with its first frame or with zeros; the default is zeros if images are not
    centred (Atari)."""

    _run_folder: Path | None = None

    @property
    def run_folder(self) -> Path | None:
        """Folder of the run, if simulators have working folders; see `Job.in_run`. It is not stored: runs may move."""
        return self._run_folder

    @property
    def has_own_process(self) -> bool:
        """Whether each simulator, or each game of several players, runs alone in a worker."""
        return self.own_process is True or bool(self.template_folder)

    @property
    def requires_workers(self) -> bool:
        """Whether simulators run in workers, however fast they are."""
        is_implied = self.vectorization == "auto" and (self.num_workers > 0 or self.step_timeout_s > 0)
        return self.has_own_process or self.vectorization == "async" or is_implied

    @property
    def is_atari(self) -> bool:
        """Whether the environment is an Atari game of ale-py."""
        return self.id.rpartition(":")[2].startswith("ALE/")

    @property
    def is_numbered(self) -> bool:
        """Whether simulators get their numbers as arguments, and so may differ."""
        return NUMBER_PLACEHOLDER in repr([self.kwargs, *(entry.kwargs for entry in self.wrappers_and_kwargs)])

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


class LearnerSettings(Section):
    """The actor-critic algorithm."""

    presets = LEARNER_PRESETS

    preset: Literal["auto", "a2c", "ppo", "ppo-soap", "ppo-1.0", "replay"] = "auto"
    """The learner, with defaults for its other settings. replay reuses every env step, and suits a slow simulator with
    continuous actions. ppo-1.0 explores more, for rare rewards. auto is PPO: ppo-soap for continuous actions without
    images or a memory, otherwise ppo (or a2c, if a job with large images asks for RMSprop). Only auto adapts PPO to the
    number of simulators."""
    rollout_length: int = Field(5, ge=1, le=10_000)
    """Env steps of each environment instance between two updates; preset auto may shorten PPO's. A2C takes 32 for
    continuous actions, except on large images."""
    rollout_doublings: int = Field(0, ge=0, le=8)
    """Double the rollouts this many times, after 32, 48, 64, ... updates, and take the root of gae_lambda each time.
    The default is 2 for ppo-soap, unless the job gives rollout_length or gae_lambda."""
    gamma: float = Field(0.99, ge=0, le=1)
    """Discount factor per env step."""
    gae_lambda: float = Field(1.0, ge=0, le=1)
    """Lambda of generalized advantage estimation (GAE); 1 gives n-step returns."""
    min_value_lambda: float = Field(0.0, ge=0, le=1)
    """Lambda of the returns that the value function learns, if gae_lambda is lower."""
    learning_rate: float = Field(7e-4, gt=0, le=10)
    """Learning rate; learning_rate_scaling may multiply it."""
    learning_rate_scaling: Literal["sqrt", "none"] = "sqrt"
    """sqrt: multiply the learning rate by sqrt(environment instances of all ranks / 16)."""
    learning_rate_schedule: Literal["constant", "linear"] = "constant"
    """linear: decrease the learning rate to 0 at total_env_steps."""
    max_kl: float = Field(0.0, ge=0, le=100)
    """Lower the learning rate while approx_kl exceeds this; 0: never."""
    warm_up_messages: int = Field(0, ge=0, le=1000)
    """Number of messages that a rank receives before gossip.match_allreduce lengthens its steps in full."""
    objective: Literal[""] | Reference = ""
    """'module:Name' of a torch module of your own that computes the loss [that of A2C or PPO]."""
    objective_kwargs: dict[str, Any] = {}
    """Arguments of your own objective."""
    optimizer: Literal["rmsprop", "rmsprop-tf", "adam", "soap"] | Reference = "rmsprop"
    """RMSprop as in torch; as in TensorFlow (epsilon inside the root, mean square starts at 1); Adam; SOAP, which is
    Adam in the eigenbasis of each weight matrix, and takes Adam's settings; or 'module:Name' of a torch optimizer,
    such as 'torch.optim:SGD'."""
    optimizer_kwargs: dict[str, Any] = {}
    """Arguments of a torch optimizer, except lr."""
    rmsprop_alpha: float = Field(0.99, ge=0, lt=1)
    """Decay rate of RMSprop's average of squared gradients."""
    rmsprop_momentum: float = Field(0.9, ge=0, lt=1)
    """Decay rate of the average of gradients along which rmsprop steps; 0 for plain RMSprop. Not for rmsprop-tf."""
    rmsprop_epsilon: float = Field(1e-5, gt=0, le=1)
    """Constant that RMSprop adds to avoid a division by zero."""
    adam_beta1: float = Field(0.9, ge=0, lt=1)
    """Decay rate of Adam's average of gradients."""
    adam_beta2: float = Field(0.999, ge=0, lt=1)
    """Decay rate of Adam's average of squared gradients."""
    adam_epsilon: float = Field(1e-5, gt=0, le=1)
    """Constant that Adam adds to avoid a division by zero."""
    soap_value_factor: float = Field(3.0, gt=0, le=100)
    """Factor on SOAP's learning rate for the value function's own layers."""
    entropy_coefficient: float = Field(0.01, ge=0, le=100)
    """Weight of the entropy bonus; PPO's default is divided by the number of components of an action."""
    entropy_coefficient_schedule: Literal["constant", "linear"] = "constant"
    """linear: decrease the entropy bonus to 0 at total_env_steps."""
    value_coefficient: float = Field(0.5, ge=0, le=100)
    """Weight of the value loss."""
    max_grad_norm: float = Field(0.5, ge=1e-6)
    """Maximum norm of the gradient; a longer one is scaled down."""
    centralize_gradients: bool | Auto = False
    """Shift the weight gradients of each unit to mean 0, which can make long runs diverge; auto: for cnn and cnn-small
    with rmsprop."""
    clip_rewards: bool | Auto = "auto"
    """Clip rewards to [-1, 1] for learning; auto: only for Atari."""
    end_return_on_life_loss: bool | Auto = "auto"
    """Treat a lost life as the end of an episode in returns, without a reset; auto: for Atari with preset mnih."""
    reward_scale: float = Field(1.0, gt=0, le=1e6)
    """Multiply rewards by this for learning, before they are clipped."""
    normalize_observations: bool | Auto = False
    """Scale observations to mean 0 and variance 1, by running statistics of all ranks; auto: only the
    continuous ones, not discrete values, bits or large images."""
    variance_epsilon: float = Field(0.0, ge=0, le=1)
    """Constant that normalize_observations adds to each variance; inputs with a much smaller variance stay near 0."""
    normalize_small_images: bool = True
    """Let normalize_observations include uint8 images below 36 x 36, such as MiniGrid's grids of object codes."""
    center_images: bool | Auto = "auto"
    """Subtract the running mean image from images of 36 x 36 pixels or more, and scale all pixels by one factor; auto:
    unless the network is your own."""
    amplify_faint_images: bool = True
    """Scale centred images that are not bytes by their contrast, if that is below 1 / 255 of their bounds."""
    center_steps: bool | Auto = "auto"
    """Take optimizer steps as if the input of every layer had mean 0; auto: if images are centred."""
    normalize_returns: bool | Auto = "auto"
    """Divide rewards by the running standard deviation of discounted returns of all ranks; auto: unless reward_scale or
    clip_rewards sets their size."""
    center_rewards: bool | Auto = "auto"
    """Let normalize_returns also subtract the running mean reward, in a way that keeps the best policy; auto: except
    for Atari."""
    initial_action_std: float = Field(1.0, gt=0, le=1e6)
    """First standard deviation of continuous actions; 1 is half the range of a scaled action. The default is 0.5,
    except on large images and with ppo-1.0. Not for your own distribution."""
    initial_bias_std: float = Field(0.0, ge=0, le=10)
    """Standard deviation of the first biases in the hidden layers of an mlp. The default is 1 for continuous
    actions, except on large images and with ppo-1.0."""
    num_epochs: int = Field(1, ge=1, le=100)
    """Passes over each rollout; one pass in one minibatch is A2C, more are PPO."""
    num_minibatches: int = Field(1, ge=1, le=1024)
    """Minibatches in each pass over a rollout, with one optimizer step each; for a recurrent policy at most
    environment.num_envs."""
    clip_range: float = Field(0.0, ge=0, le=10)
    """Clip the probability ratio of actions to 1 plus or minus this (PPO); 0: never."""
    normalize_advantages: bool = False
    """Scale advantages to mean 0 and standard deviation 1, by running statistics of the last minibatches."""
    min_advantage_std: float = Field(0.1, gt=0, le=1e6)
    """Minimum standard deviation by which normalize_advantages divides, so that pure noise is not scaled up."""
    stagger_episodes: bool = False
    """Cut the first episodes short, so that environment instances reach their time limit at different times; cut
    episodes are not recorded. Not for Atari, nor for vector environments that cannot reset single instances."""
    cut_last_rollout: bool | Auto = "auto"
    """End the last rollout at total_env_steps, and take all its optimizer steps; otherwise complete it, and take only
    the first. auto: except for Atari."""
    replay_ratio: float = Field(1.0, ge=0.01, le=100)
    """Optimizer steps of each rank for each env step of the job. More need fewer env steps, and more computing
    (replay)."""
    learning_starts: int = Field(256, ge=1, lt=1 << 31)
    """Number of transitions of all ranks before the first optimizer step (replay)."""
    minibatch_size: int = Field(128, ge=1, le=65_536)
    """Number of transitions in an optimizer step; the ranks of allreduce each draw a part of them (replay)."""
    critic_width: int = Field(128, ge=1, le=4096)
    """Size of the two hidden layers of each critic (replay)."""
    buffer_size: int = Field(1_000_000, ge=1, lt=1 << 31)
    """Maximum number of transitions in the memory of each rank; older ones stay only on disk (replay)."""
    transitions_from: str = ""
    """Folder of an earlier run on the same environment, whose transitions the new run learns from first (replay)."""

    def scaled_learning_rate(self, num_simulators: int) -> float:
        """Return the first learning rate of a policy that learns from so many simulators."""
        is_scaled = self.learning_rate_scaling == "sqrt"
        return self.learning_rate * (math.sqrt(num_simulators / REFERENCE_SIMULATORS) if is_scaled else 1)


class NetworkSettings(Section):
    """The neural network of the policy and the value function."""

    kind: Literal["auto", "cnn", "cnn-small", "cnn-narrow", "cnn-tiny", "mlp"] | Reference = "auto"
    """auto: a cnn for images, an mlp for other observations. cnn has layers of 32-64-64-512, cnn-small 32-64-32-512,
    cnn-narrow 16-32-32-256, cnn-tiny 16-128 (images below 36 x 36), mlp those of hidden_sizes. 'module:Name' is a torch
    module of your own."""
    kwargs: dict[str, Any] = {}
    """Arguments of your own torch module."""
    separate: bool | Auto = "auto"
    """Separate networks for policy and value; auto: with critic_keys, or unless observations contain images."""
    critic_keys: tuple[str, ...] = ()
    """Keys of a Dict observation that only the value network gets, such as ["true_state"] or ["arm.forces"]."""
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
    """The exchange of parameters between ranks."""

    method: Literal["push-sum", "gala", "allreduce", "none"] = "push-sum"
    """push-sum: asynchronous gossip; gala: Algorithm 1 of the GALA paper; allreduce: average gradients; or none."""
    topology: Literal["exponential", "ring", "complete"] = "exponential"
    """Communication graph of the ranks."""
    peers: Literal["rotate", "all"] = "rotate"
    """Send to one out-peer per optimizer step in turn, or to all of them."""
    repeatable: bool = False
    """Wait in each optimizer step for the messages of the step before, so that the same seed gives the same run."""
    match_allreduce: bool = True
    """Learn as allreduce does at the same learning rate: scale steps, and share the optimizer's momentum."""
    weight_floor: float = Field(1 / 16, ge=0, lt=1)
    """Minimum push-sum weight of a rank; a rank skips a message that would leave it less."""
    message: Literal["full", "bfloat16", "int8"] = "full"
    """Send parameters as float32, or compress their changes to bfloat16 (half the size) or int8 (a quarter). The
    optimizer's moments, two thirds of a message of PPO, are not compressed."""
    delay_updates: int = Field(0, ge=0)
    """Delay received messages by this many updates, to study stale messages."""
    silent_after_s: float = Field(60.0, gt=0)
    """Seconds without an env step after which a rank counts as silent; the end of a job does not wait for it."""

    @property
    def matches_allreduce(self) -> bool:
        """Whether ranks average parameters, and scale their steps to those of allreduce."""
        return self.match_allreduce and self.method in ("push-sum", "gala")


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
    """Fresh episodes of each evaluation."""
    actions: Literal["sample", "greedy"] = "sample"
    """Draw actions as in training, or take the most probable ones."""
    kwargs: dict[str, Any] = {}
    """Arguments of the environment that differ from environment.kwargs, such as held-out levels."""
    against: tuple[str, ...] = ()
    """Baselines of the command evaluate: zero, random, the folder of a run, or a controller as 'module:Name' or, with
    arguments, as 'module:Name { gain = 2 }'."""


class RecordSettings(Section):
    """Recorded statistics."""

    every_updates: int = Field(1, ge=1, lt=1 << 63)
    """Updates between two rows of recorded statistics."""
    sketch_every_s: float = Field(2.0, gt=0)
    """Seconds between two parameter sketches, from which distances between ranks are estimated."""
    sketch_size: int = Field(1024, ge=16, le=1 << 20)
    """Number of values in a sketch; distances have a relative error of about sqrt(1 / (2 size))."""


def _check_name(name: str) -> str:
    if not name.strip() or len(name) > 200 or "/" in name or "\0" in name or name in (".", ".."):
        raise ValueError("must be 1 to 200 characters without '/'")
    return name


class Job(Section):
    """All settings of a run."""

    name: Annotated[str, AfterValidator(_check_name)] = "default"
    """Name of the job, used for the run folder unless --out is given."""
    seed: int = Field(1, ge=0, lt=1 << 31)
    """Random seed of parameters, actions and environments."""
    total_env_steps: int = Field(250_000, ge=1, lt=1 << 63)
    """Train for this many env steps, counted over all ranks. One env step is one action in one simulator."""
    max_time_s: float = Field(0.0, ge=0)
    """Stop training after this many seconds; 0 for no limit. Schedules follow total_env_steps, not this limit."""
    stop_at_return: float = math.inf
    """Stop once the mean return of rank 0's last 100 episodes reaches this, also after the episodes in progress have
    ended; of all ranks if '{simulator}' numbers the instances. With evaluations: an evaluation that reaches this
    plays on to 100 episodes, whose mean decides."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """Device of the network; auto: a GPU if there is one, except for a small mlp, which is faster on a CPU."""
    precision: Literal["auto", "float32", "bfloat16"] = "auto"
    """Number format of the computation; auto: bfloat16 for cnn and cnn-small if faster. Parameters are float32."""
    modules_folder: str = ""
    """Folder that is searched first for modules of your own [folder of the job file]."""
    environment: EnvironmentSettings = EnvironmentSettings()
    learner: LearnerSettings = LearnerSettings()
    network: NetworkSettings = NetworkSettings()
    gossip: GossipSettings = GossipSettings()
    checkpoint: CheckpointSettings = CheckpointSettings()
    evaluation: EvaluationSettings = EvaluationSettings()
    record: RecordSettings = RecordSettings()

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

    def with_environment(self, **settings: Any) -> "Job":
        """Return the job with some settings of its environment replaced."""
        return self.model_copy(update={"environment": self.environment.model_copy(update=settings)})

    def with_environment_kwargs(self, kwargs: dict[str, Any]) -> "Job":
        """Return the job with some arguments of its environment added or replaced, also within tables."""
        return self.with_environment(kwargs=_merge(self.environment.kwargs, kwargs))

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
        """The job without the modules that only training needs: objective and optimizer."""
        update = {"objective": "", "objective_kwargs": {}, "optimizer": "adam", "optimizer_kwargs": {}}
        return self.model_copy(update={"learner": self.learner.model_copy(update=update)})

    @property
    def num_minibatches(self) -> int:
        """Minibatches in each pass over a rollout. A recurrent policy needs all steps of a simulator in one."""
        num_parts = self.environment.num_envs * (self.learner.rollout_length if self.network.recurrent == "none" else 1)
        return min(self.learner.num_minibatches, num_parts)

    @property
    def num_optimizer_steps(self) -> int:
        """Optimizer steps on each rollout."""
        return self.learner.num_epochs * self.num_minibatches

    @property
    def is_ppo(self) -> bool:
        """Whether the learner is PPO, with several optimizer steps on each rollout; else it is A2C."""
        return self.num_optimizer_steps > 1

    @property
    def is_replay(self) -> bool:
        """Whether the learner is off-policy, with a replay buffer."""
        return self.learner.preset == "replay"

    def num_buffer_parts(self, num_ranks: int) -> int:
        """Return the number of replay buffers over which the transitions of one policy are spread.

        Ranks that gossip pass their transitions on, so each has all. Allreduce averages gradients, and needs no copies.
        """
        return num_ranks if self.gossip.method == "allreduce" else 1

    def replay_rows(self, num_ranks: int) -> int:
        """Return the number of transitions that each rank draws for an optimizer step."""
        return math.ceil(self.learner.minibatch_size / self.num_buffer_parts(num_ranks))

    def num_replay_steps(self, num_ranks: int) -> int:
        """Return the maximum number of optimizer steps of the replay learner after one step of the simulators."""
        return math.ceil(self.learner.replay_ratio * self.num_simulators(num_ranks))

    @property
    def clips_rewards(self) -> bool:
        """Whether rewards are clipped to [-1, 1]."""
        return self.environment.is_atari if self.learner.clip_rewards == "auto" else self.learner.clip_rewards

    @property
    def normalizes_returns(self) -> bool:
        """Whether rewards are divided by the standard deviation of the returns."""
        setting = self.learner.normalize_returns
        return not self.clips_rewards and self.learner.reward_scale == 1 if setting == "auto" else setting

    @property
    def centers_rewards(self) -> bool:
        """Whether the mean reward is subtracted."""
        setting = self.learner.center_rewards
        return self.normalizes_returns and (not self.environment.is_atari if setting == "auto" else setting)

    @property
    def cuts_last_rollout(self) -> bool:
        """Whether the last rollout ends at the budget."""
        setting = self.learner.cut_last_rollout
        return not self.environment.is_atari if setting == "auto" else setting

    @property
    def centers_images(self) -> bool:
        """Whether the mean image is subtracted from large images."""
        return ":" not in self.network.kind if self.learner.center_images == "auto" else self.learner.center_images

    def rollout_length_after(self, env_steps: int, num_ranks: int) -> int:
        """Return the rollout length after some env steps of all ranks; see `learner.rollout_doublings`."""
        first = self.learner.rollout_length
        num_rollouts = env_steps // (first * num_ranks * self.environment.num_envs)
        return first << min((num_rollouts // _ROLLOUTS_BEFORE_DOUBLING).bit_length(), self.learner.rollout_doublings)

    def num_simulators(self, num_ranks: int) -> int:
        """Return the number of simulators that one policy learns from: all, or one rank's if ranks do not exchange."""
        return self.environment.num_envs * (1 if self.gossip.method == "none" else num_ranks)


def _merge(old: Any, new: Any) -> Any:
    """Return `new`; if both are tables, with the entries of `old` that it lacks, at any depth."""
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return new
    return old | {key: _merge(old.get(key), value) for key, value in new.items()}


def take_stored_settings(job: Job, stored: Job, keys: Sequence[str] = ("",)) -> Job:
    """Return a job with the settings of a stored run whose dotted keys begin with `keys`; given settings stay."""
    update: dict[str, Any] = {}
    for key, _ in setting_fields():
        section, _, name = key.rpartition(".")
        given, before = (getattr(each, section) if section else each for each in (job, stored))
        # A run stores the preset that `auto` has chosen.
        is_open = name not in given.model_fields_set or (key, job.learner.preset) == ("learner.preset", "auto")
        if key.startswith(tuple(keys)) and is_open:
            update.setdefault(section, {})[name] = getattr(before, name)
    top = update.pop("", {})
    sections = {section: getattr(job, section).model_copy(update=values) for section, values in update.items()}
    return job.model_copy(update={**top, **sections})


def flatten_settings(job: Job) -> dict[str, Any]:
    """Return JSON values by dotted key, also within tables such as `environment.kwargs`."""
    return flatten(job.model_dump(mode="json"))


def first_difference(job: Job, other: Job) -> tuple[str, Any, Any] | None:
    """Return the first setting in which two jobs differ, with both values; None if there is none.

    `name` and `modules_folder` are not compared: they change no result, and the same modules may have moved.
    """
    own, theirs = flatten_settings(job), flatten_settings(other)
    for key in {**own, **theirs}:
        mine, other_value = own.get(key), theirs.get(key)
        if key not in ("name", "modules_folder") and not are_equal(mine, other_value):
            return key, mine, other_value
    return None


def are_equal(value: Any, other: Any) -> bool:
    """Whether two values of a setting are equal; NaN equals NaN."""
    return bool(value == other) or repr(value) == repr(other)


def flatten(tree: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return the values of nested tables by dotted key."""
    flat: dict[str, Any] = {}
    for key, value in tree.items():
        flat.update(flatten(value, f"{prefix}{key}.") if isinstance(value, dict) else {prefix + key: value})
    return flat


def setting_fields(section: type[Section] = Job, prefix: str = "") -> Iterator[tuple[str, FieldInfo]]:
    """Yield the dotted key and the field of every setting."""
    for name, field in section.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, Section):
            yield from setting_fields(field.annotation, f"{prefix}{name}.")
        else:
            yield prefix + name, field
