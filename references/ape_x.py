"""Horgan et al. 2018, Distributed Prioritized Experience Replay, algorithms 1 and 2. https://arxiv.org/abs/1803.00933

When actors start and their experience arrives is a matter of chance: ``events`` are those of a run. The model returns
an advantage for each action, then the value of the state.

Not as in the paper: the loss is the Huber loss, and the learner takes a fixed number of steps for each batch of
experience.
"""

from collections.abc import Iterable

import torch
from torch import Tensor
from torch.nn.functional import huber_loss

from problem import Problem


def ape_x(
    problem: Problem,
    *,
    events: Iterable[tuple[str, int, int]],
    capacity: int,
    replays: int,
    alpha: float,
    beta: float,
    follow: int,
) -> Tensor:
    theta, step, learner, added, t = problem.x0, problem.optimizer(), problem.n, 0, 0
    received: dict[int, Tensor] = {}  # by actor i: its weights
    memory: dict[int, tuple[Tensor, ...]] = {}
    priorities = torch.zeros(capacity, dtype=torch.float64)
    for event, node, i in events:
        if (event, node) == ("send", learner):
            received[i] = theta
        elif (event, node) == ("receive", learner):
            states, experience = (part.flatten(0, 1) for part in problem.act(i, received[i]))
            for (s, s_n), (a, R, gamma_n, _, delta) in zip(states, experience, strict=True):
                memory[added % capacity], priorities[added % capacity] = (s, s_n, a, R, gamma_n), delta
                added += 1
            eta = problem.lr(t / replays / problem.n)
            for _ in range(replays):
                if t % follow == 0:
                    theta_minus = theta
                p = (priorities[: len(memory)] + 1e-6) ** alpha
                k = problem.start.draw(len(states), p, "replay", t)
                w = (len(p) * p[k] / p.sum()) ** -beta
                s, s_n, a, R, gamma_n = map(torch.stack, zip(*[memory[int(place)] for place in k], strict=True))
                best = problem.outputs(theta, s_n)[:, :-1].argmax(-1)
                G = R + gamma_n * q(problem.outputs(theta_minus, s_n), best)
                priorities[k] = (G - q(problem.outputs(theta, s), a)).abs()
                gradient = problem.gradient(theta, (s, torch.stack([a, G, w / w.max()], dim=-1)), loss)
                theta, t = step(theta, gradient, eta), t + 1
    return theta


def loss(outputs: Tensor, targets: Tensor) -> Tensor:
    a, G, w = targets.unbind(-1)
    return (w * huber_loss(q(outputs, a), G, reduction="none")).mean()


def q(outputs: Tensor, a: Tensor) -> Tensor:
    """The value of an action: Wang et al. 2016, Dueling Network Architectures, eq. 9."""
    A, V = outputs[:, :-1], outputs[:, -1]
    return V + A.gather(1, a.long()[:, None])[:, 0] - A.mean(1)
