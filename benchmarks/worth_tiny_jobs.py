"""Tiny trainings for `worth_search.py`. All workers of all settings take their step at once, as rows of one matrix."""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from math import cos, pi, prod
from typing import Literal, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

import manyhands
from manyhands.updates.codes.signs import BLOCK, ArrivedCodes, LeavingCode, code_bytes, exchange_progress
from manyhands.updates.compression import Coder
from manyhands.updates.quantisation import E3M0

BATCH = 64
"""of all workers together"""
WARM_UP = 0.05
DECAYS = {"cosine": lambda done: (1 + cos(pi * done)) / 2, "linear": lambda done: 1 - done, "constant": lambda done: 1}


@cache
def samples(dataset: str, part: str) -> tuple[Tensor, Tensor]:
    """Inputs and targets: images of 8 × 8 pixels with their classes, or four characters with the next one."""
    if dataset == "shakespeare":
        text = getattr(manyhands.load_task("shakespeare/gpt:context=4"), part)
        return text.inputs.long(), text.targets[:, -1].long()
    images = getattr(manyhands.load_task(f"{dataset}/logistic"), part)
    return F.avg_pool2d(images.inputs[..., 2:26, 2:26] / 80 - 1, 3).flatten(1), images.targets.long()


# Each model takes inputs [copies, batch, …] and matrices [copies, inputs, outputs], and returns logits.


def perceptron(images: Tensor, first: Tensor, second: Tensor, head: Tensor) -> Tensor:
    return ((images @ first).relu() @ second).relu() @ head


def batch_normed(images: Tensor, first: Tensor, second: Tensor, head: Tensor) -> Tensor:
    def normed(features: Tensor) -> Tensor:
        centred = features - features.mean(1, keepdim=True)
        return centred * ((centred * centred).mean(1, keepdim=True) + 1e-5).rsqrt()

    return normed(normed(images @ first).relu() @ second).relu() @ head


def gated(text: Tensor, embedding: Tensor, gate: Tensor, up: Tensor, down: Tensor, head: Tensor) -> Tensor:
    """A language model with one residual block, which has a layer norm and a gate."""
    characters = text.flatten(1)[..., None].expand(-1, -1, embedding.shape[-1])
    stream = 8 * embedding.gather(1, characters).view(*text.shape[:2], -1)
    normed = F.layer_norm(stream, stream.shape[-1:])
    return (stream + (F.silu(normed @ gate) * (normed @ up)) @ down) @ head


def adapted(images: Tensor, down1: Tensor, up1: Tensor, down2: Tensor, up2: Tensor, head: Tensor) -> Tensor:
    """The pretrained perceptron with LoRA and a new head."""
    first, second, _ = pretrained()
    hidden = (images @ first + images @ down1 @ up1 / 4).relu()
    return (hidden @ second + hidden @ down2 @ up2 / 4).relu() @ head


def fine_tuned(images: Tensor, first: Tensor, second: Tensor, head: Tensor) -> Tensor:
    """The pretrained perceptron with a new head. Its other layers change more slowly."""
    old_first, old_second, _ = pretrained()
    return perceptron(images, old_first.add(first, alpha=0.25), old_second.add(second, alpha=0.25), head)


@cache
def pretrained() -> list[Tensor]:
    job = replace(JOBS["perceptron, AdamW"], dataset="mnist")
    return [matrix[0] for matrix in job.matrices(train(job, [Setting(lr=0.01)], workers=1, steps=1000, seed=99))]


class Muon(torch.optim.Optimizer):
    """Muon for all matrices of all copies, with steps about as long as those of AdamW."""

    def __init__(self, groups: list[dict], matrices: Callable[[Tensor], list[Tensor]]) -> None:
        super().__init__(groups, {"lr": 0.0})
        self.matrices = matrices

    @torch.no_grad()
    def step(self) -> None:
        for group in self.param_groups:
            (weights,) = group["params"]
            velocity = self.state[weights].setdefault("velocity", torch.zeros_like(weights))
            direction = weights.grad + 0.95 * velocity.mul_(0.95).add_(weights.grad)
            pairs = zip(self.matrices(weights.flatten(0, 1)), self.matrices(direction.flatten(0, 1)), strict=True)
            for matrix, update in pairs:
                matrix -= 0.2 * max(matrix.shape[1:]) ** 0.5 * group["lr"] * orthogonalised(update)


def orthogonalised(matrices: Tensor) -> Tensor:
    """Muon's five iterations of Newton and Schulz, for matrices that are at least as high as wide."""
    matrices = matrices / (matrices.norm(dim=(1, 2), keepdim=True) + 1e-7)
    for _ in range(5):
        gram = matrices.mT @ matrices
        matrices = matrices.baddbmm(matrices, gram.baddbmm(gram, gram, beta=-4.775, alpha=2.0315), beta=3.4445)
    return matrices


@dataclass(frozen=True)
class TinyJob:
    model: Callable[..., Tensor]
    shapes: tuple[tuple[int, int], ...]
    dataset: str
    method: Literal["AdamW", "Muon", "RMSprop", "SGD", "plain SGD"]
    """SGD has a momentum of 0.9, and plain SGD has none"""
    decay: str
    is_skewed: bool = False
    """whether each worker gets other classes"""
    dtype: torch.dtype = torch.float32
    """to which the optimizer rounds the weights. The strategies keep what their own changes lose by that"""

    @property
    def is_adaptive(self) -> bool:
        return not self.method.endswith("SGD")

    def initial_weights(self, seed: int) -> Tensor:
        generator = torch.Generator().manual_seed(seed)
        return torch.cat(
            [torch.randn(prod(shape), generator=generator) / (2 * shape[0]) ** 0.5 for shape in self.shapes]
        )

    def matrices(self, weights: Tensor) -> list[Tensor]:
        parts = weights.split([prod(shape) for shape in self.shapes], 1)
        return [part.unflatten(1, shape) for part, shape in zip(parts, self.shapes, strict=True)]

    def loss(self, weights: Tensor, inputs: Tensor, targets: Tensor) -> Tensor:
        """The sum of the mean losses of all copies."""
        logits = self.model(inputs, *self.matrices(weights))
        return F.cross_entropy(logits.flatten(0, 1), targets.flatten()) * len(weights)

    def test_loss(self, weights: Tensor) -> float:
        inputs, targets = samples(self.dataset, "test")
        return self.loss(weights[None], inputs[None], targets[None]).item()

    def optimizer(self, groups: list[dict]) -> torch.optim.Optimizer:
        if self.method == "AdamW":
            return torch.optim.AdamW(groups, fused=True)
        if self.method == "Muon":
            return Muon(groups, self.matrices)
        if self.method == "RMSprop":
            return torch.optim.RMSprop(groups)
        return torch.optim.SGD(groups, momentum=0.9 if self.method == "SGD" else 0, weight_decay=1e-4, fused=True)

    def rate_factor(self, step: int, steps: int) -> float:
        return min((step + 1) / (WARM_UP * steps), DECAYS[self.decay](step / steps))


LAYERS = (64, 32), (32, 32), (32, 10)
GATED = (65, 8), (32, 32), (32, 32), (32, 32), (32, 65)
ADAPTERS = (64, 8), (8, 32), (32, 8), (8, 32), (32, 10)
JOBS = {
    "perceptron, AdamW": TinyJob(perceptron, LAYERS, "fashion-mnist", "AdamW", "cosine"),
    "text, AdamW": TinyJob(gated, GATED, "shakespeare", "AdamW", "cosine"),
    "LoRA, AdamW": TinyJob(adapted, ADAPTERS, "fashion-mnist", "AdamW", "linear"),
    "fine-tuning, AdamW, constant": TinyJob(fine_tuned, LAYERS, "fashion-mnist", "AdamW", "constant"),
    "batch norm, SGD": TinyJob(batch_normed, LAYERS, "mnist", "SGD", "cosine"),
    "perceptron, SGD": TinyJob(perceptron, LAYERS, "fashion-mnist", "SGD", "linear"),
    "perceptron, SGD, constant": TinyJob(perceptron, LAYERS, "mnist", "SGD", "constant"),
}
UNUSUAL_JOBS = {
    "perceptron, Muon": replace(JOBS["perceptron, AdamW"], method="Muon"),
    "text, RMSprop": replace(JOBS["text, AdamW"], method="RMSprop"),
    "perceptron, plain SGD": replace(JOBS["perceptron, SGD"], method="plain SGD"),
    "text, plain SGD": replace(JOBS["text, AdamW"], method="plain SGD"),
    "text, AdamW, bfloat16": replace(JOBS["text, AdamW"], dtype=torch.bfloat16),
    "perceptron, SGD, bfloat16": replace(JOBS["perceptron, SGD"], dtype=torch.bfloat16),
    "other classes, AdamW": replace(JOBS["perceptron, AdamW"], is_skewed=True),
    "other classes, SGD": replace(JOBS["perceptron, SGD"], is_skewed=True),
}


class Setting(NamedTuple):
    lr: float
    period: int = 1
    outer_lr: float = 1.0
    outer_momentum: float = 0.0
    is_compressed: bool = True
    overlap: int = 0
    """above 0 for streaming SGD, and 0 for DiLoCo"""


class OuterSteps:
    """DiLoCo's exchanges for settings with the same period and compression. ``weights``: [settings, workers, P]."""

    def __init__(self, settings: Sequence[Setting], weights: Tensor) -> None:
        self.period, self.is_compressed, self.weights = settings[0].period, settings[0].is_compressed, weights
        self.rate = torch.tensor([[setting.outer_lr] for setting in settings])
        self.momentum = torch.tensor([[setting.outer_momentum] for setting in settings])
        self.anchor, self.velocity = weights[:, 0].clone(), torch.zeros_like(weights[:, 0])
        self.padding = -weights.shape[2] % E3M0.bucket  # no two workers share a scale
        size = F.pad(weights, (0, self.padding)).numel()
        self.coder = Coder(E3M0(), ((size,),), {}, stream="update", seed=0, rank=0)

    def exchange(self) -> None:
        changes = self.anchor[:, None] - self.weights
        if self.is_compressed:
            padded = F.pad(changes, (0, self.padding))
            changes = self.coder.decode(self.coder.encode(padded.flatten())).view_as(padded)[..., : changes.shape[2]]
        gradient = changes.mean(1)
        self.velocity.mul_(self.momentum).add_(gradient)
        self.anchor -= self.rate * (gradient + self.momentum * self.velocity)
        self.weights.copy_(self.anchor[:, None])


class Stream:
    """The exchanges of streaming SGD for one setting, with the strategy's own code. ``weights``: [workers, P]."""

    def __init__(self, setting: Setting, weights: Tensor) -> None:
        self.setting, self.weights, self.shared = setting, weights, weights.clone()
        self.under_way = deque[tuple[slice, Tensor]]()

    def after_step(self, step: int) -> None:
        period, size = self.setting.period, self.weights.shape[1]
        if len(self.under_way) == self.setting.overlap:
            self._merge()
        blocks, turn = -(-size // BLOCK), step % period
        self._send(slice(*(min(end * blocks // period * BLOCK, size) for end in (turn, turn + 1))))

    def finish(self) -> None:
        while self.under_way:
            self._merge()
        self._send(slice(0, self.weights.shape[1]))
        self._merge()
        self.weights.copy_(self.shared)

    def _send(self, part: slice) -> None:
        codes = torch.empty(len(self.weights), code_bytes(part.stop - part.start), dtype=torch.uint8)
        for worker, code in enumerate(codes if codes.numel() else ()):
            unmerged = [sent[worker] for place, sent in self.under_way if place == part]
            leaving = LeavingCode(code, unmerged, self.setting.outer_lr)
            exchange_progress([self.weights[worker, part]], self.shared[worker, part], None, leaving)
        self.under_way.append((part, codes))

    def _merge(self) -> None:
        part, codes = self.under_way.popleft()
        rows, shares = list(codes), [1 / len(codes)] * len(codes)
        for worker, sent in enumerate(rows if codes.numel() else ()):
            arrived = ArrivedCodes(sent, rows, shares)
            exchange_progress([self.weights[worker, part]], self.shared[worker, part], arrived, None)


def batches(job: TinyJob, workers: int, steps: int, seed: int) -> Tensor:
    """The indices of the samples, [steps, workers, batch]. The total batches do not depend on the workers."""
    targets, generator = samples(job.dataset, "train")[1], torch.Generator().manual_seed(seed)
    epochs = [torch.randperm(len(targets), generator=generator) for _ in range(steps * BATCH // len(targets) + 1)]
    rows = torch.cat(epochs)[: steps * BATCH].view(steps, -1)
    if job.is_skewed:
        rows = rows.gather(1, targets[rows].argsort(stable=True))
    return rows.view(steps, workers, -1)


def neighbours(keys: Sequence[object]) -> list[slice]:
    """The stretches of equal keys."""
    starts = [index for index, key in enumerate(keys) if index == 0 or key != keys[index - 1]]
    return list(map(slice, starts, [*starts[1:], len(keys)]))


def train(job: TinyJob, settings: Sequence[Setting], workers: int, steps: int, seed: int) -> Tensor:
    """The final weights of each setting, [settings, P]. One worker takes no outer steps."""
    inputs, targets = samples(job.dataset, "train")
    weights = job.initial_weights(seed).repeat(len(settings), workers, 1)
    same_rate = neighbours([setting.lr for setting in settings])
    optimizer = job.optimizer([{"params": [weights[rows]]} for rows in same_rate])
    same_exchange = neighbours([(setting.period, setting.is_compressed, setting.overlap) for setting in settings])
    of_diloco = [rows for rows in same_exchange if workers > 1 and not settings[rows.start].overlap]
    outer_steps = [OuterSteps(settings[rows], weights[rows]) for rows in of_diloco]
    streams = [Stream(setting, rows) for setting, rows in zip(settings, weights, strict=True) if setting.overlap]
    for step, batch in enumerate(batches(job, workers, steps, seed)):
        lost = weights - weights.to(job.dtype)
        weights -= lost
        copies = weights.flatten(0, 1).detach().requires_grad_()
        job.loss(copies, inputs[batch].repeat(len(settings), 1, 1), targets[batch].repeat(len(settings), 1)).backward()
        for group, rows in zip(optimizer.param_groups, same_rate, strict=True):
            group["params"][0].grad = copies.grad.view_as(weights)[rows]
            group["lr"] = settings[rows.start].lr * job.rate_factor(step, steps)
        optimizer.step()
        weights.copy_(weights.to(job.dtype) + lost)
        for outer in outer_steps:
            if (step + 1) % outer.period == 0 or step + 1 == steps:
                outer.exchange()
        for stream in streams:
            stream.after_step(step)
    for stream in streams:
        stream.finish()
    return weights[:, 0]
