"""Divides a model among workers: consecutive blocks along a pipeline, and shares of layers along a tensor axis.

Here the model is an ``nn.Sequential``, whose blocks a worker can call itself; `training.traced_division` divides all
other models. Layers are split as in Megatron-LM (Shoeybi et al. 2019,
https://arxiv.org/abs/1909.08053, section 3). Of two dense layers with an activation between them, each worker has some
columns of the first and the same rows of the second. The sum of all workers' outputs is the output of both layers.
Attention is split by heads. Your own modules can be split if they have a method ``share(place, ways)`` that returns the
part of one worker.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import cache, cached_property
from itertools import accumulate
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeGuard, runtime_checkable

import torch
from torch import Tensor, nn

from manyhands import seeds
from manyhands.config.own_code import in_one_line
from manyhands.errors import UserError
from manyhands.optim.optimizers import Optimizer
from manyhands.system.tensors import floating, shard, trainable
from manyhands.tasks.batches import is_flat
from manyhands.tasks.models.shapes import blocks_of, copy_of
from manyhands.tasks.models.shares import columns, rows
from manyhands.tasks.models.simple import Dropout
from manyhands.tasks.models.text import Residual
from manyhands.tasks.task import Task
from manyhands.training.blocks import lists_of
from manyhands.training.passes import try_pass
from manyhands.training.trial import device_of
from manyhands.updates.compression import Compression, Uncompressed

if TYPE_CHECKING:
    from manyhands.training.mesh import Mesh

BETWEEN = (nn.ReLU, nn.GELU, nn.Tanh, nn.SiLU, nn.Sigmoid)
"""element-wise activation functions: only these can be between two dense layers that workers split"""

MORE_BLOCKS = "it must be an nn.Sequential or have an nn.ModuleList with more blocks, which pass on one tensor"

DROPOUTS = (Dropout, nn.modules.dropout._DropoutNd)


@runtime_checkable
class Shareable(Protocol):
    """A module that workers can split."""

    def share(self, place: int, ways: int) -> nn.Module:
        """The part of worker ``place`` of ``ways``. The outputs of all parts must add up to the module's output."""


class Layer(NamedTuple):
    """One worker's part of some layers: x → f(whole(x)), or x + f(whole(x)), where f sums the outputs of all shares."""

    whole: nn.Module | None
    """layers that each worker of the tensor axis computes in full; None if the split layers come first"""
    share: nn.Module | None = None
    """this worker's share of the layers after them; None if no layer is split"""
    adds: bool = False
    """whether the result is added to the input, as in a residual block"""


Chunk = Sequence[Layer]
"""consecutive layers that a worker computes one after another"""


class Tie(NamedTuple):
    """A parameter that several stages of a pipeline use, such as tied embeddings. Each has a copy of it."""

    place: slice
    """among one worker's parameters"""
    stages: Sequence[int]
    """places in the pipeline, ascending"""


def weighted_blocks(blocks: Sequence[nn.Module]) -> list[int]:
    """The indices of the blocks that have weights."""
    return [place for place, block in enumerate(blocks) if any(True for _ in block.parameters())]


def weighted(module: nn.Module) -> int:
    """The number of modules with weights of their own."""
    return sum(any(True for _ in each.parameters(recurse=False)) for each in module.modules())


def why_no_chain(task: Task, model: nn.Module) -> str:
    """Why a step is more than one tensor that goes through the `blocks_of` a model to a loss; empty if it is not."""
    blocks, example = blocks_of(model), task.example(1)
    if task.step or (task.traits and task.traits.own_loss):
        return "this model or its step computes the loss itself"
    if not is_flat(example) or len(example) > 2:
        return "this model takes more than one tensor"
    if blocks == [model] and lists_of(model):
        return "this model has a forward pass of its own"
    owners: dict[Tensor, int] = {}
    for place, block in enumerate(blocks):
        for tensor in (*block.parameters(), *floating(block)):
            if (first := owners.setdefault(tensor, place)) != place:
                return f"blocks {first} and {place} of the model share weights"
    inside = {module for block in blocks for module in block.modules()}
    for outer in (module for module in model.modules() if module not in inside):
        if outer._parameters or outer._buffers or outer._forward_hooks or outer._forward_pre_hooks:
            return "an nn.Sequential in the model has weights or hooks of its own"
    return ""


def why_blocks_fail(task: Task, model: nn.Module) -> str:
    """Why the blocks of a chain cannot be called one by one, each with a tensor; empty if they can."""
    try:
        if not (task.traits and task.traits.known):
            with seeds.seeded(0):
                _costs(blocks_of(model), example_for(task))
    except Exception as error:
        return str(error) if isinstance(error, UserError) else f"its blocks fail by themselves: {in_one_line(error)}"
    return ""


def example_for(task: Task) -> Tensor:
    """The inputs of one sample, as the first block of a chain takes them."""
    inputs: Tensor = task.example(1)[0]
    return inputs.to(task.traits.input_type) if task.traits and inputs.is_floating_point() else inputs


def divide(costs: Sequence[float], parts: int) -> list[range]:
    """Cut a sequence into ranges so that the most expensive range costs as little as possible."""
    sums = [0.0, *accumulate(costs)]

    @cache
    def best(start: int, left: int) -> tuple[float, float, tuple[int, ...]]:
        """The best cut of the items from ``start`` into ``left`` ranges: largest cost, sum of squares, and ends."""
        if left == 1:
            whole = sums[-1] - sums[start]
            return whole, whole**2, (len(costs),)
        found = []
        for end in range(start + 1, len(costs) - left + 2):
            own, (largest, squares, ends) = sums[end] - sums[start], best(end, left - 1)
            found.append((max(own, largest), own**2 + squares, (end, *ends)))
        return min(found)

    ends = best(0, parts)[2]
    return [range(*pair) for pair in zip((0, *ends[:-1]), ends, strict=True)]


class Division:
    """Which layers each worker of a mesh computes, and where their weights are in the model's vector of weights.

    Each worker has this number of ``chunks``. Consecutive chunks are at consecutive workers of the pipeline; after the
    last worker comes the first one again. With ZeRO, the weights are ``shared_by`` several workers: each owns a share
    of every block, and each block is a chunk.
    """

    def __init__(self, model: nn.Module, example: Tensor, mesh: "Mesh", *, chunks: int = 1, shared_by: int = 1) -> None:
        self.mesh, self.chunks, self.shared_by = mesh, chunks, shared_by
        self.skeleton = model
        """the model, perhaps without its weights"""
        self._cuts = self._cut(example)
        self._places: dict[int, tuple[Tensor, Tensor]] = {}

    def _cut(self, example: Tensor) -> list[list[range]]:
        """The blocks of each stage, for each of its chunks."""
        blocks = blocks_of(self.skeleton)
        starts = weighted_blocks(blocks)
        self._check_length(len(starts))
        starts[:1] = [0]  # blocks without weights go with the one before them
        groups = [range(*pair) for pair in zip(starts, [*starts[1:], len(blocks)], strict=True)]
        cuts = self._balance(groups, _costs(blocks, example) if len(groups) > 1 else [0.0] * len(blocks))
        if self.shared_by > 1 and self.mesh.holders == 1:
            return [[group for cut in own for group in groups if group.start in cut] for own in cuts]
        return cuts

    def _check_length(self, blocks: int) -> None:
        """Raise UserError if a model with so many blocks is too short for the pipeline."""
        stages, most = self.mesh.pipeline, blocks // self.chunks
        if most < stages:
            hint = f"use at most {most}" if blocks > 1 and most else MORE_BLOCKS
            each = f" with {self.chunks} chunks each" if self.chunks > 1 else ""
            raise UserError(
                f"{stages} workers cannot form a pipeline{each}, because the model has {blocks} "
                f"{'block' if blocks == 1 else 'blocks'} with weights: {hint}"
            )

    def _balance(self, groups: Sequence[range], costs: Sequence[float]) -> list[list[range]]:
        """Join groups of blocks into the chunks of each stage, so that all chunks cost about the same."""
        stages = self.mesh.pipeline
        parts = divide([sum(costs[place] for place in group) for group in groups], stages * self.chunks)
        return [
            [range(groups[part[0]].start, groups[part[-1]].stop) for part in parts[s::stages]] for s in range(stages)
        ]

    def part(self, model: nn.Module, rank: int) -> list[Chunk]:
        """What a worker computes of a model, with copies of its weights."""
        dropouts = _dropouts(model)
        for number, dropout in enumerate(dropouts):
            dropout.number = number  # so that it draws the same numbers wherever it is
        blocks, (stage, place) = blocks_of(model), divmod(rank % self.mesh.holders, self.mesh.tensor)
        cuts, ways = self._cuts[stage], self.mesh.tensor
        chunks: list[Chunk] = [list(_layers(blocks[cut.start : cut.stop], place, ways)) for cut in cuts]
        if ways > 1 and not any(layer.share for chunk in chunks for layer in chunk):
            raise UserError(
                f"{ways} workers can split attention and pairs of dense layers, but there are none in blocks "
                f"{cuts[0].start} to {cuts[-1].stop - 1} of the model"
            )
        made = [dropout for dropout in _dropouts(modules_of(chunks)) if "number" not in vars(dropout)]
        for number, dropout in enumerate(made, len(dropouts)):  # of modules that `Shareable.share` has made
            dropout.number = number
        copies = iter(copy_of(modules_of(chunks)))
        chunks = [
            [Layer(layer.whole and next(copies), layer.share and next(copies), layer.adds) for layer in chunk]
            for chunk in chunks
        ]
        for module in modules_of(chunks).modules():
            if getattr(module, "inplace", False):  # the inputs of a layer belong to the one before it
                module.inplace = False  # type: ignore[assignment]
        return chunks

    def check(self, optimizer: Optimizer, compression: Compression) -> None:
        """Raise UserError if the workers cannot hold the model like this, or do not have what the options need."""
        for rank in range(self.mesh.holders):
            self.part(self.skeleton, rank)
        self._check_options(optimizer, compression)

    def _check_options(self, optimizer: Optimizer, compression: Compression) -> None:
        if optimizer.layerwise and (self.shared_by > 1 or self.mesh.tensor > 1):
            raise UserError(
                f"{optimizer.name} needs norms of whole layers, but here the workers split them: use sgd or adamw"
            )
        if (self.shared_by > 1 or self.mesh.copies == 1) and not isinstance(compression, Uncompressed):
            raise UserError(
                "compression is only for gradients that whole copies of the model exchange, and there are none here: "
                "remove --strategy.compression"
            )

    def ties(self, rank: int) -> list[Tie]:
        """The parameters of a worker that other stages of its pipeline have too, in the same order at all of them."""
        return []

    @cached_property
    def size(self) -> int:
        """P, the number of the model's weights."""
        return sum(tensor.numel() for tensor in (*trainable(self.skeleton), *floating(self.skeleton)))

    def places(self, rank: int) -> tuple[Tensor, Tensor]:
        """The positions of a worker's parameters, and of its buffers, in the model's weights: int64."""
        if rank not in self._places:
            chunks = self.part(self._numbered, rank)
            own, copy = [_flat(trainable(modules_of([chunk]))) for chunk in chunks], rank // self.mesh.holders
            if self.shared_by > 1:
                own = [each[shard(len(each), copy, self.shared_by)] for each in own]
            self._places[rank] = torch.cat(own), _flat(floating(modules_of(chunks)))
        return self._places[rank]

    def all_places(self, rank: int) -> Tensor:
        """The positions of all weights that a worker has, int64."""
        return torch.cat(self.places(rank))

    @cached_property
    def holders(self) -> Tensor:
        """How many workers have each of the model's weights, int64 [P]."""
        places = [self.all_places(rank) for rank in range(self.mesh.copies * self.mesh.holders)]
        return torch.bincount(torch.cat(places), minlength=self.size)

    def counted(self, rank: int) -> Tensor:
        """For each of a worker's parameters, one over the number of workers in its copy that have it, [T]."""
        copies = self.mesh.copies if self.shared_by == 1 else 1
        return copies / self.holders[self.places(rank)[0]]

    def contribution(self, rank: int, weights: Tensor) -> Tensor:
        """What a worker adds to the run's weights, float32 [P]: its weights, each divided by its number of holders."""
        whole, places = weights.new_zeros(self.size), self.all_places(rank).to(weights.device)
        whole[places] = weights / self.holders.to(weights.device)[places]
        return whole

    def squared_distance(self, rank: int, weights: Tensor, whole: Tensor) -> float:
        """A worker's share of the squared distance between the copies of the model and the weights of the run."""
        places = self.all_places(rank).to(weights.device)
        squares = (weights - whole[places]).square() * self.mesh.copies / self.holders.to(weights.device)[places]
        return float(squares.sum()) * self.mesh.holders

    @cached_property
    def _numbered(self) -> nn.Module:
        """The model with the position of each weight as its value, so that a part shows where its weights come from."""
        model, start = copy_of(self.skeleton, _without_memory), 0
        for tensor in (*trainable(model), *floating(model)):
            end = start + tensor.numel()
            tensor.data = torch.arange(start, end, dtype=torch.float64).view(tensor.shape)  # exact up to 2^53
            start = end
        return model


def _without_memory(tensor: Tensor) -> Tensor:
    """Zeros of this shape on the processor."""
    zeros = torch.zeros((), dtype=torch.float64 if tensor.is_floating_point() else tensor.dtype).expand(tensor.shape)
    return nn.Parameter(zeros, tensor.requires_grad) if isinstance(tensor, nn.Parameter) else zeros


def modules_of(chunks: Iterable[Chunk]) -> nn.ModuleList:
    """All modules of some chunks, in order."""
    return nn.ModuleList([module for chunk in chunks for layer in chunk for module in layer[:2] if module])


def _dropouts(model: nn.Module) -> list[Any]:
    return [module for module in model.modules() if isinstance(module, DROPOUTS)]


def _is_plain(layer: nn.Module) -> TypeGuard[nn.Linear]:
    """Whether it is a dense layer without changes such as weight norm or hooks, which a part of it would not have."""
    return type(layer) is nn.Linear and not (layer._forward_hooks or layer._forward_pre_hooks or layer._backward_hooks)


def _flat(tensors: Sequence[Tensor]) -> Tensor:
    return torch.cat([torch.empty(0), *(tensor.detach().flatten() for tensor in tensors)]).long()


def _costs(blocks: Sequence[nn.Module], example: Tensor) -> list[float]:
    """The operations of each block for one sample."""
    device, costs = device_of(nn.ModuleList(blocks)), []
    example = example.expand(2, *example.shape[1:])  # batch norm needs two samples
    for block in blocks:
        one = try_pass(block, torch.zeros_like(example, device=device))
        costs.append(float(one.flops))
        example = one.outputs
    return costs


def _layers(blocks: Sequence[nn.Module], place: int, ways: int) -> Iterator[Layer]:
    """The blocks as one layer, or as several if workers split some of them."""
    before: list[nn.Module] = []
    left = list(blocks)
    while left:
        shared = _share(left, place, ways) if ways > 1 else None
        if not shared:
            before.append(left.pop(0))
            continue
        norm, share = shared
        if norm and before:
            yield Layer(nn.Sequential(*before))
            before = []
        yield Layer(norm or (nn.Sequential(*before) if before else None), share, adds=bool(norm))
        before = []
    if before:
        yield Layer(nn.Sequential(*before))


def _share(left: list[nn.Module], place: int, ways: int) -> tuple[nn.Module | None, nn.Module] | None:
    """Take the next blocks, if workers can split them: the norm of a residual block, and this worker's share."""
    first = left[0]
    if isinstance(first, Residual) and isinstance(first.inner, Shareable):
        del left[0]
        return first.norm, first.inner.share(place, ways)
    if isinstance(first, Shareable):
        del left[0]
        return None, first.share(place, ways)
    match left[:3]:
        case one, between, other if _is_plain(one) and isinstance(between, BETWEEN) and _is_plain(other):
            del left[:3]
            return None, nn.Sequential(columns(one, place, ways), between, rows(other, place, ways))
    return None
