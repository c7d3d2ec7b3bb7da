"""Li, He & Song 2021, Model-Contrastive Federated Learning, algorithm 1. https://arxiv.org/abs/2103.16257

Representations are the inputs of the last layer.

Not as in the paper: manyhands does not add a projection head to the model.
"""

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.func import functional_call

from problem import Batch, Problem


def moon(problem: Problem, *, rounds: int, fraction: float, local_epochs: int, mu: float, temperature: float) -> Tensor:
    w, n = problem.x0, problem.start.samples
    previous = [w] * problem.n
    for t in range(rounds):
        S, lr = problem.cohort(fraction, t), problem.lr(t)
        for i in S:
            w_i, step = w, problem.optimizer()
            for _ in range(local_epochs):
                for batch in problem.start.one_pass(i):
                    contrast = contrastive_gradient(problem, w_i, w, previous[i], batch, temperature)
                    w_i = step(w_i, problem.gradient(w_i, batch) + mu * contrast, lr)
            previous[i] = w_i
        w = sum(n[i] * previous[i] for i in S) / sum(n[i] for i in S)
    return w


def contrastive_gradient(
    problem: Problem, w: Tensor, w_glob: Tensor, w_prev: Tensor, batch: Batch, tau: float
) -> Tensor:
    """The gradient at w of ℓ_con = −log(exp(sim(z, z_glob)/τ) / (exp(sim(z, z_glob)/τ) + exp(sim(z, z_prev)/τ)))."""
    w = w.clone().requires_grad_()
    z, z_glob, z_prev = (representation(problem, each, batch) for each in (w, w_glob, w_prev))
    near, far = (torch.exp(F.cosine_similarity(z, other) / tau) for other in (z_glob, z_prev))
    return torch.autograd.grad(-torch.log(near / (near + far)).mean(), w)[0]


def representation(problem: Problem, w: Tensor, batch: Batch) -> Tensor:
    body = problem.model[:-1]  # type: ignore[index]
    parameters = {name: part for name, part in problem.named(w).items() if name in body.state_dict()}
    return functional_call(body, parameters, (batch[0].double(),))  # type: ignore[no-any-return]
