"""Smith et al. 2017, Federated Multi-Task Learning, the baseline "Local" in section 5.2.

https://arxiv.org/abs/1705.10467
"""

import torch
from torch import Tensor

from problem import Problem


def alone(problem: Problem, *, rounds: int, fraction: float, local_epochs: int) -> Tensor:
    """The initial model, which nobody changes, and then the model of each client."""
    models = [problem.x0] * problem.n
    for t in range(rounds):
        for k in problem.cohort(fraction, t):
            step = problem.optimizer()
            for _ in range(local_epochs):
                for batch in problem.start.one_pass(k):
                    models[k] = step(models[k], problem.gradient(models[k], batch), problem.lr(t))
    return torch.cat([problem.x0, *models])
