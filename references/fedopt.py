"""Reddi et al. 2021, Adaptive Federated Optimization, algorithm 2. https://arxiv.org/abs/2003.00295

For ``sgd`` with momentum: FedAvgM, Hsu et al. 2019, https://arxiv.org/abs/1909.06335

Not as in the paper: clients are weighted by their samples, as in FedAvg. The paper's algorithm 2 gives them equal
weights.
"""

from typing import Any

import torch
from torch import Tensor

from fedavg import client_update
from problem import Problem


def fedopt(problem: Problem, *, rounds: int, fraction: float, local_epochs: int, server_optimizer: Any) -> Tensor:
    x, n, o = problem.x0, problem.start.samples, server_optimizer
    m = torch.zeros_like(x)
    v = torch.full_like(x, getattr(o, "tau", 0.0) ** 2)
    for t in range(rounds):
        S = problem.cohort(fraction, t)
        ends = {i: client_update(problem, i, x, local_epochs, problem.lr(t)) for i in S}
        delta = sum(n[i] * (ends[i] - x) for i in S) / sum(n[i] for i in S)
        if o.name == "sgd":
            m = o.momentum * m + delta
            x = x + o.lr * m
            continue
        m = o.beta1 * m + (1 - o.beta1) * delta
        if o.name == "adagrad":
            v = v + delta**2
        if o.name == "yogi":
            v = v - (1 - o.beta2) * delta**2 * torch.sign(v - delta**2)
        if o.name == "adam":
            v = o.beta2 * v + (1 - o.beta2) * delta**2
        x = x + o.lr * m / (v.sqrt() + o.tau)
    return x
