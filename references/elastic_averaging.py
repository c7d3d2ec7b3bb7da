"""Zhang, Choromanska & LeCun 2015, Deep learning with Elastic Averaging SGD, algorithm 1.

https://arxiv.org/abs/1412.6651

When the master hears from a worker is a matter of chance: ``events`` are those of a run.

Not as in the paper: Nesterov momentum computes the gradient at weights that are shifted ahead by the momentum. In
manyhands, a worker sends these shifted weights; in the paper, it sends the unshifted ones.
"""

from collections.abc import Iterable

from torch import Tensor

from problem import Problem


def elastic_averaging(problem: Problem, *, events: Iterable[tuple[str, int, int]], period: int, pull: float) -> Tensor:
    p, tau, alpha, eta = problem.n, period, pull / problem.n, problem.lr(0)
    centre, x, t, optimizers = problem.x0, [problem.x0] * p, [0] * p, [problem.optimizer() for _ in range(p)]
    gradient: dict[int, Tensor] = {}  # by worker, at the weights x before the exchange
    difference: dict[int, Tensor] = {}  # α (x − centre)
    for event, i, j in events:
        if event == "gradient":
            gradient[i] = problem.gradient(x[i], problem.batch(i, sum(t)))
            if t[i] % tau != 0:
                x[i] = optimizers[i](x[i], gradient[i], eta)
            t[i] += 1
        elif event == "receive" and i == p:  # the master receives x from worker j
            difference[j] = alpha * (x[j] - centre)
            centre = centre + difference[j]
        elif event == "receive":
            x[i] = optimizers[i](x[i] - difference[i], gradient[i], eta)
    return centre
