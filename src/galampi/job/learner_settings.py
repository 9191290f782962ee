"""The table of learners, and the base class of their settings (hyperparameters).

A learner's settings are its interface outside training: they answer all questions about it that need no torch.
`learning/learner.py` has the interface for training.
"""

import math
from collections.abc import Iterator, Mapping
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, NamedTuple, Self, cast

from pydantic import Field

from galampi.job.section import Auto, Reference, Section, Tag

if TYPE_CHECKING:
    from galampi.job.settings import Job, ResolvedJob

PRESETS = {
    **dict.fromkeys(("auto", "a2c", "ppo", "ppo-soap", "ppo-1.0"), "on_policy.settings:OnPolicySettings"),
    "replay": "replay.settings:ReplaySettings",
    "model": "model.settings:ModelSettings",
}
"""The settings in `algorithms/` for each value of `learner.preset`, except for `module:Name`. They import no torch."""
_ROLLOUTS_BEFORE_DOUBLING = 32


def settings_class(table: Mapping[str, Any]) -> type[LearnerSettings]:
    """Return the class for a table `learner`. The default learner gets an unknown preset, and refuses it."""
    preset = str(table.get("preset"))
    name = "own.settings:OwnSettings" if ":" in preset else PRESETS.get(preset, PRESETS["auto"])
    found: type[LearnerSettings] = resolve_name(f"galampi.algorithms.{name}")
    return found


def all_settings_classes() -> list[type[LearnerSettings]]:
    """Return the settings of each built-in learner, the default learner first."""
    return list(dict.fromkeys(settings_class({"preset": preset}) for preset in PRESETS))


class Problem(NamedTuple):
    """Facts about the simulators on which defaults and refusals depend."""

    num_simulators: int  # Simulators that one policy learns from.
    has_large_images: bool = False
    has_small_images: bool = False
    observation_size: int = 1  # Values of an encoded observation.
    action_size: int = 1  # Components of an action.
    is_continuous: bool = False  # Whether any component is continuous.
    has_choices: bool = False  # Whether any component is discrete.


class RolloutPlan(NamedTuple):
    """The rollouts that a learner asks for. The defaults are single steps, which it gets as they happened."""

    length: int = 1
    num_doublings: int = 0  # See `learner.rollout_doublings`.
    cuts_last: bool = True  # Whether the last rollout ends at the budget.
    life_ends_return: bool | Auto = "auto"  # See `learner.end_return_on_life_loss`.
    num_minibatches: int = 1  # Parts of a rollout that the network must hold one at a time.
    is_reused: bool = False  # Whether a changed policy learns from a rollout; it then has the old log probabilities.
    is_measured: bool = False  # Whether the collector drops blow-ups, and adds the observations to the statistics.
    keeps_results: bool = False  # Whether a rollout has `given`, the unchanged results of the environment.
    noise_duration: float = 1.0  # See `learner.noise_duration`.
    noise_range: float = 1.0  # See `learner.noise_range`.

    @property
    def max_length(self) -> int:
        """Length after the last doubling."""
        return self.length << self.num_doublings

    def length_after(self, num_steps: int) -> int:
        """Return the length after each simulator has taken some steps."""
        num_rollouts = num_steps // self.length
        return self.length << min((num_rollouts // _ROLLOUTS_BEFORE_DOUBLING).bit_length(), self.num_doublings)


class Preprocessing(NamedTuple):
    """The treatment of rewards and images, by the names of the settings that some learners have for it."""

    reward_scale: float = 1.0
    clip_rewards: bool | Auto = False
    normalize_small_images: bool = True
    center_images: bool | Auto = "auto"
    amplify_faint_images: bool = True


class Symptoms(NamedTuple):
    """Facts about a run, from which its learner says why it does not learn."""

    first: Mapping[str, float]  # Means over the first tenth of rank 0's updates, by the name of the column.
    last: Mapping[str, float]  # The same for the last tenth. Of `policy_loss`, both hold the mean magnitude.
    episodes: Mapping[str, Any]  # Arrays `return` and `length` of rank 0's episodes.
    has_updates: bool  # Whether there are enough updates to judge by.
    has_episodes: bool  # Whether there are also enough episodes, all of one task.
    is_stuck: bool  # Whether the return has fallen, or has not risen.
    is_explained: bool  # Whether the diagnosis has a finding already, which holds for every learner.


class LearnerSettings(Section):
    """The settings that every learner has. The file `settings.py` of each learner has a subclass."""

    title: ClassVar[str]
    """Name of the learner in messages."""
    constructor: ClassVar[str]
    """Creates the `BaseLearner` from a job and a `Context`. It is `module:Name`, because an import would load torch."""
    everyday: ClassVar[tuple[str, ...]] = ("preset", "gamma", "learning_rate")
    """Settings that the help and a printed job show first."""
    outdated: ClassVar[tuple[str, ...]] = ("variance_epsilon",)
    """Settings that let a stored run continue as its release trained it. A new job has no reason to change them."""
    follow_ups: ClassVar[dict[str, dict[str, Any]]] = {}
    """Values that replace those of a stored job when a setting is given anew."""
    in_trial: ClassVar[dict[str, Any]] = {}
    """Values with which a short trial reaches its first optimizer step."""
    implied: ClassVar[dict[str, Any]] = {}
    """Settings of other learners with the value that is true of this one. A job may state them."""
    uses_gpu: ClassVar[bool] = False
    """Whether the learner can compute on a GPU, and in bfloat16."""

    preset: Literal[tuple(PRESETS)] | Reference = "auto"  # type: ignore[valid-type]
    """The learner, with defaults for its hyperparameters. replay (a variant of TD3) and model (model-based, best for a
    residual policy) are off-policy: they reuse every env step, and suit a slow simulator with continuous actions.
    ppo-1.0 explores more, for rare rewards. auto is PPO: ppo-soap for continuous actions without images or a recurrent
    network, otherwise ppo. Only auto adapts PPO to the number of simulators. 'module:Name' is a learner of your own."""
    gamma: float = Field(0.99, ge=0, le=1)
    """Discount factor per env step."""
    learning_rate: Annotated[float, Tag.RESUMABLE] = Field(7e-4, gt=0, le=10)
    """Learning rate at the start."""
    learning_rate_schedule: Annotated[Literal["constant", "linear"], Tag.RESUMABLE] = "constant"
    """linear: decrease the learning rate to 0 at total_env_steps."""
    normalize_observations: Annotated[bool | Auto, Tag.POLICY] = False
    """Scale observations to mean 0 and variance 1, by running statistics of all ranks; auto: only the
    continuous ones, not discrete values, bits or large images."""
    variance_epsilon: Annotated[float, Tag.POLICY] = Field(0.0, ge=0, le=1)
    """Constant that normalize_observations adds to each variance; inputs with a much smaller variance stay near 0."""
    normalize_returns: Annotated[bool | Auto, Tag.POLICY] = "auto"
    """Divide rewards by the running standard deviation of discounted returns of all ranks; auto: unless reward_scale or
    clip_rewards sets their size."""
    center_rewards: Annotated[bool | Auto, Tag.POLICY] = "auto"
    """Let normalize_returns also subtract the running mean reward, in a way that keeps the best policy; auto: except
    for Atari."""
    initial_action_std: float = Field(1.0, gt=0, le=1e6)
    """First standard deviation of continuous actions; 1 is half the range of a scaled action. Not for your
    own distribution."""
    initial_bias_std: float = Field(0.0, ge=0, le=10)
    """Standard deviation of the first biases in the hidden layers of an mlp."""
    stagger_episodes: bool = False
    """Cut the first episodes short, so that environment instances reach their time limit at different times; cut
    episodes are not recorded. Not for Atari, nor for vector environments that cannot reset single instances."""

    @classmethod
    def of(cls, job: Job) -> Self:
        """Return `job.learner` as this type. Only the code of a learner knows that it has this type."""
        assert isinstance(job.learner, cls)
        return job.learner

    @property
    def modules(self) -> dict[str, str]:
        """The settings that name code of the user, each with its `module:Name`. Playing does not need this code."""
        return {}

    @property
    def preprocessing(self) -> Preprocessing:
        """The treatment of rewards and images."""
        return Preprocessing()

    def can_live_on_device(self, job: Job) -> bool:
        """Return whether the whole learner can be on a GPU. Otherwise it keeps its flat vector on the host."""
        return False

    def with_own_settings(self, job: Job) -> type[LearnerSettings]:
        """Return the class that describes every setting of the learner; this may import the user's module."""
        return type(self)

    def with_network_defaults(self, job: Job) -> Job:
        """Return the job with the network that the learner asks for, as if it were given; given settings stay."""
        return job

    def plan_rollouts(self, job: Job) -> RolloutPlan:
        """Return the rollouts that the learner asks for."""
        return RolloutPlan()

    def find_unused(self, job: Job) -> Iterator[tuple[tuple[str, ...], str]]:
        """Yield the names of the learner's settings that have no effect in a job, with the reason."""
        yield from ()

    def find_obstacle(self, job: Job, problem: Problem | None = None) -> str:
        """Return why the learner cannot train a job, such as 'device is cuda'; '' if it can."""
        return ""

    def resolve(self, job: Job, problem: Problem) -> Job:
        """Return the job with the defaults for a problem; given settings stay."""
        return job

    def scaled_learning_rate(self, num_simulators: int) -> float:
        """Return the first learning rate of a policy that learns from so many simulators."""
        return self.learning_rate

    def scheduled_learning_rate(self, fraction_done: float, num_simulators: int = 1) -> float:
        """Return the learning rate after a fraction in [0, 1] of the run."""
        factor = 1 - fraction_done if self.learning_rate_schedule == "linear" else 1
        return self.scaled_learning_rate(num_simulators) * factor

    def describe_updates(self, job: Job, num_ranks: int, *, is_resolved: bool, num_done: int = 0) -> list[str]:
        """Return a line on the updates that are left after `num_done` env steps, and a warning if they are too few."""
        raise NotImplementedError

    def explain_no_steps(self) -> str:
        """Return the settings to change if no optimizer step of a run has changed its policy."""
        return "raise total_env_steps or max_time_s"

    def diagnose(self, job: Job, symptoms: Symptoms) -> str:
        """Return a likely reason why a run does not learn, and the setting to change; '' if there is none."""
        return ""


def resolve_presets(job: Job, **problem: int) -> ResolvedJob:
    """Return the job with its learner's defaults for a `Problem` with these fields; given settings stay."""
    return cast("ResolvedJob", job.learner.resolve(job, Problem(**problem)))  # type: ignore[arg-type]


def describe_refusal(job: Job, problem: Problem | None = None) -> str:
    """Return the message for a job that its learner cannot train; '' if it can."""
    obstacle, preset = job.learner.find_obstacle(job, problem), job.learner.preset
    return (
        obstacle and f"{obstacle}, which learner.preset {preset!r} does not take; use PPO, by learner.preset = 'auto'"
    )


def describe_updates(job: Job, num_ranks: int, *, is_resolved: bool = False, num_done: int = 0) -> list[str]:
    """Return a line on the updates that a job has left after `num_done` env steps, and a warning if it has too few."""
    return job.learner.describe_updates(job, num_ranks, is_resolved=is_resolved, num_done=num_done)


def describe_simulators(job: Job, num_ranks: int) -> str:
    """Return the part of that line which all learners have."""
    num_simulators = num_ranks * job.environment.num_envs
    return f"simulators {num_simulators:,}, env steps of each {math.ceil(job.total_env_steps / num_simulators):,}"
