"""Douillard et al. 2026, Decoupled DiLoCo for Resilient Distributed Pre-training, with one fragment.

https://arxiv.org/abs/2604.21428

When learners send and receive is a matter of chance: ``events`` are those of a run. The paper weights a learner by
tokens · tokens / steps. All batches have the same number of tokens here, so this is its number of steps.

Not as in the paper: if a worker misses an outer step, the server counts its progress as zero. Also, a worker keeps what
it learns while the server's answer is on its way; the paper discards this progress.
"""

from collections.abc import Iterable

import torch
from torch import Tensor

from problem import Problem


def decoupled_diloco(
    problem: Problem, *, events: Iterable[tuple[str, int, int]], outer_lr: float, outer_momentum: float
) -> Tensor:
    M, syncer, theta = problem.n, problem.n, problem.x0.clone()
    outer_opt = torch.optim.SGD([theta], outer_lr, outer_momentum, nesterov=outer_momentum > 0)
    inner_opts = [problem.optimizer() for _ in range(M)]
    start, replica, answer = ([problem.x0] * M for _ in range(3))
    steps, t = [0] * M, 0
    sent: list[list[tuple[int, Tensor]]] = [[] for _ in range(M)]  # by learner, its steps and its progress
    arrived: dict[int, tuple[int, Tensor]] = {}  # by learner, the sums of what it has sent

    for event, m, peer in events:
        if event == "gradient":
            replica[m] = inner_opts[m](replica[m], problem.gradient(replica[m], problem.batch(m, t)), problem.lr(0))
            steps[m], t = steps[m] + 1, t + 1
        elif event == "send" and m == syncer:
            if arrived:
                mean = sum(w * delta for w, delta in arrived.values()) / sum(w for w, _ in arrived.values())
                theta.grad = mean * len(arrived) / M
                outer_opt.step()
                arrived.clear()
            answer[peer] = theta.clone()
        elif event == "send":
            sent[m].append((steps[m], start[m] - replica[m]))
            start[m], steps[m] = replica[m], 0
        elif m == syncer:
            (w, delta), (w_before, delta_before) = sent[peer].pop(0), arrived.get(peer, (0, 0.0))
            arrived[peer] = w_before + w, delta_before + delta
        else:
            start[m], replica[m] = answer[m], answer[m] + replica[m] - start[m]
    return theta
