"""Acar et al. 2021, Federated Learning Based on Dynamic Regularization, algorithm 1.

https://arxiv.org/abs/2111.04263. A client minimises its objective by some steps of SGD, as in the paper's experiments.
"""

import torch
from torch import Tensor

from problem import Problem


def feddyn(problem: Problem, *, rounds: int, fraction: float, local_epochs: int, alpha: float) -> Tensor:
    theta, m = problem.x0, problem.n
    h, g = torch.zeros_like(theta), [torch.zeros_like(theta)] * m  # g_k = ∇L_k at the last θ_k
    for t in range(rounds):
        P, lr = problem.cohort(fraction, t), problem.lr(t)
        theta_of = {}
        for k in P:
            theta_k, step = theta, problem.optimizer()
            for _ in range(local_epochs):
                for batch in problem.start.one_pass(k):
                    theta_k = step(theta_k, problem.gradient(theta_k, batch) - g[k] + alpha * (theta_k - theta), lr)
            g[k] = g[k] - alpha * (theta_k - theta)
            theta_of[k] = theta_k
        h = h - alpha / m * sum(theta_of[k] - theta for k in P)
        theta = sum(theta_of.values()) / len(P) - h / alpha
    return theta
