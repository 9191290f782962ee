"""The hyperparameters of A2C and PPO, and advice on them. `presets.py` replaces the defaults of the fields."""

import math
from collections.abc import Iterator
from typing import Annotated, Any, Literal

import numpy as np
from pydantic import Field

from galampi.algorithms.on_policy import presets
from galampi.algorithms.on_policy.presets import BEFORE_SPACES, REFERENCE_SIMULATORS
from galampi.job.learner_settings import (
    LearnerSettings,
    Preprocessing,
    Problem,
    RolloutPlan,
    Symptoms,
    describe_simulators,
)
from galampi.job.section import Auto, Reference, Tag
from galampi.job.settings import Job
from galampi.learning.optimizers.settings import OptimizerSettings

_MIN_OPTIMIZER_STEPS = 1000
"""Number of optimizer steps below which even easy problems are rarely learned."""
_MAX_NOISE_SHARE = 0.93
"""Share of noise in actions from which their means are below about a quarter of its standard deviation."""
_NUM_HORIZONS = 3
"""Episodes count as short below this multiple of 1 / (1 - gamma), which holds 95 % of the discounted weight."""


class OnPolicySettings(OptimizerSettings, LearnerSettings):
    """A2C takes one optimizer step on each rollout, and PPO several."""

    title, constructor = "PPO and A2C", "galampi.algorithms.on_policy.learner:OnPolicyLearner"
    presets = BEFORE_SPACES
    everyday = (*LearnerSettings.everyday, "rollout_length", "num_epochs", "num_minibatches", "entropy_coefficient")
    outdated = (
        *LearnerSettings.outdated,
        *("min_value_lambda", "centralize_gradients", "normalize_small_images"),
        *("amplify_faint_images", "min_advantage_std"),
    )
    follow_ups = {"rollout_length": {"rollout_doublings": 0}}  # A given length does not grow, as in a new run.
    uses_gpu = True

    rollout_length: Annotated[int, Tag.RESUMABLE] = Field(5, ge=1, le=10_000)
    """Env steps of each environment instance between two updates; preset auto may shorten PPO's. A2C takes 32 for
    continuous actions, except on large images. If a resume gives a value, rollouts no longer grow."""
    rollout_doublings: Annotated[int, Tag.RESUMABLE] = Field(0, ge=0, le=8)
    """Double the rollouts this many times, after 32, 48, 64, ... updates, and take the root of gae_lambda each time.
    The default is 2 for ppo-soap, unless the job gives rollout_length or gae_lambda."""
    num_epochs: int = Field(1, ge=1, le=100)
    """Epochs on each rollout; one epoch of one minibatch is A2C, more are PPO."""
    num_minibatches: int = Field(1, ge=1, le=1024)
    """Minibatches in each epoch, with one optimizer step each; for a recurrent policy at most
    environment.num_envs."""
    clip_range: float = Field(0.0, ge=0, le=10)
    """Clip the probability ratio of actions to 1 plus or minus this (PPO); 0: never."""
    gae_lambda: float = Field(1.0, ge=0, le=1)
    """Lambda of generalized advantage estimation (GAE); 1 gives n-step returns."""
    min_value_lambda: float = Field(0.0, ge=0, le=1)
    """Lambda of the returns that the value function learns, if gae_lambda is lower."""
    entropy_coefficient: Annotated[float, Tag.RESUMABLE] = Field(0.01, ge=0, le=100)
    """Weight of the entropy bonus; PPO's default is divided by the number of components of an action."""
    entropy_coefficient_schedule: Annotated[Literal["constant", "linear"], Tag.RESUMABLE] = "constant"
    """linear: decrease the entropy bonus to 0 at total_env_steps."""
    value_coefficient: float = Field(0.5, ge=0, le=100)
    """Weight of the value loss."""
    objective: Literal[""] | Reference = ""
    """'module:Name' of a torch module of your own that computes the loss [that of A2C or PPO]."""
    objective_kwargs: dict[str, Any] = {}
    """Arguments of your own objective."""
    learning_rate_schedule: Annotated[Literal["constant", "linear", "inverse-sqrt"], Tag.RESUMABLE] = "constant"  # type: ignore[assignment]
    """linear: decrease the learning rate to 0 at total_env_steps. inverse-sqrt: after decay_after_env_steps, decrease
    it with the inverse square root of the env steps; the default for A2C with rmsprop on large, centred images."""
    decay_after_env_steps: Annotated[int, Tag.RESUMABLE] = Field(0, ge=0, le=10**12)
    """Env steps at which the schedule inverse-sqrt begins to fall; 0 for never. With that schedule, the default is a
    million. Any other number than 0 chooses that schedule."""
    learning_rate_scaling: Annotated[Literal["sqrt", "none"], Tag.RESUMABLE] = "sqrt"
    """sqrt: multiply the learning rate by sqrt(environment instances of all ranks / 16)."""
    max_kl: float = Field(0.0, ge=0, le=100)
    """Lower the learning rate while approx_kl exceeds this; 0: never."""
    warm_up_messages: int = Field(0, ge=0, le=1000)
    """Number of messages that a rank receives before gossip.match_allreduce lengthens its steps in full."""
    pool_gradients: bool = False
    """With gossip.match_allreduce and RMSprop or Adam, let the ranks act as one optimizer. A2C does so by default; its
    messages then also hold the mean square of the gradients."""
    max_grad_norm: float = Field(0.5, ge=1e-6)
    """Maximum norm of the gradient; a longer one is scaled down."""
    centralize_gradients: bool | Auto = False
    """Shift the weight gradients of each unit to mean 0, which can make long runs diverge; auto: for cnn, cnn-small
    and cnn-lean with rmsprop."""
    center_steps: bool | Auto = "auto"
    """Take optimizer steps as if the input of every layer had mean 0; auto: if images are centred."""
    normalize_advantages: bool = False
    """Scale advantages to mean 0 and standard deviation 1, by running statistics of the last minibatches."""
    min_advantage_std: float = Field(0.1, gt=0, le=1e6)
    """Minimum standard deviation by which normalize_advantages divides, so that pure noise is not scaled up."""
    reward_scale: float = Field(1.0, gt=0, le=1e6)
    """Multiply rewards by this for learning, before they are clipped."""
    clip_rewards: bool | Auto = "auto"
    """Clip rewards to [-1, 1] for learning; auto: only for Atari."""
    end_return_on_life_loss: bool | Auto = "auto"
    """Treat a lost life as the end of an episode in returns, without a reset; auto: for Atari with preset mnih."""
    normalize_small_images: Annotated[bool, Tag.POLICY] = True
    """Let normalize_observations include uint8 images below 36 x 36, such as MiniGrid's grids of object codes."""
    center_images: Annotated[bool | Auto, Tag.POLICY] = "auto"
    """Subtract the running mean image from images of 36 x 36 pixels or more, and scale all pixels by one factor; auto:
    unless the network is your own."""
    amplify_faint_images: Annotated[bool, Tag.POLICY] = True
    """Scale centred images that are not bytes by their contrast, if that is below 1 / 255 of their bounds."""
    cut_last_rollout: Annotated[bool | Auto, Tag.RESUMABLE] = "auto"
    """End the last rollout at total_env_steps, and take all its optimizer steps; otherwise complete it, and take only
    the first. auto: except for Atari."""

    @property
    def modules(self) -> dict[str, str]:
        """The user's objective and optimizer."""
        return {name: getattr(self, name) for name in ("objective", "optimizer") if ":" in getattr(self, name)}

    @property
    def preprocessing(self) -> Preprocessing:
        """The treatment of rewards and images; each field is a setting."""
        return Preprocessing._make(getattr(self, name) for name in Preprocessing._fields)

    def can_live_on_device(self, job: Job) -> bool:
        """Return False for SOAP, and for the modules of a user that are promised arrays on the host."""
        return not (self.modules or self.optimizer == "soap" or job.network.distribution or job.gossip.is_own)

    def plan_rollouts(self, job: Job) -> RolloutPlan:
        """Return the rollouts. A recurrent policy needs all steps of a simulator in one minibatch."""
        num_parts = job.environment.num_envs * (self.rollout_length if job.network.recurrent == "none" else 1)
        num_minibatches = min(self.num_minibatches, num_parts)
        return RolloutPlan(
            length=self.rollout_length,
            num_doublings=self.rollout_doublings,
            cuts_last=not job.environment.is_atari if self.cut_last_rollout == "auto" else self.cut_last_rollout,
            life_ends_return=self.end_return_on_life_loss,
            num_minibatches=num_minibatches,
            is_reused=self.num_epochs * num_minibatches > 1,  # This tells PPO from A2C.
            is_measured=True,
            keeps_results=bool(self.objective),
        )

    def find_unused(self, job: Job) -> Iterator[tuple[tuple[str, ...], str]]:
        """Yield the settings that have no effect, with the reason."""
        if not job.environment.is_atari:
            yield ("end_return_on_life_loss",), f"environment.id is {job.environment.id!r}, which is not an Atari game"
        is_chosen = self.preset != "auto" or "optimizer" in self.model_fields_set
        yield from self.find_unused_by_optimizer(is_chosen=is_chosen)
        if "learning_rate_schedule" in self.model_fields_set and self.learning_rate_schedule != "inverse-sqrt":
            names = ("decay_after_env_steps",) if self.decay_after_env_steps else ()
            yield names, f"learner.learning_rate_schedule is {self.learning_rate_schedule!r}"
        if not self.objective:
            yield ("objective_kwargs",), "learner.objective is not set"
        if self.normalize_returns is True and not job.clips_rewards:
            yield ("reward_scale",), "learner.normalize_returns is true, which cancels any scale"

    def resolve(self, job: Job, problem: Problem) -> Job:
        """Return the job with its preset chosen, and with the values of that preset for a problem."""
        learner = self.model_validate(presets.choose_values(self, job, problem))
        network = presets.choose_network(learner.preset, job, problem)
        return job.model_copy(update={"learner": learner, "network": network})

    def scaled_learning_rate(self, num_simulators: int) -> float:
        """Return the first learning rate of a policy that learns from so many simulators."""
        is_scaled = self.learning_rate_scaling == "sqrt"
        return self.learning_rate * (math.sqrt(num_simulators / REFERENCE_SIMULATORS) if is_scaled else 1)

    def scheduled_entropy_coefficient(self, fraction_done: float) -> float:
        """Return the weight of the entropy bonus after a fraction in [0, 1] of the job's env steps."""
        return self.entropy_coefficient * (1 - fraction_done if self.entropy_coefficient_schedule == "linear" else 1)

    def describe_updates(self, job: Job, num_ranks: int, *, is_resolved: bool, num_done: int = 0) -> list[str]:
        """Return a line on the updates. Unless `is_resolved`, assume discrete actions, and images only in Atari."""
        job = self.resolve(job, Problem(job.num_simulators(num_ranks), has_large_images=job.environment.is_atari))
        is_guess = not (is_resolved or job.environment.is_atari)
        settings, plan, num_simulators = self.of(job), job.rollouts, num_ranks * job.environment.num_envs
        length, last_length = plan.length, job.rollout_length_after(job.total_env_steps - 1, num_ranks)
        num_steps = settings.num_epochs * plan.num_minibatches
        steps_each = math.ceil(job.total_env_steps / num_simulators)

        def count_updates(done: int) -> int:
            """Return the number of updates after each simulator has taken some steps."""
            num_short = 0
            while (current := job.rollout_length_after(done * num_simulators, num_ranks)) < last_length:
                num_short, done = num_short + 1, done + current
            return num_short + max(math.ceil((steps_each - done) / last_length), 0)

        left = f"{'left ' * bool(num_done)}about {count_updates(num_done // num_simulators):,}"
        num_rows = length * job.environment.num_envs / plan.num_minibatches
        other = "large images" + " or continuous actions" * (settings.optimizer != "soap")
        description = (
            f"{'PPO' if plan.is_reused else 'A2C'}: {describe_simulators(job, num_ranks)}, "
            f"rollout length {length}{f' (later {last_length})' * (last_length > length)}, "
            f"minibatch size {num_rows:,.0f} on each rank, optimizer steps per update "
            f"{num_steps}, updates {left}{f' (with {other}, the updates may differ)' * is_guess}"
        )
        if count_updates(0) * num_steps >= _MIN_OPTIMIZER_STEPS:
            return [description]
        needed = math.ceil(_MIN_OPTIMIZER_STEPS / num_steps) * length * num_simulators
        warning = (
            f"warning: total_env_steps is {job.total_env_steps:,}, which leaves each of {num_simulators:,} "
            f"simulators {steps_each:,} env steps, too few for most problems; raise it to {needed:,} or more, "
            "or use fewer simulators"
        )
        return [description, warning]

    def diagnose(self, job: Job, symptoms: Symptoms) -> str:
        """Return the first symptom of a run, and the setting to change; '' without one."""
        reason = self._explain_stuck(job, symptoms) if symptoms.is_stuck and symptoms.has_episodes else ""
        if reason or symptoms.is_explained:
            return reason
        is_idle = symptoms.has_updates and symptoms.last["noise_share"] > _MAX_NOISE_SHARE
        # A2C keeps wide actions for long, also where their means are useful.
        if is_idle and job.rollouts.is_reused and job.centers_rewards:
            return (
                "actions are hardly more than noise around 0: if `evaluate --against zero` shows no gain, and rewards "
                "are rare, set learner.preset = ppo-1.0"
            )
        return self._describe_early_ends(symptoms) if symptoms.has_episodes else ""

    def _explain_stuck(self, job: Job, symptoms: Symptoms) -> str:
        first_entropy, last = symptoms.first["entropy"], symptoms.last
        if (clipped := last["clipped_actions"]) > 0.9:
            return (
                f"{clipped:.0%} of actions lie at the bounds of the action space: lower learner.learning_rate, or set "
                "learner.normalize_observations = true"
            )
        # The entropy of continuous actions may be negative.
        if math.isnan(clipped) and last["entropy"] < 0.01 * first_entropy:
            return (
                f"the policy hardly tries other actions (entropy {last['entropy']:.2g}, at first {first_entropy:.2g}): "
                "raise learner.entropy_coefficient, or lower learner.learning_rate"
            )
        value_loss, policy_loss, cures = self.value_coefficient * last["value_loss"], last["policy_loss"], []
        if self.normalize_returns is False or self.reward_scale != 1:
            cures.append("learner.normalize_returns = true")
        if job.network.separate is False:
            cures.append("network.separate = true")
        if cures and value_loss > 1000 * policy_loss:
            return f"the value loss is {value_loss / policy_loss:,.0f} times the policy loss: set {' or '.join(cures)}"
        if abs(last["entropy"] - first_entropy) < 0.01 * abs(first_entropy):
            return (
                f"the policy is as random as at the start (entropy {last['entropy']:.3g}): raise "
                "learner.learning_rate, or if rewards are rare, train for longer"
                f"{' or set learner.preset = ppo-1.0' * job.centers_rewards}"
            )
        return ""

    def _describe_early_ends(self, symptoms: Symptoms) -> str:
        """Return a line if the short horizon of ppo-soap may have traded long episodes for quick rewards; else ''."""
        returns, lengths = symptoms.episodes["return"], symptoms.episodes["length"]
        last = lengths[-max(1, len(lengths) // 10) :]
        if self.preset != "ppo-soap" or not len(last) or not symptoms.last["num_terminated"] > 0:
            return ""
        # An episode as long as the longest may have reached a time limit, or the end of its task.
        are_short = np.median(last) < lengths.max() and last.mean() * (1 - self.gamma) < _NUM_HORIZONS
        if not (are_short and returns.std() > 0 and np.corrcoef(returns, lengths)[0, 1] > 0.5):
            return ""
        return (
            f"episodes still terminate after about {last.mean():,.0f} env steps, though longer ones earn more: train "
            "for longer, or set learner.preset = ppo-1.0, which looks further ahead"
        )
