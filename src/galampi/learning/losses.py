"""Losses of A2C and PPO. Each term returns its value per row, and its derivative with respect to the first argument."""

import numpy as np

from galampi.learning.compiler import Float64Vector, Matrix, Vector, compilable, compiled

_MAX_LOG_RATIO = 20.0
"""Upper limit on the log probability ratio, so that the square of a gradient stays finite in float32."""


@compilable
def a2c_loss(log_prob: np.ndarray, advantage: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Compute the policy loss of A2C (Mnih et al. 2016, Algorithm S3).

        L = -log pi(a) A

    Args:
        log_prob: [N], log pi(a).
        advantage: [N], A.
    """
    return -log_prob * advantage, -advantage


@compilable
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


@compilable
def value_loss(value: np.ndarray, target: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Compute the squared error of the value function.

        L = (V - R)^2

    Args:
        value: [N], V.
        target: [N], return R.
    """
    error = value - target
    return error * error, 2 * error


@compilable
def policy_change(log_ratio: np.ndarray, clip_range: float) -> tuple[np.ndarray, np.ndarray]:
    """Return the KL estimate [N] and whether each ratio is clipped [N], for log q = log(pi(a) / pi_old(a)).

    The mean of q - 1 - log q estimates KL(pi_old, pi) (Schulman 2020, "Approximating KL divergence"). The mean of
    |q - 1| > c is the clip fraction.
    """
    change = np.expm1(np.minimum(log_ratio, _MAX_LOG_RATIO))
    return change - log_ratio, np.abs(change) > clip_range


@compiled
def total_loss(
    log_prob: Vector,
    entropy: Vector,
    log_prob_gradient: Matrix,
    entropy_gradient: Matrix,
    value: Vector,
    old_log_prob: Vector,
    advantage: Vector,
    target: Vector,
    weight: Vector,
    clip_range: float,
    value_coefficient: float,
    entropy_coefficient: float,
    num_continuous: int,
    terms: Float64Vector,
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Compute the gradients of the loss L of a minibatch; an empty `old_log_prob` selects the policy loss of A2C.

        L = sum over rows of weight (policy loss + c_V value loss - c_H entropy)

    The first four arguments are a `Likelihood`; other arrays are [N]. `terms` [5] receives the weighted sums of policy
    loss, value loss, entropy, and the two results of `policy_change`.

    Returns:
        The gradients of L with respect to the outputs [N, n], the values [N], and `log_std` [num_continuous].
    """
    num_outputs = log_prob_gradient.shape[1] - num_continuous
    grad_outputs, grad_values = np.empty((len(value), num_outputs), np.float32), np.empty_like(value)
    grad_log_std = np.zeros(num_continuous, np.float32)
    terms[:] = 0
    for i in range(len(weight)):
        if len(old_log_prob):
            policy_term, grad_log_prob = ppo_loss(log_prob[i] - old_log_prob[i], advantage[i], clip_range)
            divergence, is_clipped = policy_change(log_prob[i] - old_log_prob[i], clip_range)
            terms[3] += weight[i] * divergence
            terms[4] += weight[i] * is_clipped
        else:
            policy_term, grad_log_prob = a2c_loss(log_prob[i], advantage[i])
            terms[3] = terms[4] = np.nan
        value_term, grad_value = value_loss(value[i], target[i])
        terms[0] += weight[i] * policy_term
        terms[1] += weight[i] * value_term
        terms[2] += weight[i] * entropy[i]
        grad_values[i] = weight[i] * value_coefficient * grad_value
        for j in range(num_outputs + num_continuous):
            grad_row = weight[i] * (
                grad_log_prob * log_prob_gradient[i, j] - entropy_coefficient * entropy_gradient[i, j]
            )
            if j < num_outputs:
                grad_outputs[i, j] = grad_row
            else:
                grad_log_std[j - num_outputs] += grad_row
    return grad_outputs, grad_values, grad_log_std


def explained_variance(value: np.ndarray, target: np.ndarray) -> float:
    """Return 1 - Var(R - V) / Var(R) for values V and returns R, [N] each; NaN if the returns do not vary.

    The minimum is -1: a short rollout with nearly equal returns would otherwise dominate any mean.
    """
    variance = float(target.var(dtype=np.float64)) if len(target) else 0.0
    return max(-1.0, 1 - float((target - value).var(dtype=np.float64)) / variance) if variance else float("nan")
