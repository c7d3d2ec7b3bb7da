"""Optimizers whose steps depend on whole layers, and the register of all optimizers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import prod, sqrt
from typing import TYPE_CHECKING, Any

from manyhands.bounds import Decay, NotNegative, Positive
from manyhands.training.optimizer import (
    SGD,
    AdamMoments,
    AdamW,
    EmbeddingShape,
    FromTask,
    Mask,
    Optimizer,
    Shapes,
    SignSGD,
    State,
    is_weight,
)

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class LARS(Optimizer):
    """Layer-wise adaptive rate scaling for large batches (You et al. 2017, https://arxiv.org/abs/1708.03888).

    SGD with momentum that scales the gradient of each layer to a fixed share of the norm of its weights:

        ratio = trust · ‖w‖ / (‖g‖ + weight_decay · ‖w‖ + 1e-9),  and 1 if ‖w‖ or ‖g‖ is 0
        m ← momentum · m + ratio · (g + weight_decay · w),   w ← w − lr · m

    As usual, the learning rate is applied after the momentum, and norms and biases (tensors with at most one
    dimension) have ratio 1 and no decay.
    """

    name = "lars"
    default_lr = 1.0
    layerwise = True

    momentum: Decay = 0.9
    """share of the previous step's velocity that is kept"""
    weight_decay: NotNegative = 5e-4
    """add this multiple of the weights to their gradient, except for norms and biases"""
    trust: Positive = 0.001
    """length of a layer's step at learning rate 1, as a share of the norm of its weights"""

    def init(self, parameters: Tensor) -> State:
        """``momentum`` [T] of zeros."""
        return {"momentum": parameters.new_zeros(parameters.shape)}

    def _step(
        self, parameters: Tensor, gradient: Tensor, scale: float, state: State, lr: float, mask: Mask, shapes: Shapes
    ) -> None:
        momentum = state["momentum"].mul_(self.momentum)
        lengths, slopes = _norms(parameters, shapes), _norms(gradient, shapes) * scale
        ratios = self.trust * lengths / (slopes + self.weight_decay * lengths + 1e-9)
        for part, shape, ratio in zip(_layers(shapes), shapes, _factors(ratios, lengths, slopes), strict=True):
            if not is_weight(shape):
                momentum[part].add_(gradient[part], alpha=scale)
                continue
            _add(momentum[part], gradient[part], ratio * scale)
            if self.weight_decay:
                _add(momentum[part], parameters[part], ratio * self.weight_decay)
        parameters.add_(momentum, alpha=-lr)


@dataclass(frozen=True, kw_only=True)
class LAMB(AdamMoments):
    """Adam with steps in proportion to the norm of each layer's weights, for large batches (You et al. 2020).

    https://arxiv.org/abs/1904.00962, algorithm 2, where φ is the identity. With m and v as in AdamW:

        r = (m / (1 − beta1ᵗ)) / (√(v / (1 − beta2ᵗ)) + epsilon),   u = r + weight_decay · w
        w ← w − lr · ‖w‖ / ‖u‖ · u,  without the ratio if ‖w‖ or ‖u‖ is 0

    Norms and biases (tensors with at most one dimension) have ratio 1 and no decay.
    """

    name = "lamb"
    default_lr = 0.01
    layerwise = True

    epsilon: Positive = 1e-6
    """added to the root of the mean squared gradient"""
    weight_decay: NotNegative = 0.01
    """add this multiple of the weights to the direction of the step, except for norms and biases"""

    def _step(
        self, parameters: Tensor, gradient: Tensor, scale: float, state: State, lr: float, mask: Mask, shapes: Shapes
    ) -> None:
        descent = parameters.new_zeros(parameters.shape)  # −r, and then −u
        self.descend(descent, gradient, scale, state, lr=1.0, weight_decay=0.0)
        if self.weight_decay:
            for part, shape in zip(_layers(shapes), shapes, strict=True):
                if is_weight(shape):
                    descent[part].add_(parameters[part], alpha=-self.weight_decay)
        lengths, updates = _norms(parameters, shapes), _norms(descent, shapes)
        ratios = _factors(lengths / updates, lengths, updates)
        for part, shape, ratio in zip(_layers(shapes), shapes, ratios, strict=True):
            _add(parameters[part], descent[part], lr * ratio if is_weight(shape) else lr)


@dataclass(frozen=True, kw_only=True)
class Muon(AdamMoments):
    """Steps in which all directions of a hidden layer's matrix have about the same length (Jordan et al. 2024).

    https://kellerjordan.github.io/posts/muon/. With the momentum B of the gradient g and Nesterov's look ahead:

        B ← momentum · B + g,   O = orthogonal(g + momentum · B),   w ← w − lr · 0.2 · √max(rows, columns) · O

    The factor makes steps as long as those of AdamW (Liu et al. 2025, https://arxiv.org/abs/2502.16982), so that both
    can have the same learning rate. AdamW changes everything else: embeddings, the first and the last matrix,
    norms and biases. The kernels of a convolution count as rows of a matrix.

    As the inner optimizer of `diloco`, this is MuLoCo (Thérien et al. 2025, https://arxiv.org/abs/2505.23725).
    """

    name = "muon"
    default_lr = 1e-3
    layerwise = True

    momentum: Decay = 0.95
    """share of the previous steps' gradients that is kept, for the matrices of hidden layers"""
    weight_decay: NotNegative = 0.01
    """shrink weights by this share of the learning rate in each step, except for norms and biases"""

    def init(self, parameters: Tensor) -> State:
        """That of AdamW, and ``momentum`` [T] of zeros."""
        return super().init(parameters) | {"momentum": parameters.new_zeros(parameters.shape)}

    def _step(
        self, parameters: Tensor, gradient: Tensor, scale: float, state: State, lr: float, mask: Mask, shapes: Shapes
    ) -> None:
        descent = parameters.new_zeros(parameters.shape)
        self.descend(descent, gradient, scale, state, lr=1.0, weight_decay=0.0)
        momentum, matrices = state["momentum"].mul_(self.momentum).add_(gradient, alpha=scale), hidden(shapes)
        for place, (part, shape) in enumerate(zip(_layers(shapes), shapes, strict=True)):
            if place in matrices:
                ahead = (gradient[part] * scale).add_(momentum[part], alpha=self.momentum).view(shape[0], -1)
                descent[part] = orthogonal(ahead).mul_(-0.2 * sqrt(max(ahead.shape))).flatten()
            if is_weight(shape):
                parameters[part].mul_(1 - lr * self.weight_decay)
        parameters.add_(descent, alpha=lr)

    def flops(self, shapes: Shapes) -> int:
        """Each of the five steps of `orthogonal` has three products."""
        sides = [sorted((shapes[place][0], prod(shapes[place][1:]))) for place in hidden(shapes)]
        return 5 * sum(2 * short**2 * (2 * long + short) for short, long in sides)


def hidden(shapes: Shapes) -> list[int]:
    """The places of all matrices except embeddings, the first and the last."""
    inner = [place for place, shape in enumerate(shapes) if is_weight(shape)][1:-1]
    return [place for place in inner if not isinstance(shapes[place], EmbeddingShape)]


def orthogonal(matrix: Tensor) -> Tensor:
    """U V^T for a matrix U S V^T, with singular values between about 0.7 and 1.2 instead of 1.

    These are five steps of Newton and Schulz's iteration, with the factors of Jordan et al.
    """
    wide: Tensor = matrix if matrix.shape[0] <= matrix.shape[1] else matrix.T
    wide = wide / wide.norm().clamp(min=1e-7)
    for _ in range(5):
        gram = wide @ wide.T
        wide = 3.4445 * wide + (-4.775 * gram + 2.0315 * gram @ gram) @ wide
    return wide if matrix.shape[0] <= matrix.shape[1] else wide.T


BUILT_IN: dict[str, type[Optimizer]] = {kind.name: kind for kind in (SGD, AdamW, LARS, LAMB, Muon, SignSGD)}
OPTIMIZERS: dict[str, type[Optimizer]] = {**BUILT_IN, FromTask.name: FromTask}
"""all that a run can choose by name; your own classes join them"""


def _layers(shapes: Shapes) -> Iterator[slice]:
    """The place of each layer in the vector."""
    start = 0
    for shape in shapes:
        yield slice(start, start := start + prod(shape))


def _norms(vector: Tensor, shapes: Shapes) -> Tensor:
    """The norm of each layer in the vector, [layers]; in float64 on processors."""
    import torch

    norms = torch.stack([vector[part].norm() for part in _layers(shapes)])
    return norms.double() if norms.is_cpu else norms


def _factors(ratios: Tensor, norms: Tensor, others: Tensor) -> Sequence[Any]:
    """The ratio of each layer, or 1 if one of its norms is 0: numbers, but tensors on a GPU, where reading waits."""
    import torch

    ratios = torch.where((norms == 0) | (others == 0), 1.0, ratios)
    return ratios.tolist() if ratios.is_cpu else ratios.unbind()


def _add(target: Tensor, vector: Tensor, factor: Any) -> None:
    """target ← target + factor · vector, for one of the `_factors`."""
    if isinstance(factor, float):
        target.add_(vector, alpha=factor)
    else:
        target.addcmul_(vector, factor)
