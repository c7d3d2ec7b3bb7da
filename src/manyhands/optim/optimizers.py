"""Optimizers that work on flat vectors.

An optimizer is also configuration, so torch is imported only when something is computed. The state is a dictionary of
tensors, which checkpoints save as it is. On meta tensors, which have no values, a step does nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, fields, replace
from math import atan2, cos, hypot, pi, prod, sin, sqrt
from typing import TYPE_CHECKING, Any, ClassVar, TypeAlias

from manyhands.utils.bounds import Decay, NotNegative, Positive
from manyhands.utils.config.values import Component, Family, accept_fields
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import trainable, without_gradient
from manyhands.utils.user_code.own_code import is_of_package

if TYPE_CHECKING:
    from torch import Tensor, nn

    from manyhands.optim.schedule import Tick

State: TypeAlias = "dict[str, Tensor]"
Mask: TypeAlias = "Tensor | None"
Shapes: TypeAlias = Sequence[tuple[int, ...]]
_EACH = " of each tensor"

WORTH_META = 2**22
"""parameters above which the size of a state is found faster on the device "meta" """


@dataclass(frozen=True, kw_only=True)
class Optimizer(Component):
    """The options of an optimizer; its state is passed to each call.

    ``clip_norm`` first scales the whole gradient, like torch.nn.utils.clip_grad_norm_:
    g ← g · min(1, clip_norm / (‖g‖ + 1e-6)). Raises UserError if an option is out of range.
    """

    default_lr: ClassVar[float] = 0.05
    """learning rate of runs that do not choose one"""
    layerwise: ClassVar[bool] = False
    """whether the step of a parameter depends on the other parameters of its layer"""

    clip_norm: Positive | None = None
    """scale gradients with a larger norm down to this norm; default: no limit"""

    def __post_init__(self) -> None:
        accept_fields(self, "--optimizer.")

    def __str__(self) -> str:
        """The name and the options that differ from their defaults: ``sgd:momentum=0.9``."""
        given = [(option.name, getattr(self, option.name), option.default) for option in fields(self)]
        options = ",".join(f"{name}={value}" for name, value, default in given if value != default)
        return f"{self.name}:{options}" if options else self.name

    @property
    def elementwise(self) -> bool:
        """Whether the step of a parameter depends only on its own gradients, so that parts can step separately."""
        return not self.layerwise and self.clip_norm is None

    @property
    def needs_decay_mask(self) -> bool:
        """Whether ``step`` must be given a decay mask."""
        return False

    def init(self, parameters: Tensor) -> State:
        """The state before the first step, for parameters [T]."""
        raise NotImplementedError

    def step(
        self,
        parameters: Tensor,
        gradient: Tensor,
        state: State,
        lr: float,
        decay_mask: Mask = None,
        shapes: Shapes = (),
    ) -> None:
        """Make one step: update ``parameters`` [T] and ``state`` in place, and leave ``gradient`` [T] unchanged.

        ``decay_mask`` [T] is 1 where weight decay applies and 0 elsewhere; None applies it everywhere. ``shapes`` are
        those of the layers in the vector, in order; only layerwise optimizers need them.
        """
        import torch

        assert parameters.shape == gradient.shape
        assert decay_mask is not None or not self.needs_decay_mask
        assert not self.layerwise or sum(map(prod, shapes)) == parameters.numel(), "shapes of other layers"
        if parameters.is_meta:
            return
        with torch.no_grad():
            scale = 1.0
            if self.clip_norm is not None:
                norm = gradient.norm()
                if norm.is_cpu:
                    scale = self.clipping(float(norm))
                else:  # reading the norm would wait for the device
                    gradient = gradient * (self.clip_norm / (norm + 1e-6)).clamp(max=1.0)
            self._step(parameters, gradient, scale, state, lr, decay_mask, shapes)

    def _step(
        self, parameters: Tensor, gradient: Tensor, scale: float, state: State, lr: float, mask: Mask, shapes: Shapes
    ) -> None:
        """``step`` with ``scale`` times the gradient."""
        raise NotImplementedError

    def step_used(
        self, parameters: Tensor, gradient: Tensor, state: State, lr: float, decay_mask: Mask, shapes: Shapes
    ) -> None:
        """Take a step that skips the tensors without a gradient, as torch does: their values and their state stay.

        Once that has happened, each tensor has its own copy of the scalars in the state, such as the number of steps.
        """
        if self.skips_unused or parameters.is_meta:
            return self.step(parameters, gradient, state, lr, decay_mask, shapes)
        unused, scalars = without_gradient(gradient, shapes), [name for name, one in state.items() if not one.dim()]
        if not any(unused) and not any(name.endswith(_EACH) for name in state):
            return self.step(parameters, gradient, state, lr, decay_mask, shapes)
        for name in scalars:
            state[name + _EACH] = state.pop(name).repeat(len(shapes))
        gradient = gradient * self.clipping(float(gradient.norm())) if self.clip_norm else gradient
        unclipped, end = replace(self, clip_norm=None), 0
        for place, shape in enumerate(shapes):
            part = slice(end, end := end + prod(shape))
            if not unused[place]:
                own = {
                    name.removesuffix(_EACH): value[place if name.endswith(_EACH) else part]
                    for name, value in state.items()
                }
                mask = None if decay_mask is None else decay_mask[part]
                unclipped.step(parameters[part], gradient[part], own, lr, mask, [shape])
        return None

    def step_all(
        self, parameters: Tensor, gradient: Tensor, state: State, lr: float, decay_mask: Mask, shapes: Shapes
    ) -> None:
        """Take a step in which every tensor is known to have a gradient.

        `step_used` finds that out itself, but has to wait for a GPU to do so.
        """
        step = self.step_used if any(name.endswith(_EACH) for name in state) else self.step
        step(parameters, gradient, state, lr, decay_mask, shapes)

    @property
    def skips_unused(self) -> bool:
        """Whether `step` leaves tensors without a gradient alone anyway."""
        return False

    def state_like(self, parameters: Tensor) -> State:
        """Tensors that take as much memory as the state after some steps."""
        needs_no_values = parameters.numel() > WORTH_META and is_of_package(type(self))
        return self.init(parameters.to("meta") if needs_no_values else parameters)

    def remembers(self, state: State) -> bool:
        """Whether a state makes the next step differ from that of a new optimizer."""
        return bool(state)

    def at(self, tick: Tick) -> Optimizer:
        """The optimizer for a step at this time of the run. Only one with its own scheduler changes."""
        return self

    def rate(self, lr: float) -> float:
        """Return the learning rate of a step that is given ``lr``. Only an optimizer's own scheduler changes it."""
        return lr

    @property
    def is_plain_sgd(self) -> bool:
        """Whether each step subtracts exactly the learning rate times the gradient."""
        return False

    def flops(self, shapes: Shapes) -> int:
        """Operations in the matrix products of a step, for the simulated clock. Most optimizers have none."""
        return 0

    def clipping(self, norm: float) -> float:
        """The factor for a gradient of this norm."""
        return min(1.0, self.clip_norm / (norm + 1e-6)) if self.clip_norm else 1.0

    def reach(self, steps: int, shrink: float = 0.0) -> float:
        """How far the first steps go at learning rate 1 if each gradient, with its weight decay, is 1.

        The gradients g₁ … g_τ change the weights by −lr · Σₖ aₖ gₖ; this is ‖a‖₁ = Σₖ aₖ of FedNova (Wang et al. 2020,
        https://arxiv.org/abs/2007.07481, section 4.1). ``shrink`` is lr · μ for a proximal pull μ. Only SGD makes
        longer steps for longer gradients; for other optimizers this is τ, the number of steps.
        """
        return float(steps)


OPTIMIZERS: Family[Optimizer] = Family("optimizer", Optimizer, usual="sgd")


@OPTIMIZERS.register("sgd")
@dataclass(frozen=True, kw_only=True)
class SGD(Optimizer):
    """Stochastic gradient descent.

    The same as torch.optim.SGD:

        d ← g + weight_decay · w
        m ← momentum · m + d
        w ← w − lr · m,  or with Nesterov (Sutskever et al. 2013)  w ← w − lr · (d + momentum · m)

    With ``decay_norms_and_biases=False`` there is no decay where ``decay_mask`` is 0 (Goyal et al. 2017,
    https://arxiv.org/abs/1706.02677, section 5.1).
    """

    default_lr = 0.05

    momentum: Decay = 0.0
    """share of the previous step's velocity that is kept"""
    nesterov: bool = False
    """use Nesterov momentum"""
    weight_decay: NotNegative = 0.0
    """add this multiple of the weights to their gradient"""
    decay_norms_and_biases: bool = True
    """apply the weight decay to norms and biases"""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.nesterov and not self.momentum:
            raise UserError("nesterov needs a momentum above 0, such as 0.9")

    @property
    def needs_decay_mask(self) -> bool:
        return self.weight_decay > 0 and not self.decay_norms_and_biases

    @property
    def skips_unused(self) -> bool:
        return type(self) is SGD and not (self.momentum or self.weight_decay)

    @property
    def is_plain_sgd(self) -> bool:
        return type(self) is SGD and not (self.momentum or self.weight_decay or self.clip_norm)

    def init(self, parameters: Tensor) -> State:
        """Empty, or ``momentum`` [T] of zeros."""
        return {"momentum": parameters.new_zeros(parameters.shape)} if self.momentum else {}

    def _step(
        self, parameters: Tensor, gradient: Tensor, scale: float, state: State, lr: float, mask: Mask, shapes: Shapes
    ) -> None:
        import torch

        if not self.momentum:
            self._decay(parameters, parameters, -lr * self.weight_decay, mask)
            parameters.add_(gradient, alpha=-lr * scale)
            return
        # Each of these lines passes over the memory once and creates no temporary vector.
        momentum = state["momentum"]
        if scale == 1.0:
            torch.add(gradient, momentum, alpha=self.momentum, out=momentum)
        else:
            momentum.mul_(self.momentum).add_(gradient, alpha=scale)
        self._decay(momentum, parameters, self.weight_decay, mask)
        if self.nesterov:
            self._decay(parameters, parameters, -lr * self.weight_decay, mask)
            parameters.add_(gradient, alpha=-lr * scale)
            parameters.add_(momentum, alpha=-lr * self.momentum)
        else:
            parameters.add_(momentum, alpha=-lr)

    def _decay(self, target: Tensor, parameters: Tensor, scale: float, mask: Tensor | None) -> None:
        """Add scale · mask · parameters to the target, in place."""
        if not self.weight_decay:
            return
        if mask is None:
            target.add_(parameters, alpha=scale)
        else:
            target.addcmul_(parameters, mask, value=scale)

    def reach(self, steps: int, shrink: float = 0.0) -> float:
        # (τ − ρ (1 − ρ^τ) / (1 − ρ)) / (1 − ρ) for momentum ρ, and (1 − (1 − shrink)^τ) / shrink for a pull.
        velocity = distance = 0.0
        for _ in range(steps):
            gradient = 1.0 - shrink * distance
            velocity = self.momentum * velocity + gradient
            distance += gradient + self.momentum * velocity if self.nesterov else velocity
        return distance


@dataclass(frozen=True, kw_only=True)
class AdamMoments(Optimizer):
    """The moments of Adam (Kingma & Ba 2015, https://arxiv.org/abs/1412.6980) and the step that they give."""

    beta1: Decay = 0.9
    """share of the mean gradient that is kept in each step"""
    beta2: Decay = 0.999
    """share of the mean squared gradient that is kept in each step"""
    epsilon: Positive = 1e-8
    """added to the root of the mean squared gradient"""
    weight_decay: NotNegative = 0.01
    """add this multiple of the weights to the direction of the step, decoupled from the gradient"""

    def init(self, parameters: Tensor) -> State:
        """``mean`` and ``square`` [T] of zeros, and ``steps``, the number of steps as a float32 scalar."""
        moments = {name: parameters.new_zeros(parameters.shape) for name in ("mean", "square")}
        return {**moments, "steps": parameters.new_zeros(())}

    def descend(
        self, target: Tensor, gradient: Tensor, scale: float, state: State, lr: float, weight_decay: float
    ) -> None:
        """target ← (1 − lr · weight_decay) · target − lr · direction, in one pass of torch's fused kernel."""
        from torch.optim.adamw import adamw

        adamw(
            [target],
            [gradient if scale == 1.0 else gradient * scale],
            [state["mean"]],
            [state["square"]],
            [],
            [state["steps"]],
            fused=True,
            amsgrad=False,
            beta1=self.beta1,
            beta2=self.beta2,
            lr=lr,
            weight_decay=weight_decay,
            eps=self.epsilon,
            maximize=False,
        )


@OPTIMIZERS.register("adamw")
@dataclass(frozen=True, kw_only=True)
class AdamW(AdamMoments):
    """Adam with decoupled weight decay (Loshchilov & Hutter 2019, https://arxiv.org/abs/1711.05101).

    The same as torch.optim.AdamW, where t counts the steps from 1:

        w ← w − lr · weight_decay · w
        m ← beta1 · m + (1 − beta1) · g,   v ← beta2 · v + (1 − beta2) · g²
        w ← w − lr · (m / (1 − beta1ᵗ)) / (√(v / (1 − beta2ᵗ)) + epsilon)
    """

    default_lr = 1e-3

    decay_norms_and_biases: bool = True
    """apply the weight decay to norms and biases"""

    @property
    def needs_decay_mask(self) -> bool:
        return self.weight_decay > 0 and not self.decay_norms_and_biases

    def _step(
        self, parameters: Tensor, gradient: Tensor, scale: float, state: State, lr: float, mask: Mask, shapes: Shapes
    ) -> None:
        weight_decay = self.weight_decay
        if mask is not None and weight_decay:  # the kernel takes no mask
            parameters.addcmul_(parameters, mask, value=-lr * weight_decay)
            weight_decay = 0.0
        self.descend(parameters, gradient, scale, state, lr, weight_decay)


def decay_mask(module: nn.Module) -> Tensor:
    """1 for the weights of layers, 0 for biases and the parameters of norms; float [T], trainable parameters only."""
    import torch

    return torch.cat([one.new_full((one.numel(),), float(is_weight(one.shape))) for one in trainable(module)])


class EmbeddingShape(tuple[int, ...]):
    """The shape of an embedding table. Muon must tell it from the matrix of a dense layer."""


def shapes_of(module: nn.Module) -> tuple[tuple[int, ...], ...]:
    """The shapes of the trainable tensors, in their order in the vector."""
    from torch import nn

    tables = {id(layer.weight) for layer in module.modules() if isinstance(layer, nn.Embedding | nn.EmbeddingBag)}
    return tuple(EmbeddingShape(one.shape) if id(one) in tables else tuple(one.shape) for one in trainable(module))


def is_weight(shape: Sequence[int]) -> bool:
    """Whether this is the shape of a layer's weight; biases and parameters of norms have at most one dimension."""
    return len(shape) > 1


@OPTIMIZERS.register("lars")
@dataclass(frozen=True, kw_only=True)
class LARS(Optimizer):
    """Layer-wise adaptive rate scaling for large batches (You et al. 2017, https://arxiv.org/abs/1708.03888).

    SGD with momentum that scales the gradient of each layer to a fixed share of the norm of its weights:

        ratio = trust · ‖w‖ / (‖g‖ + weight_decay · ‖w‖ + 1e-9),  and 1 if ‖w‖ or ‖g‖ is 0
        m ← momentum · m + ratio · (g + weight_decay · w),   w ← w − lr · m

    As usual, the learning rate is applied after the momentum, and norms and biases (tensors with at most one
    dimension) have ratio 1 and no decay.
    """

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


@OPTIMIZERS.register("lamb")
@dataclass(frozen=True, kw_only=True)
class LAMB(AdamMoments):
    """Adam with steps in proportion to the norm of each layer's weights, for large batches (You et al. 2020).

    https://arxiv.org/abs/1904.00962, algorithm 2, where φ is the identity. With m and v as in AdamW:

        r = (m / (1 − beta1ᵗ)) / (√(v / (1 − beta2ᵗ)) + epsilon),   u = r + weight_decay · w
        w ← w − lr · ‖w‖ / ‖u‖ · u,  without the ratio if ‖w‖ or ‖u‖ is 0

    Norms and biases (tensors with at most one dimension) have ratio 1 and no decay.
    """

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


@OPTIMIZERS.register("muon")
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

    default_lr = 1e-3
    layerwise = True

    momentum: Decay = 0.95
    """share of the previous steps' gradients that is kept, for the matrices of hidden layers"""
    weight_decay: NotNegative = 0.01
    """shrink weights by this share of the learning rate in each step, except for norms and biases"""

    def init(self, parameters: Tensor) -> State:
        """The state of AdamW, and ``momentum`` [T] of zeros."""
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


@OPTIMIZERS.register("sign")
@dataclass(frozen=True, kw_only=True)
class SignSGD(Optimizer):
    """Every weight moves by the learning rate, against the sign of its gradient.

        w ← w − lr · weight_decay · w − lr · sign(g)

    Bernstein et al. 2018, https://arxiv.org/abs/1802.04434. The step of `demo`.
    """

    default_lr = 1e-3

    weight_decay: NotNegative = 0.0
    """shrink weights by this share of the learning rate in each step"""

    def init(self, parameters: Tensor) -> State:
        return {}

    def _step(
        self, parameters: Tensor, gradient: Tensor, scale: float, state: State, lr: float, mask: Mask, shapes: Shapes
    ) -> None:
        parameters.mul_(1 - lr * self.weight_decay).sub_(gradient.sign(), alpha=lr)


@OPTIMIZERS.register("torch")
@dataclass(frozen=True, kw_only=True)
class FromTask(Optimizer):
    """The task's own optimizer from torch.optim, with its scheduler."""

    @property
    def elementwise(self) -> bool:
        return False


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


def largest_step(delay: float, momentum: float = 0.0) -> float:
    """The largest η · λ with which SGD does not diverge on the loss λx²/2, if gradients are ``delay`` updates old.

    Without momentum, this is 2 sin(π / (4 · delay + 2)): 2 for new gradients, 1 if they are one update old, and about
    π / (2 · delay) for old ones (Levin & May 1976, https://doi.org/10.1016/0040-5809(76)90043-5). In general, it is
    where a root of (z − 1) (z − momentum) = −ηλ · z^(1 − delay) reaches the unit circle.
    """
    low, high = 0.0, pi  # of the angle of this root
    for _ in range(50):
        angle = (low + high) / 2
        if angle * (delay - 0.5) + atan2(sin(angle), cos(angle) - momentum) < pi / 2:
            low = angle
        else:
            high = angle
    return 2 * sin(low / 2) * hypot(sin(low), cos(low) - momentum)
