"""Espeholt et al. 2018, IMPALA: Scalable Distributed Deep-RL with Importance Weighted Actor-Learners, section 4.

https://arxiv.org/abs/1802.01561

When actors start and their trajectories arrive is a matter of chance: ``events`` are those of a run. The model returns
a number for each action, then V(x). In a trajectory, γ is 0 where an episode ends.

Not as in the paper: all trajectories in a batch come from the same actor.
"""

from collections.abc import Iterable
from functools import partial

import torch
from torch import Tensor

from problem import Problem


def impala(problem: Problem, *, events: Iterable[tuple[str, int, int]], value: float, entropy: float) -> Tensor:
    x, step, t, learner = problem.x0, problem.optimizer(), 0, problem.n
    received: dict[int, Tensor] = {}  # by actor i: the weights of its policy μ
    for event, node, i in events:
        if (event, node) == ("send", learner):
            received[i] = x
        elif (event, node) == ("receive", learner):
            trajectories = problem.act(i, received[i])
            gradient = problem.gradient(x, trajectories, partial(loss, value=value, entropy=entropy))
            x, t = step(x, gradient, problem.lr(t / problem.n)), t + 1
    return x


def loss(outputs: Tensor, trajectories: Tensor, value: float, entropy: float) -> Tensor:
    a, log_mu, r, gamma = trajectories.unbind(-1)  # [b, n]
    log_pi, V = outputs[:, :-1, :-1].log_softmax(-1), outputs[..., -1]
    log_pi_a = log_pi.gather(-1, a.long()[..., None])[..., 0]
    with torch.no_grad():
        rho = c = (log_pi_a - log_mu).exp().clamp(max=1)
        delta = rho * (r + gamma * V[:, 1:] - V[:, :-1])
        v = V.clone()
        n = r.shape[1]
        for s in range(n):  # eq. 1
            for t in range(s, n):
                v[:, s] += (gamma * c)[:, s:t].prod(1) * delta[:, t]
        advantage = rho * (r + gamma * v[:, 1:] - V[:, :-1])
    losses = value / 2 * (v - V)[:, :-1] ** 2 - advantage * log_pi_a + entropy * (log_pi.exp() * log_pi).sum(-1)
    return losses.mean()
