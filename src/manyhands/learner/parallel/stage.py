"""Computes one worker's part of a model, layer by layer: forward first, and backward when the gradient arrives."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from itertools import accumulate, chain
from typing import Any, Literal, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge, get_gradient_edge

from manyhands.learner.inspection.activations import saved_activations, total_bytes
from manyhands.learner.known_layers import DROPOUTS
from manyhands.learner.parallel.empty_weights import absent, is_frozen_matrix
from manyhands.learner.parallel.gathered import FrozenShares, Gathered, rounding_again
from manyhands.learner.parallel.passes import flops_of
from manyhands.learner.parallel.plan import weighted
from manyhands.learner.parallel.recomputation import recomputed_flops
from manyhands.learner.parallel.splitting import Chunk, modules_in, modules_of, parameters_of
from manyhands.learner.precision import Precision
from manyhands.learner.state import Constants, can_be_views, check_statistic, starts_of
from manyhands.learner.step import StepOutput, TaskStep
from manyhands.optim.optimizers import is_weight
from manyhands.tasks.layers.dropout import Dropout
from manyhands.tasks.profile import Traits
from manyhands.tasks.sampler import Batch
from manyhands.utils import seeds
from manyhands.utils.pytorch.device import is_gpu, seed_torch
from manyhands.utils.pytorch.model_context import model_context
from manyhands.utils.pytorch.tensors import (
    cut,
    mark_unused,
    shard,
    statistics_buffers,
    statistics_of,
    trainable,
    without_gradient,
)

Of = Literal["all", "inputs", "weights"]
"""what a backward pass computes the gradients of"""
WORTH_ROUNDING_AGAIN = 2**24
"""bytes of weights from which `rounding_again` is worth its time"""


class LayerCost(NamedTuple):
    """What a layer costs."""

    flops: int
    """operations of the forward pass for one sample"""
    share: float
    """its share of all modules of the model that have weights"""


class Stage:
    """One worker's layers. Their weights and gradients are views of vectors, or copies if they are not float32.

    The inputs of each layer are detached, so each layer has its own autograd graph until its backward pass.

    model: the whole model.
    place: its place in the pipeline. The inputs of the first are training data, and not the outputs of another stage.
    late: whether dense layers can compute the gradients of their weights later.
    sharing: with ZeRO, this worker's place among the workers that share the weights, and their number.
    one_at_a_time: whether it frees each chunk before it gathers the next, except one that `lends`.
    """

    def __init__(
        self,
        chunks: Sequence[Chunk],
        precision: Precision,
        device: torch.device,
        *,
        step: TaskStep,
        traits: Traits,
        model: nn.Module,
        place: int = 0,
        late: bool = False,
        sharing: tuple[int, int] = (0, 1),
        one_at_a_time: bool = False,
    ) -> None:
        self.chunks, self.precision, self.device, self.place = chunks, precision, device, place
        self.step, self.traits = step, traits
        self.modules = modules_of(chunks).to(device)
        self._first = self.modules[0]
        self.held = self.peak = 0
        """bytes kept for backward passes: now, and at the peak"""
        self.weighs = False
        """whether to find out what each loss is a mean over (`StepOutput.weight`)"""
        self._own = parameters_of(chunks)
        matrices = parameters_of(chunks, _frozen_matrices if one_at_a_time else lambda _: ())
        self.lends = self._lends({*self._own[0], *matrices[0]})
        """whether all other chunks need the weights of the first, and add to its gradient"""
        self.norms = [_norms(chunk, own) for chunk, own in zip(chunks, self._own, strict=True)]
        """with sequence parallelism: where each chunk has parameters whose gradient is for some positions only"""
        self.sizes = [sum(p.numel() for p in own) for own in self._own]
        """the number of parameters of each chunk"""
        self.gathers = sharing[1] > 1
        """whether other workers have a part of these weights"""
        self._shards = [shard(size, *sharing) for size in self.sizes]
        ends = list(accumulate(part.stop - part.start for part in self._shards))
        self.shares = [slice(*pair) for pair in zip([0, *ends], ends, strict=False)]
        """where this worker's share of each chunk is among its own parameters"""
        self._here = set[int]()
        """the chunks whose weights are gathered now"""
        self._bound = set[int]()
        """those whose parameters have ever had them"""
        self._in_turns = range(self.lends, len(chunks) if one_at_a_time else 0)
        self._gathered = Gathered(self.sizes, torch.float32, device, self._in_turns)
        self.frozen = FrozenShares(matrices, sharing, device, self._in_turns)
        is_large = 4 * sum(self.sizes) + sum(self.frozen.sizes) >= WORTH_ROUNDING_AGAIN
        self._rounding: Callable[[], AbstractContextManager[None]] = nullcontext
        if one_at_a_time and is_large and precision.name != "fp32":
            self._rounding = partial(rounding_again, self._gathered, self.frozen.gathered)
        self._copies: list[list[tuple[Tensor, Tensor]]] = [[] for _ in chunks]
        """for each chunk, the data of the parameters that are not float32, each with its part of the weights"""
        self._gradients: dict[int, list[tuple[Tensor, Tensor]]] = {}
        """for the chunks that collect gradients now: each parameter with its part of the vector"""
        self._statistics: dict[nn.Module, list[tuple[nn.Module, str, Tensor, Tensor]]] = {}
        self._constants = None if traits.known else Constants(self.modules, set(chain(*matrices)))
        self._model: nn.Module = self.modules
        self._numbers = {layer: number for number, chunk in enumerate(chunks) for layer in modules_of([chunk])}
        self._names = {layer: f"layer {place} {number}" for number, layer in enumerate(self.modules)}
        self._dropouts = {
            layer: [part for part in layer.modules() if isinstance(part, DROPOUTS)] for layer in self.modules
        }
        self._whole = weighted(model)
        self._examples: dict[nn.Module, Tensor] = {}
        self._costs: dict[nn.Module, LayerCost] = {}
        self._under_way: dict[tuple[nn.Module, int], tuple[Tensor, GradientEdge | None, int]] = {}
        self._shapes: dict[tuple[nn.Module, int], torch.Size | None] = {}
        self._checkpoints: dict[tuple[nn.Module, int], Tensor] = {}
        """the inputs of the blocks that `set_aside` has dropped, by their first module and their micro-batch"""
        self._repeated: dict[nn.Module, float] = {}
        self._changing = set[nn.Module]()
        """layers that change their inputs in place"""
        self._bytes: dict[Any, int] = {}  # by layer and shape of the inputs
        first_chunks = chunks if self.gathers else chunks[:1]
        self._data = set(_before_weights(modules_of(first_chunks))) if place == 0 else set()
        self._later: dict[tuple[nn.Module, int], tuple[list[Callable[[], None]], int]] = {}
        self._adding: list[Callable[[], None]] | None = None
        if late:
            self._delay_dense(self.modules)

    def _lends(self, first: set[nn.Parameter]) -> bool:
        return not first.isdisjoint(modules_of(self.chunks[1:]).parameters())

    def _delay_dense(self, module: nn.Module) -> None:
        for layer in module.modules():
            if type(layer) is nn.Linear and "weight" in layer._parameters and layer.weight.dtype == torch.float32:
                layer.forward = partial(_dense, self, layer)  # type: ignore[method-assign]

    # ---- weights and gradients

    @property
    def pieces(self) -> list[int]:
        """The sizes of what this worker owns of each parameter, if it owns any of it."""
        return [size for _, size in self._owned()]

    def _owned(self) -> Iterator[tuple[Tensor, int]]:
        for own, part in zip(self._own, self._shards, strict=True):
            for parameter, start in starts_of(own).items():
                if (size := min(start + parameter.numel(), part.stop) - max(start, part.start)) > 0:
                    yield parameter, size

    def decay_mask(self) -> Tensor:
        """`optimizers.decay_mask` for the parameters that this worker owns."""
        mask = torch.empty(self.shares[-1].stop, dtype=torch.float32, device=self.device)
        for part, (parameter, _) in zip(mask.split_with_sizes(self.pieces), self._owned(), strict=True):
            part.fill_(is_weight(parameter.shape))
        return mask

    def bind(self, number: int, weights: Tensor) -> None:
        """Let the parameters of a chunk have the values of a vector [C]."""
        copies, self._copies[number] = iter(self._copies[number]), []
        for parameter, part in cut(weights, self._own[number]):
            if parameter.dtype == weights.dtype and can_be_views(self.traits):
                parameter.data = part
                continue
            copy, _ = next(copies, None) or (torch.empty_like(part, dtype=parameter.dtype), part)
            if self.gathers:
                copy.untyped_storage().resize_(copy.nbytes)
            parameter.data = copy.copy_(part)
            self._copies[number].append((copy, part))

    def has_weights(self, number: int) -> bool:
        """Whether all weights of a chunk are here."""
        return not self.gathers or number in self._here

    def room_for(self, number: int) -> Tensor:
        """The vector to which `set_weights` copies the shares. A cluster that gathers them into it saves that copy."""
        return self._gathered.room_for(number)

    def set_weights(self, number: int, shares: Sequence[Tensor], frozen: Sequence[Tensor] = ()) -> None:
        """Put the gathered weights of a chunk in place. The autograd graphs of earlier passes use them, too."""
        assert number not in self._in_turns or self._here.isdisjoint(self._in_turns), "another chunk is still here"
        self._here.add(number)
        vector = self._gathered.fill(number, shares)
        if number not in self._bound or not self.traits.known:
            self._bound.add(number)
            self.bind(number, vector)
        if frozen:
            self.frozen.bind(number, frozen)

    def free_weights(self, number: int) -> None:
        if number not in self._here:
            return
        self._here.remove(number)
        if not self.traits.known:
            for parameter in self._own[number]:
                parameter.data = absent(parameter)  # reading freed memory would end the process
        self._gathered.free(number)
        for copy, _ in self._copies[number]:
            copy.untyped_storage().resize_(0)
        if self.frozen.sizes[number]:
            self.frozen.free(number, check=not self.traits.known)

    @property
    def outer(self) -> int:
        """The size of the first chunk if it `lends`, otherwise 0."""
        return self.sizes[0] if self.lends else 0

    def needs(self, number: int) -> bool:
        """Whether the passes of other chunks still need the weights of this one."""
        return number == 0 and self.lends and bool(self._under_way)

    def bytes_of(self, numbers: Iterable[int], width: int) -> int:
        """What is gathered of these chunks, if a trainable weight has ``width`` bytes."""
        return sum([self.sizes[number] * width + self.frozen.sizes[number] for number in numbers])

    @property
    def weights_held(self) -> int:
        """Bytes of the weights that were gathered."""
        return self.bytes_of(self._here, torch.float32.itemsize)

    def bind_buffers(self, buffers: Tensor) -> None:
        """Let the statistics of all chunks have the values of a vector, and keep their changes in it."""
        parts = dict(cut(buffers, statistics_buffers(self.modules)))
        for layer in self.modules:
            own = [(owner, name, tensor, parts[tensor]) for owner, name, tensor in self._statistics_of(layer)]
            if own and (is_gpu(buffers.device) or not self.traits.known):  # see `ModelState._apart_on_gpu`
                self._statistics[layer] = own
            else:
                for _, _, tensor, part in own:
                    tensor.data = part

    def _statistics_of(self, layer: nn.Module) -> Iterator[tuple[nn.Module, str, Tensor]]:
        return statistics_of(layer)

    def _with_statistics(self, layer: nn.Module) -> AbstractContextManager[Any]:
        """The context of a pass through a layer."""
        self._load_statistics(layer)
        stack = ExitStack()
        stack.callback(self._store_statistics, layer)
        return stack

    def _load_statistics(self, layer: nn.Module) -> None:
        """Give a pass its own copies of them: earlier micro-batches may still need the values that they have seen."""
        for owner, name, tensor, part in self._statistics.get(layer, ()):
            tensor.data = (part if tensor.is_floating_point() else part.round()).to(tensor.dtype, copy=True)
            setattr(owner, name, tensor)

    def _store_statistics(self, layer: nn.Module) -> None:
        for owner, name, _, part in self._statistics.get(layer, ()):
            check_statistic(self._model, owner, name, part)
            part.copy_(getattr(owner, name).detach())

    def clear(self, gradient: Tensor) -> Tensor:
        """Make a gradient zero, such that `tensors.without_gradient` finds the tensors that a step does not use."""
        return gradient.zero_() if self.traits.known else mark_unused(gradient)

    def collect(self, number: int, gradient: Tensor) -> None:
        """Add the gradients of a chunk to a vector [C] from now on, and those that have arrived since `release`."""
        if number not in self._gradients:
            self._gradients[number] = list(cut(gradient, self._own[number]))
            self._gather_gradients(number, views=False)
        self._gradients[number] = list(cut(gradient, self._own[number]))
        for parameter, part in self._gradients[number]:
            if parameter.dtype == gradient.dtype:
                parameter.grad = part

    def release(self, number: int) -> None:
        """Stop adding to the vector that `collect` has got for a chunk, so that its memory can be freed."""
        for parameter, _ in self._gradients.pop(number, ()):
            parameter.grad = None

    def _gather_gradients(self, number: int, *, views: bool = True) -> None:
        """Add the gradients to the chunk's vector that are not in it yet. ``views``: those in float32 are."""
        for parameter, part in self._gradients[number]:
            if parameter.grad is not None and not (views and parameter.dtype == part.dtype):
                part += parameter.grad
                parameter.grad = None

    def _end_backward(self, layer: nn.Module) -> None:
        if self._constants is None:
            return
        number = self._numbers[layer]
        for each in self._gradients if number == 0 else [number]:  # the first chunk ends the pass
            self._gather_gradients(each)
            if self.gathers:
                for _, part in self._gradients[each]:
                    if not without_gradient(part.flatten(), [part.shape])[0]:
                        part += 0.0  # a worker that owns only a piece of the tensor must see that it has a gradient
        if number == 0:
            self._constants.check()

    # ---- computing

    def forward(
        self, layer: nn.Module, part: Batch, inputs: Tensor, seed: Callable[[str], int], *more: Tensor
    ) -> Tensor:
        """The outputs of a layer for a micro-batch. Keeps what the backward pass needs.

        ``seed`` returns the seed of the random numbers for a purpose, such as a dropout. ``more``: further arguments of
        the layer, which need no gradient.
        """
        inputs = self._typed(layer, inputs).detach()
        if layer not in self._data and inputs.is_floating_point():
            inputs.requires_grad_()
        self._refresh()
        if layer not in self._examples:
            self._examples[layer] = inputs[:2].detach().clone()  # a view would keep the whole batch
        key = layer, inputs.shape
        outputs: Tensor
        with (
            self._seeded(seed, self._names[layer]),
            self._with_statistics(layer),
            model_context(self.device, self.traits.devices),
            self.precision.autocast(self.device),
        ):
            for dropout in self._dropouts[layer]:
                if isinstance(dropout, Dropout):
                    dropout.seed = seed(f"dropout {dropout.number}")
                else:
                    seed_torch(seed(f"dropout {dropout.number}"), self.device)
            if key in self._bytes and layer not in self._statistics:
                with self._rounding():
                    outputs = layer(inputs.clone() if layer in self._changing else inputs, *more)
            else:  # counting also keeps the statistics that this pass has seen
                with saved_activations(layer) as found, self._rounding():
                    outputs = layer(given := inputs.clone(), *more)
                self._bytes[key] = total_bytes(found)
                if given._version:
                    self._changing.add(layer)
        self._keep(layer, part.part, inputs, outputs, self._bytes[key])
        detached: Tensor = outputs.detach()
        return detached

    def _typed(self, layer: nn.Module, inputs: Tensor) -> Tensor:
        """The inputs of a layer; training data get the type that the model takes."""
        first = self.place == 0 and layer is self._first and inputs.is_floating_point()
        return inputs.to(self.traits.input_type) if first else inputs

    def _refresh(self) -> None:
        """Give the parameters that are not float32 the values that the last step has left in the vector."""
        if not (self.gathers or self._under_way):
            for copies in self._copies:
                for copy, part in copies:
                    copy.copy_(part)

    def _seeded(self, seed: Callable[[str], int], purpose: str) -> AbstractContextManager[None]:
        return seeds.seeded(seed(purpose), self.device) if self.traits.draws else nullcontext()

    def _keep(self, layer: nn.Module, part: int, inputs: Tensor, outputs: Tensor | None, size: int) -> None:
        """Remember a forward pass until its backward pass, but not the values of its outputs."""
        edge = get_gradient_edge(outputs) if outputs is not None and outputs.requires_grad else None
        self._under_way[layer, part] = inputs, edge, size
        self._shapes[layer, part] = outputs.shape if outputs is not None and edge else None
        self.held += size
        self.peak = max(self.peak, self.held)

    def forget(self) -> None:
        """Drop all forward passes: no backward passes will follow."""
        self._under_way.clear()
        self._checkpoints.clear()
        self.held = 0

    def set_aside(self, block: Chunk, part: int, inputs: Tensor) -> None:
        """Drop the forward passes of a micro-batch through some layers, and keep only their inputs."""
        modules = modules_in([block])
        self.held += inputs.nbytes - sum([self._under_way.pop((module, part))[2] for module in modules])
        self.peak = max(self.peak, self.held)
        self._checkpoints[modules[0], part] = inputs

    def take_up(self, block: Chunk, part: int) -> Tensor:
        """The inputs that `set_aside` has kept, for another forward pass."""
        inputs = self._checkpoints.pop((modules_in([block])[0], part))
        self.held -= inputs.nbytes
        return inputs

    def repeated(self, layer: nn.Module) -> float:
        """The share of a layer's forward pass that its backward pass computes again, once it has computed."""
        if layer not in self._repeated:
            self._repeated[layer] = min(1.0, self._recomputed_flops(layer) / max(1, self.cost(layer).flops))
        return self._repeated[layer]

    def _recomputed_flops(self, layer: nn.Module) -> int:
        return recomputed_flops(layer)

    def cost(self, layer: nn.Module) -> LayerCost:
        """What a layer costs, once it has computed."""
        if layer not in self._costs:
            with self.precision.autocast(self.device):
                flops = flops_of(layer, self._examples[layer])
            self._costs[layer] = self.cost_of(layer, flops)
        return self._costs[layer]

    def cost_of(self, layer: nn.Module, flops: int) -> LayerCost:
        """The cost of a layer that needs this many operations."""
        return LayerCost(flops, weighted(layer) / self._whole)

    def number_of(self, layer: nn.Module) -> int:
        """The chunk that a layer is in."""
        return self._numbers[layer]

    @property
    def awaiting_backward(self) -> Collection[tuple[nn.Module, int]]:
        """The forward passes whose activations are kept, each as its layer and its micro-batch."""
        return self._under_way.keys()

    @property
    def awaiting_weights(self) -> Collection[tuple[nn.Module, int]]:
        """The backward passes that have left the gradients of the weights for later, in the same form."""
        return self._later.keys()

    def shape_for_backward(self, layer: nn.Module, part: int) -> torch.Size | None:
        """The shape of the gradient that the backward pass of a micro-batch takes; None if it needs none."""
        return self._shapes.get((layer, part))

    def name_of(self, kind: str, layer: nn.Module, part: int) -> str:
        """The name of a pass in the trace: F3 for micro-batch 3, or F3.1 in the second of several chunks."""
        return f"{kind}{part}{f'.{number}' if (number := self._numbers[layer]) else ''}"

    def backward(self, layer: nn.Module, part: int, gradient: Tensor | None, of: Of) -> Tensor | None:
        """The gradient for a layer's inputs, from the gradient for its outputs. None if the inputs are training data.

        This adds the gradients of the weights to those of the chunk. With ``of="inputs"``, those of dense layers follow
        in a later call with ``of="weights"``.
        """
        if of == "weights":
            additions, size = self._later.pop((layer, part))
            with torch.no_grad():
                for add in additions:
                    add()
            self.held -= size
            return None
        inputs, edge, size = self._under_way.pop((layer, part))
        self._adding = [] if of == "inputs" else None
        # An activation checkpoint computes the forward pass again.
        with self._with_statistics(layer), model_context(self.device, self.traits.devices):
            self._differentiate(layer, edge, gradient)
        self._end_backward(layer)
        if self._adding is None:
            self.held -= size
        else:
            self._later[layer, part] = self._adding, size
        if inputs.grad is None and inputs.requires_grad:
            return torch.zeros_like(inputs)  # the stage before waits for it
        return inputs.grad

    def _differentiate(self, layer: nn.Module, edge: GradientEdge | None, gradient: Tensor | None) -> None:
        if edge:
            torch.autograd.backward(edge, gradient)

    def data(self, part: Batch) -> tuple[Tensor, Tensor] | None:
        """What stands for the inputs and targets of a micro-batch if the layers read it themselves, otherwise None."""
        return None

    def compare(
        self, outputs: Tensor, targets: Tensor, seed: Callable[[str], int]
    ) -> tuple[StepOutput | None, Callable[[float], Tensor]]:
        """The loss of a micro-batch, and a function that returns the gradient of a multiple of it for the outputs."""
        outputs = outputs.detach().requires_grad_()
        with self._seeded(seed, "loss"), self.precision.autocast(self.device):
            outcome = self.step.compare(outputs, targets, look=self.weighs)

        def gradient(share: float) -> Tensor:
            if not share:  # a mean over nothing is NaN
                return torch.zeros_like(outputs)
            return torch.autograd.grad(outcome.loss * share, outputs)[0]

        return outcome, gradient


def _frozen_matrices(module: nn.Module) -> list[nn.Parameter]:
    statistics = set(statistics_buffers(module))
    return [one for one in module.parameters() if is_frozen_matrix(one) and one not in statistics]


def _dense(stage: Stage, layer: nn.Linear, inputs: Tensor) -> Tensor:
    """The forward pass of a dense layer that can compute the gradient of its weights later."""
    outputs: Tensor = _Dense.apply(inputs, layer.weight, layer.bias, stage, layer)
    return outputs


class _Dense(torch.autograd.Function):
    """Computes the gradient for the inputs at once, because the previous stage needs it, and can delay the other."""

    @staticmethod
    def forward(
        ctx: Any, inputs: Tensor, weight: Tensor, bias: Tensor | None, stage: Stage, layer: nn.Linear
    ) -> Tensor:
        ctx.save_for_backward(inputs)
        ctx.stage, ctx.layer = stage, layer
        return F.linear(inputs, weight, bias)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        (inputs,), layer = ctx.saved_tensors, ctx.layer

        def add() -> None:
            rows = gradient.reshape(-1, layer.out_features)
            if layer.weight.requires_grad:
                layer.weight.grad += rows.t() @ inputs.to(rows.dtype).reshape(-1, layer.in_features)
            if layer.bias is not None and layer.bias.requires_grad:
                layer.bias.grad += rows.sum(0)

        if ctx.stage._adding is None:
            add()
        else:
            ctx.stage._adding.append(add)
        passed = (gradient @ layer.weight.to(gradient.dtype)).to(inputs.dtype) if ctx.needs_input_grad[0] else None
        return passed, None, None, None, None


def _norms(chunk: Chunk, own: Sequence[Tensor]) -> list[slice]:
    """Where the parameters are among a chunk's that see only the worker's own positions."""
    norms = {one for layer in chunk if layer.by_position and layer.whole for one in layer.whole.parameters()}
    return [slice(start, start + one.numel()) for one, start in starts_of(own).items() if one in norms]


def _before_weights(modules: nn.ModuleList) -> Iterator[nn.Module]:
    """The modules up to the first one with weights. Their inputs are training data, which need no gradient."""
    for module in modules:
        yield module
        if trainable(module):
            return
