"""Wang et al. 2020, Tackling the Objective Inconsistency Problem in Heterogeneous Federated Optimization.

https://arxiv.org/abs/2007.07481, with τ_eff = Σ p_i ‖a_i‖₁

Not as in the paper: the server always scales its step by the clients' mean distance (τ_eff in the paper). If `mu` is
above 0, the authors' code scales it by the mean number of steps instead.
"""

import torch
from torch import Tensor

from problem import Problem


def fednova(problem: Problem, *, rounds: int, fraction: float, local_epochs: int, momentum: float, mu: float) -> Tensor:
    x, n = problem.x0, problem.start.samples
    for t in range(rounds):
        S, lr = problem.cohort(fraction, t), problem.lr(t)
        p = {i: n[i] / sum(n[k] for k in S) for i in S}
        d, length = {}, {}
        for i in S:
            G = gradients(problem, i, x, local_epochs, lr, momentum, mu)
            a = coefficients(len(G), momentum, lr * mu)
            length[i] = sum(a)
            d[i] = sum(a_k * g_k for a_k, g_k in zip(a, G, strict=True)) / length[i]
        tau_eff = sum(p[i] * length[i] for i in S)
        x = x - tau_eff * sum(p[i] * lr * d[i] for i in S)
    return x


def gradients(problem: Problem, i: int, x: Tensor, epochs: int, lr: float, momentum: float, mu: float) -> list[Tensor]:
    """G_i, the gradients of the local steps of client i."""
    y, velocity, G = x, torch.zeros_like(x), []
    for _ in range(epochs):
        for batch in problem.start.one_pass(i):
            G.append(problem.gradient(y, batch))
            velocity = momentum * velocity + G[-1] + mu * (y - x)
            y = y - lr * velocity
    return G


def coefficients(tau: int, rho: float, alpha: float) -> list[float]:
    """a_i, how much each gradient adds to the local change: for momentum ρ, or a proximal term with α = ημ."""
    if alpha:
        assert not rho
        return [(1 - alpha) ** (tau - 1 - k) for k in range(tau)]
    return [(1 - rho ** (tau - k)) / (1 - rho) for k in range(tau)]
