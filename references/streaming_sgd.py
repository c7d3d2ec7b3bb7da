"""Signs of each worker's progress, one slice in each step, with the merge of CocktailSGD.

Wang et al. 2023, CocktailSGD: Fine-tuning Foundation Models over 500Mbps Networks, algorithm 1,
https://proceedings.mlr.press/v202/wang23t.html.

Not as in the paper: only the merge is that of CocktailSGD. The paper compresses in another way, and has a server and a
delay of one step. Here, the training ends with an exchange of all slices. With ``reduce="slices"``, the mean travels as
signs too, with error feedback, and so arrives twice as late.
"""

from math import ceil, frexp, ldexp

import torch
import torch.nn.functional as F
from torch import Tensor

from problem import Problem

BLOCK = 256


def signs(vector: Tensor, factor: float) -> Tensor:
    """In each block, the signs times a multiple of the mean magnitude. One with a zero sends only its larger half."""
    blocks = F.pad(vector, (0, -len(vector) % BLOCK)).view(-1, BLOCK)
    for block in blocks:
        if not block.all():
            first, second = block.chunk(2)
            (first if second.abs().sum() > first.abs().sum() else second).zero_()
        if block.any():
            mantissa, exponent = frexp(factor * block[block != 0].abs().mean())
            block.sign_().mul_(ldexp(int(128 * mantissa), exponent - 7))  # the scale has 7 binary digits
    return blocks.flatten()[: len(vector)]


def streaming_sgd(
    problem: Problem, *, steps: int, period: int, overlap: int, outer_lr: float, ramp: int, reduce: str
) -> Tensor:
    n, optimizers = problem.n, [problem.optimizer() for _ in range(problem.n)]
    shared, x = problem.x0.clone(), [problem.x0.clone() for _ in range(n)]
    blocks, under_way = ceil(len(shared) / BLOCK), list[tuple[slice, list[Tensor]]]()
    is_sliced, missed = reduce == "slices", torch.zeros_like(shared)

    def send(part: slice, rate: float) -> None:
        messages = [torch.zeros_like(shared) for _ in range(n)]
        for i in range(n):
            unsent = x[i] - shared - sum(earlier[i] for _, earlier in under_way)
            messages[i][part] = signs(unsent[part], 1.5 * rate)
            x[i] = x[i] + (1 - 1 / rate) * messages[i]
        under_way.append((part, messages))

    def merge(*, as_signs: bool) -> None:
        part, messages = under_way.pop(0)
        mean = sum(messages) / n
        if as_signs:
            missed.add_(mean)
            mean[part] = signs(missed[part], 1.5)
            missed.sub_(mean)
        shared.add_(mean)
        for i in range(n):
            x[i] = x[i] + (mean - messages[i])

    for t in range(steps):
        for i, optimizer in enumerate(optimizers):
            x[i] = optimizer(x[i], problem.gradient(x[i], problem.batch(i)), problem.lr(t))
        if t >= (2 * overlap if is_sliced else overlap):
            merge(as_signs=is_sliced)
        turn, rate = t % period, outer_lr if t >= ramp else 1 + (outer_lr - 1) * t / ramp
        send(slice(turn * blocks // period * BLOCK, (turn + 1) * blocks // period * BLOCK), rate)
    while under_way:
        merge(as_signs=is_sliced)
    send(slice(None), outer_lr)
    merge(as_signs=False)
    return shared
