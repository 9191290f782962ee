"""Advantages of a rollout, and how well the values predict its returns."""

import numpy as np


def gae(
    rewards: np.ndarray,
    values: np.ndarray,
    next_values: np.ndarray,
    terminated: np.ndarray,
    truncated: np.ndarray,
    gamma: float,
    lambda_: float,
) -> np.ndarray:
    """Compute generalised advantage estimates (Schulman et al. 2016, equation 16).

        delta_t = r_t + gamma (1 - terminated_t) V'_t - V_t
        A_t = delta_t + gamma lambda (1 - terminated_t) (1 - truncated_t) A_{t+1},  A_T = 0

    With lambda = 1, A_t + V_t is the n-step return of A3C (Mnih et al. 2016, Algorithm S3). A truncated episode
    continues with the value of its last observation.

    Args:
        rewards: [T, B] float32.
        values: [T, B] float32, values V of the observations before each step.
        next_values: [T, B] float32, values V' of the observations after each step.
        terminated: [T, B] bool, the return ends with the reward of this step.
        truncated: [T, B] bool, the episode was cut after this step.
        gamma: Discount factor.
        lambda_: Decay of the weight of later deltas.

    Returns:
        [T, B] float32.
    """
    advantages: np.ndarray = rewards + np.where(terminated, 0, gamma * next_values) - values
    decays = np.float32(gamma * lambda_) * ~(terminated | truncated)
    for earlier, decay, later in zip(advantages[-2::-1], decays[-2::-1], advantages[:0:-1], strict=True):
        earlier += decay * later  # noqa: PLW2901
    return advantages


def explained_variance(value: np.ndarray, target: np.ndarray) -> float:
    """Return 1 - Var(R - V) / Var(R) for values V and returns R, [N] each; NaN if the returns do not vary.

    The minimum is -1: a short rollout with nearly equal returns would otherwise dominate any mean.
    """
    variance = float(target.var(dtype=np.float64)) if len(target) else 0.0
    return max(-1.0, 1 - float((target - value).var(dtype=np.float64)) / variance) if variance else float("nan")
