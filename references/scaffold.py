"""Karimireddy et al. 2020, SCAFFOLD: Stochastic Controlled Averaging for Federated Learning, algorithm 1, option II.

https://arxiv.org/abs/1910.06378
The new c_i is the mean of the local gradients. With plain SGD, that is the paper's c_i − c + (x − y_i) / (K · lr).
"""

import torch
from torch import Tensor

from problem import Problem


def scaffold(problem: Problem, *, rounds: int, fraction: float, local_epochs: int, server_lr: float) -> Tensor:
    x, N = problem.x0, problem.n
    c, c_of = torch.zeros_like(x), [torch.zeros_like(x)] * N
    for t in range(rounds):
        S, lr = problem.cohort(fraction, t), problem.lr(t)
        changes = []
        for i in S:
            y, step, G = x, problem.optimizer(), []
            for _ in range(local_epochs):
                for batch in problem.start.one_pass(i):
                    G.append(problem.gradient(y, batch))
                    y = step(y, G[-1] - c_of[i] + c, lr)
            c_new = sum(G) / len(G)
            changes.append((y - x, c_new - c_of[i]))
            c_of[i] = c_new
        x = x + server_lr * sum(dy for dy, _ in changes) / len(S)
        c = c + sum(dc for _, dc in changes) / N
    return x
