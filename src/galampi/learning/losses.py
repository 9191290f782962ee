"""Losses of A2C and PPO. Each returns its value for N rows, and its derivative by the first argument."""

import numpy as np

_MAX_LOG_RATIO = 20.0
"""Limit on log q, so that the square of a gradient stays finite in float32."""


def a2c_loss(log_prob: np.ndarray, advantage: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Compute the policy loss of A2C (Mnih et al. 2016, Algorithm S3).

        L = -log pi(a) A

    Args:
        log_prob: [N], log pi(a).
        advantage: [N], A.
    """
    return -log_prob * advantage, -advantage


def ppo_loss(log_ratio: np.ndarray, advantage: np.ndarray, clip_range: float) -> tuple[np.ndarray, np.ndarray]:
    """Compute the clipped policy loss of PPO (Schulman et al. 2017, equation 7).

        L = max(-q A, -clip(q, 1 - c, 1 + c) A),    q = pi(a) / pi_old(a)

    At q = 1 it has the derivative of `a2c_loss`.

    Args:
        log_ratio: [N], log q, where pi_old is the policy that acted.
        advantage: [N], A.
        clip_range: c; infinity never clips.
    """
    ratio = np.exp(np.minimum(log_ratio, _MAX_LOG_RATIO))
    unclipped = -advantage * ratio
    clipped = -advantage * np.minimum(np.maximum(ratio, 1 - clip_range), 1 + clip_range)
    return np.maximum(unclipped, clipped), unclipped * (unclipped >= clipped)


def value_loss(value: np.ndarray, target: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Compute the squared error of the value function.

        L = (V - R)^2

    Args:
        value: [N], V.
        target: [N], return R.
    """
    error = value - target
    return error * error, 2 * error


def policy_change(log_ratio: np.ndarray, clip_range: float) -> tuple[np.ndarray, np.ndarray]:
    """Return two measures [N] of the policy's change since it acted.

    The mean of q - 1 - log q estimates KL(pi_old, pi) (Schulman 2020, "Approximating KL divergence"). The mean of
    |q - 1| > c is the clip fraction.
    """
    change = np.expm1(np.minimum(log_ratio, _MAX_LOG_RATIO))
    return change - log_ratio, np.abs(change) > clip_range


def explained_variance(value: np.ndarray, target: np.ndarray) -> float:
    """Return 1 - Var(R - V) / Var(R) for values V and returns R, [N] each; NaN if the returns do not vary.

    The minimum is -1: a short rollout with nearly equal returns would otherwise dominate any mean.
    """
    variance = float(target.var(dtype=np.float64)) if len(target) else 0.0
    return max(-1.0, 1 - float((target - value).var(dtype=np.float64)) / variance) if variance else float("nan")
