"""Advantages and running returns of a rollout."""

import numpy as np

from galampi.learning.compiler import BoolMatrix, Float32, Float64Matrix, Float64Vector, Matrix, compiled


@compiled
def gae(
    rewards: Matrix, values: Matrix, terminated: BoolMatrix, truncated: BoolMatrix, gamma: Float32, lambda_: Float32
) -> np.ndarray:
    """Compute generalised advantage estimates (Schulman et al. 2016, equation 16).

        delta_t = r_t + gamma (1 - terminated_t) V_{t+1} - V_t
        A_t = delta_t + gamma lambda (1 - terminated_t) (1 - truncated_t) A_{t+1},  A_T = 0

    With lambda = 1, A_t + V_t is the n-step return of A3C (Mnih et al. 2016, Algorithm S3). A truncated episode
    continues with the value of its last observation, `values[t + 1]`. Rows that only reset a simulator need no mask: no
    return crosses the end of an episode.

    Args:
        rewards: [T, B] float32.
        values: [T+1, B] float32, values of the observations before each step and after the last.
        terminated: [T, B] bool, the return ends with the reward of this step.
        truncated: [T, B] bool, the episode was cut after this step.
        gamma: Discount factor.
        lambda_: Decay of the weight of later deltas.

    Returns:
        [T, B] float32.
    """
    advantages = np.zeros(values.shape, np.float32)
    for t in range(len(rewards) - 1, -1, -1):
        for b in range(rewards.shape[1]):
            advantages[t, b] = rewards[t, b] - values[t, b]
            if not terminated[t, b]:
                advantages[t, b] += gamma * values[t + 1, b]
                if not truncated[t, b]:
                    advantages[t, b] += gamma * lambda_ * advantages[t + 1, b]
    return advantages[:-1]


@compiled
def accumulate_returns(rewards: Float64Matrix, ends: BoolMatrix, gamma: float, carried: Float64Vector) -> None:
    """Replace rewards [T, B] by the running return R <- gamma R + r, which restarts after `ends` [T, B].

    `carried` [B] holds gamma R from one rollout to the next.
    """
    for t in range(len(rewards)):
        for b in range(len(carried)):
            rewards[t, b] += carried[b]
            carried[b] = 0 if ends[t, b] else gamma * rewards[t, b]
