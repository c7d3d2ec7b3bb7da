"""Lian et al. 2018, Asynchronous Decentralized Parallel Stochastic Gradient Descent, algorithm 1.

https://arxiv.org/abs/1710.06952

Who averages with whom, and when, is a matter of chance: ``events`` are those of a run.

Not as in the paper: a worker answers requests only between two steps. The paper uses a second thread, which can answer
at any time.
"""

from collections.abc import Iterable

from torch import Tensor

from problem import Problem


def ad_psgd(problem: Problem, *, events: Iterable[tuple[str, int, int]]) -> Tensor:
    x, optimizers = [problem.x0] * problem.n, [problem.optimizer() for _ in range(problem.n)]
    asked: dict[tuple[int, int], Tensor] = {}  # by i and j: the weights with which i asked j to average
    mean: dict[int, Tensor] = {}  # for those who asked
    t = 0  # gradients so far
    for event, i, j in events:
        if event == "gradient":
            x[i] = optimizers[i](x[i], problem.gradient(x[i], problem.batch(i, t)), problem.lr(0))
            t += 1
        elif event == "send" and (j, i) not in asked:
            asked[i, j] = x[i]
        elif event == "send":  # i answers j: both take the mean of their weights
            x[i] = mean[j] = (x[i] + asked[j, i]) / 2
        elif (i, j) in asked:  # the answer reaches i, which adds the steps that it has taken since it asked
            x[i] = mean[i] + (x[i] - asked.pop((i, j)))
    return sum(x) / problem.n
