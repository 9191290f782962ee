"""Lines for the user of A2C and PPO: the size of the updates, and likely reasons why a run does not learn."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from galampi.job.learner_settings import Symptoms
from galampi.job.resolving import describe_simulators
from galampi.job.settings import Job

if TYPE_CHECKING:
    from galampi.algorithms.on_policy.settings import OnPolicySettings

MIN_OPTIMIZER_STEPS = 1000
"""Number of optimizer steps below which even easy problems are rarely learned."""
_MAX_NOISE_SHARE = 0.93
"""Share of noise in actions from which their means are below about a quarter of its standard deviation."""
_NUM_HORIZONS = 3
"""Episodes count as short below this multiple of 1 / (1 - gamma), which holds 95 % of the discounted weight."""


def describe_updates(settings: OnPolicySettings, job: Job, num_ranks: int, is_guess: bool, num_done: int) -> list[str]:
    """Return a line on the updates that a job has left after `num_done` env steps, and a warning if it has too few."""
    plan, num_simulators = job.rollouts, num_ranks * job.environment.num_envs
    length, num_steps = plan.length, settings.num_epochs * plan.num_minibatches
    steps_each = math.ceil(job.total_env_steps / num_simulators)
    last_length = job.rollout_length_after(job.total_env_steps - 1, num_ranks)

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
    if count_updates(0) * num_steps >= MIN_OPTIMIZER_STEPS:
        return [description]
    needed = math.ceil(MIN_OPTIMIZER_STEPS / num_steps) * length * num_simulators
    warning = (
        f"warning: total_env_steps is {job.total_env_steps:,}, which leaves each of {num_simulators:,} "
        f"simulators {steps_each:,} env steps, too few for most problems; raise it to {needed:,} or more, or use fewer "
        "simulators"
    )
    return [description, warning]


def diagnose(settings: OnPolicySettings, job: Job, symptoms: Symptoms) -> str:
    """Return the first symptom of a run, and the setting to change; '' without one."""
    reason = _explain_stuck(settings, job, symptoms) if symptoms.is_stuck and symptoms.has_episodes else ""
    if reason or symptoms.is_explained:
        return reason
    is_idle = symptoms.has_updates and symptoms.last["noise_share"] > _MAX_NOISE_SHARE
    # A2C keeps wide actions for long, also where their means are useful.
    if is_idle and job.rollouts.is_reused and job.centers_rewards:
        return (
            "actions are hardly more than noise around 0: if `evaluate --against zero` shows no gain, and rewards are "
            "rare, set learner.preset = ppo-1.0"
        )
    return _describe_early_ends(settings, symptoms) if symptoms.has_episodes else ""


def _explain_stuck(settings: OnPolicySettings, job: Job, symptoms: Symptoms) -> str:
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
    value_loss, policy_loss, cures = settings.value_coefficient * last["value_loss"], last["policy_loss"], []
    if settings.normalize_returns is False or settings.reward_scale != 1:
        cures.append("learner.normalize_returns = true")
    if job.network.separate is False:
        cures.append("network.separate = true")
    if cures and value_loss > 1000 * policy_loss:
        return f"the value loss is {value_loss / policy_loss:,.0f} times the policy loss: set {' or '.join(cures)}"
    if abs(last["entropy"] - first_entropy) < 0.01 * abs(first_entropy):
        return (
            f"the policy is as random as at the start (entropy {last['entropy']:.3g}): raise learner.learning_rate, or "
            f"if rewards are rare, train for longer{' or set learner.preset = ppo-1.0' * job.centers_rewards}"
        )
    return ""


def _describe_early_ends(settings: OnPolicySettings, symptoms: Symptoms) -> str:
    """Return a line if the short horizon of ppo-soap may have traded long episodes for quick rewards; else ''."""
    returns, lengths = symptoms.episodes["return"], symptoms.episodes["length"]
    last = lengths[-max(1, len(lengths) // 10) :]
    if settings.preset != "ppo-soap" or not len(last) or not symptoms.last["num_terminated"] > 0:
        return ""
    # An episode as long as the longest may have reached a time limit, or the end of its task.
    are_short = np.median(last) < lengths.max() and last.mean() * (1 - settings.gamma) < _NUM_HORIZONS
    if not (are_short and returns.std() > 0 and np.corrcoef(returns, lengths)[0, 1] > 0.5):
        return ""
    return (
        f"episodes still terminate after about {last.mean():,.0f} env steps, though longer ones earn more: train for "
        "longer, or set learner.preset = ppo-1.0, which looks further ahead"
    )
