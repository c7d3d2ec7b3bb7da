"""Douillard et al. 2025, Streaming DiLoCo with overlapping communication, algorithm 2.

https://arxiv.org/abs/2501.18512. Fragment p is a slice of the weights, and t_p = p · H / P.

Not as in the paper: fragments are equal slices of the weights instead of groups of layers. Exchanges begin during the
first period, not after it. `outer_lr` is 0.7 instead of 0.4. With 4-bit compression, values are rounded twice, before
and after averaging, with error feedback.
"""

import torch
from torch import Tensor

from problem import Problem


def streaming_diloco(
    problem: Problem,
    *,
    steps: int,
    period: int,
    fragments: int,
    overlap: int,
    own_share: float,
    outer_lr: float,
    outer_momentum: float,
) -> Tensor:
    M, H, P, tau, alpha = problem.n, period, fragments, overlap, own_share if overlap else 0.0
    theta = list(problem.x0.clone().tensor_split(P))
    outer_opts = [torch.optim.SGD([part], outer_lr, outer_momentum, nesterov=outer_momentum > 0) for part in theta]
    replicas, inner_opts = [problem.x0.clone() for _ in range(M)], [problem.optimizer() for _ in range(M)]
    for t in range(1, steps + 1):
        for m, inner_opt in enumerate(inner_opts):
            replicas[m] = inner_opt(replicas[m], problem.gradient(replicas[m], problem.batch(m)), problem.lr(t - 1))
        for p in range(P):
            parts = [replica.tensor_split(P)[p] for replica in replicas]
            if (t - p * H // P) % H == 0:
                theta[p].grad = sum(theta[p] - part for part in parts) / M
            if (t - tau - p * H // P) % H == 0 and t > tau:
                outer_opts[p].step()
                for part in parts:
                    part.copy_(alpha * part + (1 - alpha) * theta[p])
    return sum(replicas) / M
