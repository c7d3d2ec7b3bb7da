"""Kolehmainen et al. 2025, NoLoCo, equations 1 to 3, for pairs of workers and β = γ, as in the authors' code.

https://arxiv.org/abs/2506.10911
"""

import torch
from torch import Tensor

from manyhands.utils import seeds
from problem import Problem


def noloco(problem: Problem, *, steps: int, period: int, outer_lr: float, outer_momentum: float) -> Tensor:
    n, inner_opts = problem.n, [problem.optimizer() for _ in range(problem.n)]
    phi, theta = [problem.x0] * n, [problem.x0] * n
    delta = [torch.zeros_like(problem.x0)] * n
    for t in range(steps):
        theta = [
            step(theta[i], problem.gradient(theta[i], problem.batch(i)), problem.lr(t))
            for i, step in enumerate(inner_opts)
        ]
        if (t + 1) % period == 0 or t + 1 == steps:
            order = seeds.stream(problem.start.specification.seed, "pairs", t).permutation(n).tolist()
            moved = [theta[i] - phi[i] for i in range(n)]
            phi_before = phi
            for group in (order[i : i + 2] for i in range(0, n, 2)):
                gradient = sum(moved[j] for j in group) / len(group)
                mean = sum(phi_before[j] for j in group) / len(group)
                for i in group:
                    delta[i] = outer_momentum * delta[i] + outer_lr * gradient - outer_lr * (phi_before[i] - mean)
            phi = [phi[i] + delta[i] for i in range(n)]
            theta = phi
    return sum(theta) / n
