"""What training minimises: the loss of a batch, and the terms that federated methods add to it in local steps.

A loss is also configuration, so torch is imported only when something is computed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, MutableMapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from manyhands.learner.products import StepProducts
from manyhands.utils.bounds import WithinOne
from manyhands.utils.config.values import accept_fields
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import last_layers_of

if TYPE_CHECKING:
    from torch import Tensor, nn

    from manyhands.tasks.metrics import PerSample
    from manyhands.tasks.task import Task


@dataclass(frozen=True, kw_only=True)
class CrossEntropy:
    """Cross-entropy of the softmax, averaged over a batch.

    ``label_smoothing`` ε mixes each target with the uniform distribution, (1 − ε) onehot + ε / classes
    (Szegedy et al. 2016, https://arxiv.org/abs/1512.00567). ``one_hot`` computes with one-hot vectors as targets
    instead of class numbers; the loss is the same. Raises UserError if ε is outside [0, 1].
    """

    label_smoothing: WithinOne = 0.0
    """label smoothing: the share of each target's probability that is spread evenly over all classes"""
    one_hot: bool = False
    """pass one-hot vectors to the loss instead of class numbers; the loss stays the same"""

    def __post_init__(self) -> None:
        accept_fields(self, "--loss.")

    def __call__(self, logits: Tensor, targets: Tensor) -> Tensor:
        """The loss, a scalar in float32 or more, of logits [b, classes] and targets int64 [b].

        There can also be a target for each pixel or token, as in `by_class`. Targets of -100 do not count.
        """
        import torch
        import torch.nn.functional as F

        logits, targets = by_class(logits.to(torch.promote_types(logits.dtype, torch.float32)), targets)
        if self.one_hot:
            targets = F.one_hot(targets, logits.shape[1]).to(logits.dtype)
        return F.cross_entropy(logits, targets, label_smoothing=self.label_smoothing)


class CrossEntropyOfProbabilities(CrossEntropy):
    """The cross-entropy for a model that ends in a softmax."""

    def __call__(self, probabilities: Tensor, targets: Tensor) -> Tensor:
        return super().__call__(as_logits(probabilities), targets)


def as_logits(probabilities: Tensor) -> Tensor:
    """Logits in float32 whose softmax gives these probabilities. They are finite, also for a probability of 0."""
    return probabilities.float().clamp(min=1e-30).log()


def are_probabilities(scores: Tensor, axis: int = 1) -> bool:
    """Whether scores of several classes are not negative, and add up to 1. False if they have no values."""
    if scores.is_meta or not scores.numel() or scores.shape[axis] < 2:
        return False
    tolerance = 1e-4 if scores.itemsize >= 4 else 1e-2
    totals = scores.detach().float().sum(axis)
    return bool((scores >= 0).all() and ((totals - 1).abs() < tolerance).all())


def by_class(logits: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """Logits [n, classes] and targets [n], from targets [b, …] and logits [b, classes, …] or [b, …, classes]."""
    if targets.dim() < 2 or targets.is_floating_point():
        return logits, targets
    if targets.shape[1:] == (1,) and logits.dim() == 2:  # class numbers in a column
        return logits, targets.flatten().long()
    second, last = logits.shape[:1] + logits.shape[2:] == targets.shape, logits.shape[:-1] == targets.shape
    if second == last and not (second and targets.dim() > 2):  # images have their channels first
        raise UserError(
            f"the logits {list(logits.shape)} do not show which of their dimensions has the classes of the targets "
            f"{list(targets.shape)}: give the task a loss"
        )
    return (logits.movedim(1, -1) if second else logits).flatten(0, -2), targets.flatten().long()


@dataclass(frozen=True)
class OwnLoss:
    """The loss that a task defines, averaged over a batch."""

    of: Callable[[Any, Any], Tensor]

    def __call__(self, outputs: Any, targets: Tensor) -> Tensor:
        return self.values(outputs, targets).mean()

    def values(self, outputs: Any, targets: Any) -> Tensor:
        """The loss of each sample, float32 [b], or of the batch, a scalar."""
        return per_sample(self.of, outputs, targets, or_one=True)


def loss_of(task: Task, usual: CrossEntropy | None = None) -> CrossEntropy | OwnLoss:
    """What compares the outputs of a task's model with the targets."""
    if task.loss is not None:
        return OwnLoss(task.loss)
    usual = usual or CrossEntropy()
    if task.traits and task.traits.probabilities:
        return CrossEntropyOfProbabilities(label_smoothing=usual.label_smoothing, one_hot=usual.one_hot)
    return usual


def per_sample(of: PerSample, outputs: Any, targets: Any, *, or_one: bool = False) -> Tensor:
    """The number of each sample, float32 [b], ``or_one`` for all; raises UserError for anything else.

    The function computes in float32, even if the model computes in bf16.
    """
    import torch
    from torch import Tensor
    from torch.utils._pytree import tree_leaves, tree_map_only

    def exact(tensor: Tensor) -> Tensor:
        return tensor.float() if tensor.dtype in (torch.bfloat16, torch.float16) else tensor

    outputs = exact(outputs) if isinstance(outputs, Tensor) else tree_map_only(Tensor, exact, outputs)
    first = targets
    if not isinstance(first, Tensor):
        tensors = [one for one in tree_leaves([targets, outputs]) if isinstance(one, Tensor)]
        first = tensors[0] if tensors else torch.empty(0, dtype=torch.float32, device="cpu")
    device = first.device.type
    mixed = device != "meta" and torch.is_autocast_enabled(device)
    with torch.autocast(device, enabled=False) if mixed else nullcontext():
        values = of(outputs, targets)
    if or_one and isinstance(values, Tensor) and not values.dim():
        return values.float()
    if not isinstance(values, Tensor) or values.shape != first.shape[:1]:
        shape = f"shape {list(values.shape)}" if isinstance(values, Tensor) else type(values).__name__
        name = getattr(of, "__name__", type(of).__name__)
        wanted = "one number, or one number per sample" if or_one else "one number per sample"
        raise UserError(f"{name} must return {wanted}, shape {list(first.shape[:1])}, not {shape}")
    return values.float()


@dataclass(frozen=True, eq=False)
class Objective:
    """F(w) + ⟨offset, w⟩ + pull/2 · ‖w − anchor‖², where F is the loss of a batch; by default F alone.

    FedProx, SCAFFOLD, FedDyn, Ditto and FedRep change nothing else in a client's local steps.
    """

    pull: float = 0.0
    anchor: Tensor | None = None
    """float32 [T]; needed if there is a pull"""
    offset: Tensor | None = None
    """float32 [T]"""
    fixed: tuple[range, ...] = ()
    """positions of parameters that are constants; what is beyond T does not count"""
    kept: MutableMapping[str, Any] | None = None
    """only for an update of your own: all that `Node.kept` has made"""
    optimizer_state: dict[str, Tensor] | None = None
    """only for such an update: the state with which it goes on, and which it changes; None: that of a new optimizer"""
    log: Callable[..., None] | None = None
    """only for such an update: `Node.log`"""
    cost: float = 1.0
    """the operations of a step on the simulated clock, as a multiple of those of the task's model"""
    received: tuple[Tensor, ...] = ()
    """only for an update of your own: what the server has sent for this round"""
    note_use: Callable[[str], None] | None = None
    """only for such an update: `WorkMeter.note_use`"""
    measured: list[StepProducts] | None = None
    """only for such an update: a list that gets the products of each step, if the simulated clock needs them"""
    mean_gradient: Tensor | None = None
    """float32 [T], which gets the mean of the steps' gradients of F alone"""

    def note_gradient(self, gradient: Tensor, count: int) -> None:
        """Include a ``gradient`` of F [T] in `mean_gradient`. ``count`` is the number of its step, from 1."""
        if self.mean_gradient is not None:
            self.mean_gradient.lerp_(gradient, 1 / count)

    def add_gradient(self, gradient: Tensor, parameters: Tensor) -> None:
        """Add the gradient of the other terms at ``parameters`` [T] to that of F, ``gradient`` [T], in place.

        It is zero for fixed parameters. Weight decay can still change these: `restore` them after each step. For
        clients that are computed together, vectors are the rows of matrices [k, T].
        """
        if self.offset is not None:
            gradient += self.offset
        if self.pull and self.anchor is not None:
            gradient.add_(parameters, alpha=self.pull).sub_(self.anchor, alpha=self.pull)
        for part in self.fixed:
            gradient[..., part.start : part.stop] = 0.0

    def restore(self, parameters: Tensor, before: Tensor) -> None:
        """Give the fixed ``parameters`` [T] the values that they had ``before`` the step, in place."""
        for part in self.fixed:
            parameters[..., part.start : part.stop] = before[..., part.start : part.stop]

    @property
    def traffic(self) -> int:
        """Bytes that the terms read and write in memory per parameter and step."""
        terms = 12 * (self.offset is not None) + 16 * bool(self.pull) + 12 * bool(self.fixed)
        return terms + 12 * (self.mean_gradient is not None)


PLAIN = Objective()


@dataclass(frozen=True, eq=False)
class Contrast:
    """``weight`` · ℓ, the model-contrastive loss of MOON (Li et al. 2021, https://arxiv.org/abs/2103.16257, eq. 3).

        ℓ = − log( exp(sim(z, z₊) / temperature) / (exp(sim(z, z₊) / temperature) + exp(sim(z, z₋) / temperature)) )

    z is the representation of a sample, that is the input of the model's head, in the model that is trained. z₊
    and z₋ are its representations in two fixed models, and sim is the cosine similarity. If the two fixed models are
    the same, the gradient is zero.
    """

    weight: float
    """μ in the paper"""
    temperature: float
    """τ in the paper"""
    like: Tensor
    """weights of the model to get closer to, float32 [P]"""
    unlike: Tensor
    """weights of the model to move away from, float32 [P]"""
    head: str = ""
    """the name of the head in the model; by default, the linear or convolutional layer that computes last"""

    def term(self, own: Tensor, like: Tensor, unlike: Tensor) -> Tensor:
        """The mean over a batch, a scalar, from the three models' representations [b, …]."""
        import torch
        import torch.nn.functional as F

        own = own.flatten(1).float()
        near, far = (F.cosine_similarity(own, other.flatten(1).float()) for other in (like, unlike))
        logits = torch.stack([near, far], dim=1) / self.temperature
        return self.weight * F.cross_entropy(logits, torch.zeros(len(own), dtype=torch.int64, device=own.device))


def head_of(module: nn.Module, name: str) -> nn.Module:
    """Return the layer that `Contrast.head` names."""
    return module.get_submodule(name) if name else last_layers_of(module)[-1]


@contextmanager
def inputs_of(layer: nn.Module) -> Iterator[list[Tensor]]:
    """A list that collects the first argument of each call of the layer inside the ``with`` block."""
    inputs: list[Tensor] = []
    with layer.register_forward_pre_hook(lambda _, arguments: inputs.extend(arguments[:1])):
        yield inputs
