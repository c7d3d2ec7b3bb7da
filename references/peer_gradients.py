"""Strom 2015, Scalable Distributed DNN Training Using Commodity GPU Cloud Computing, with top-k for its threshold.

https://www.isca-archive.org/interspeech_2015/strom15_interspeech.html

Not as in the paper: with `top-k`, a worker sends a fixed number of its largest gradient values. The paper sends all
values above a threshold.
"""

from torch import Tensor

from problem import Mean, Problem


def peer_gradients(problem: Problem, *, steps: int, k: int | None = None) -> Tensor:
    """Every worker sends the k largest entries, or all, and keeps the rest for later."""
    w, step, mean = problem.x0, problem.optimizer(), Mean(problem.n, k)
    for t in range(steps):
        w = step(w, mean([problem.gradient(w, problem.batch(i)) for i in range(problem.n)]), problem.lr(t))
    return w
