"""Log probabilities of actions and entropies of their distributions, with gradients."""

import math

import numpy as np

from galampi.learning.compiler import IntVector, Matrix, Vector, compiled

Likelihood = tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]
"""log pi(a) [N], entropy [N], and the gradient [N, n + 2 k] of each with respect to outputs and `log_std`."""


@compiled
def likelihood(outputs: Matrix, log_std: Matrix, max_log_std: Vector, actions: Matrix, sizes: IntVector) -> Likelihood:
    """Return the `Likelihood` of actions with d categorical and k normal components, all independent.

    Args:
        outputs: [N, n + k], the logits of each categorical component, then the means.
        log_std: [N, k] or [1, k], log standard deviations.
        max_log_std: [k], values of `log_std` above which the gradient of the entropy is 0.
        actions: [N, d + k], the categorical components, counted from 0, then the normal ones.
        sizes: [d], number of choices of each categorical component; n is their sum.
    """
    (num_rows, width), num_normal = outputs.shape, log_std.shape[1]
    log_prob, entropy = np.zeros(num_rows, np.float32), np.zeros(num_rows, np.float32)
    grad_log_prob = np.zeros((num_rows, width + num_normal), np.float32)
    grad_entropy = np.zeros((num_rows, width + num_normal), np.float32)
    for i in range(num_rows):
        start = 0
        for choice in range(len(sizes)):
            # p = softmax(logits);  H = -sum p log p;  d log p_a = [j = a] - p_j;  d H = -p_j (log p_j + H)
            stop, largest, total, own_entropy = start + sizes[choice], outputs[i, start], np.float32(0), np.float32(0)
            for j in range(start, stop):
                largest = max(largest, outputs[i, j])
            for j in range(start, stop):
                grad_entropy[i, j] = outputs[i, j] - largest
                grad_log_prob[i, j] = np.exp(grad_entropy[i, j])
                total += grad_log_prob[i, j]
            log_total = np.log(total)
            for j in range(start, stop):
                grad_log_prob[i, j] /= -total
                grad_entropy[i, j] -= log_total
                own_entropy += grad_log_prob[i, j] * grad_entropy[i, j]
            chosen = min(max(start + int(actions[i, choice]), start), stop - 1)
            log_prob[i] += grad_entropy[i, chosen]
            entropy[i] += own_entropy
            for j in range(start, stop):
                grad_entropy[i, j] = grad_log_prob[i, j] * (grad_entropy[i, j] + own_entropy)
            grad_log_prob[i, chosen] += 1
            start = stop
        for j in range(num_normal):
            # u = (a - mean) / std;  log p = -u^2 / 2 - log std - log(2 pi) / 2;  H = log std + log(2 pi e) / 2
            log = log_std[min(i, len(log_std) - 1), j]
            inverse_std = np.exp(-log)
            standard = (actions[i, len(sizes) + j] - outputs[i, start + j]) * inverse_std
            log_prob[i] -= standard * standard / 2 + log + math.log(2 * math.pi) / 2
            entropy[i] += log + math.log(2 * math.pi * math.e) / 2
            grad_log_prob[i, start + j], grad_log_prob[i, width + j] = standard * inverse_std, standard * standard - 1
            grad_entropy[i, width + j] = log <= max_log_std[j]
    return log_prob, entropy, grad_log_prob, grad_entropy
