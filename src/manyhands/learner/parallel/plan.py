"""Divides a model among workers: consecutive blocks along a pipeline, and shares of layers along a tensor axis.

Here the model is an ``nn.Sequential``, whose blocks a worker can call itself; `traced_division` divides all other
models. `splitting` makes the shares.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from functools import cache, cached_property
from itertools import accumulate
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn

from manyhands.learner.inspection.blocks import lists_of
from manyhands.learner.known_layers import DROPOUTS
from manyhands.learner.parallel.empty_weights import EmptyWeights, absent
from manyhands.learner.parallel.passes import try_pass
from manyhands.learner.parallel.places import Holders, Places, Spans, joined, sliced, span, spans_of
from manyhands.learner.parallel.splitting import Chunk, Splitting, blocks_in, ends_of, modules_of, parameters_of
from manyhands.learner.state import device_of, starts_of, tensors_in_vector
from manyhands.optim.optimizers import Optimizer
from manyhands.tasks.profile import FEW, ForwardPass
from manyhands.tasks.samples.batches import is_flat
from manyhands.tasks.shapes import blocks_of, copy_of
from manyhands.tasks.task import Task
from manyhands.updates.compression import Compression, Uncompressed
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.device import CPU
from manyhands.utils.pytorch.tensors import shard, statistics_buffers, trainable
from manyhands.utils.user_code.own_code import in_one_line

if TYPE_CHECKING:
    from manyhands.learner.mesh import Mesh

MORE_BLOCKS = "it must be an nn.Sequential or have an nn.ModuleList with more blocks, which pass on one tensor"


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


def tied_embedding(blocks: Sequence[nn.Module]) -> Tensor | None:
    """The matrix of a language model's embedding, if its head has the same one."""
    ends = ends_of(blocks)
    return ends[0].weight if ends and ends[0].weight is ends[1].dense.weight else None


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
    embedding = tied_embedding(blocks)
    for place, block in enumerate(blocks):
        for tensor in (*block.parameters(), *statistics_buffers(block)):
            is_tied_head = tensor is embedding and block is blocks[-1]
            if (first := owners.setdefault(tensor, place)) != place and not is_tied_head:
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
                example = example_for(task)
                try_pass(model, example.new_zeros(FEW, *example.shape[1:], device=device_of(model)))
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


class ParallelPlan:
    """A parallel plan: which layers each worker of a mesh computes, and where their weights are in the model's vector.

    Each worker has this number of ``chunks``. Consecutive chunks are at consecutive workers of the pipeline; after the
    last worker comes the first one again. With ZeRO, the weights are ``shared_by`` several workers: each owns a share
    of every chunk. Each block is a chunk if the workers go ``by_block``, or with ZeRO if each computes the whole model.
    If they hold ``one_at_a_time``, as in stage 3, they also own only a share of the frozen matrices.
    ``forward``: a pass through the model, by whose operations the stages are balanced.
    """

    def __init__(
        self,
        model: nn.Module,
        forward: ForwardPass,
        mesh: "Mesh",
        *,
        chunks: int = 1,
        shared_by: int = 1,
        by_block: bool = False,
        one_at_a_time: bool = False,
        splitting: Splitting | None = None,
    ) -> None:
        self.mesh, self.chunks, self.shared_by = mesh, chunks, shared_by
        self.by_block, self.splitting = by_block, splitting or Splitting()
        self.one_at_a_time = one_at_a_time and shared_by > 1
        self.skeleton = model
        """the model, perhaps without its weights"""
        self._cuts = self._cut(forward)
        self._places: dict[int, Places] = {}

    def _cut(self, forward: ForwardPass) -> list[list[range]]:
        """The blocks of each stage, for each of its chunks."""
        blocks = blocks_of(self.skeleton)
        starts = weighted_blocks(blocks)
        self._check_length(len(starts))
        starts[:1] = [0]  # blocks without weights go with the one before them
        groups = [range(*pair) for pair in zip(starts, [*starts[1:], len(blocks)], strict=True)]
        names = {block: name for name, block in self.skeleton.named_modules()}
        calls = deque(forward.calls({names[block] for block in blocks}))
        costs = [calls.popleft().flops if calls and calls[0].name == names[block] else 0 for block in blocks]
        cuts = self._balance(groups, costs)
        if (self.by_block or self.shared_by > 1) and self.mesh.holders == 1:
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

    def part(self, model: nn.Module, rank: int, empty_weights: EmptyWeights | None = None) -> list[Chunk]:
        """What a worker computes of a model, with copies of its weights, or with ``empty_weights`` in their place."""
        chunks = self._layers(model, rank)
        copies = iter(copy_of(modules_of(chunks), empty_weights))
        chunks = [
            [layer._replace(whole=layer.whole and next(copies), share=layer.share and next(copies)) for layer in chunk]
            for chunk in chunks
        ]
        for module in modules_of(chunks).modules():
            if getattr(module, "inplace", False):  # the inputs of a layer belong to the one before it
                module.inplace = False  # type: ignore[assignment]
        return chunks

    def _layers(self, model: nn.Module, rank: int) -> list[Chunk]:
        """The chunks that a worker computes of a model. Layers that are not split are the model's own, not copies."""
        dropouts = _dropouts(model)
        for number, dropout in enumerate(dropouts):
            dropout.number = number  # so that it draws the same numbers wherever it is
        blocks, (stage, place) = blocks_of(model), divmod(rank % self.mesh.holders, self.mesh.tensor)
        cuts, ways = self._cuts[stage], self.mesh.tensor
        chunks: list[Chunk] = [list(self.splitting.layers(blocks[cut.start : cut.stop], place, ways)) for cut in cuts]
        shares = {layer.kind: layer.share for chunk in chunks for layer in chunk if layer.share}
        if tied_embedding(blocks) is not None and {"embedding", "head"} <= shares.keys():
            shares["head"].weight = shares["embedding"].weight
        if ways > 1 and self.by_block:
            chunks = [block for chunk in chunks for block in blocks_in(chunk)]
        if ways > 1 and not shares and not self._splits_any:
            where = "any stage of the model" if self.mesh.pipeline > 1 else "the model"
            raise UserError(
                f"{ways} workers can split attention and pairs of dense layers, but there are none in {where}"
            )
        made = [dropout for dropout in _dropouts(modules_of(chunks)) if "number" not in vars(dropout)]
        for number, dropout in enumerate(made, len(dropouts)):  # of modules that `Shareable.share` has made
            dropout.number = number
        return chunks

    @cached_property
    def _splits_any(self) -> bool:
        """Whether some stage has a layer that its workers split. Those of other stages all compute the same."""
        blocks, ways = blocks_of(self.skeleton), self.mesh.tensor
        chunks = (self.splitting.layers(blocks[cut.start : cut.stop], 0, ways) for own in self._cuts for cut in own)
        return any(layer.share for chunk in chunks for layer in chunk)

    def check(self, optimizer: Optimizer, compression: Compression) -> None:
        """Raise UserError if the workers cannot hold the model like this, or do not have what the options need."""
        for rank in range(0, self.mesh.holders, self.mesh.tensor):
            self._layers(self.skeleton, rank)
        self._check_options(optimizer, compression)
        if self.ties(0) and not isinstance(compression, Uncompressed):
            raise UserError(
                "two stages have a copy of the tied embedding, and compression would make the copies different: "
                "remove --strategy.compression"
            )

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
        (stage, place), last = divmod(rank % self.mesh.holders, self.mesh.tensor), self.mesh.pipeline - 1
        matrix = tied_embedding(blocks_of(self.skeleton))
        if matrix is None or not matrix.requires_grad or not last or stage not in (0, last):
            return []
        size = (matrix[shard(len(matrix), place, self.mesh.tensor)] if self.splitting.vocabulary else matrix).numel()
        return [Tie(slice(-size, None) if stage else slice(size), (0, last))]  # the model's first or last parameter

    @cached_property
    def size(self) -> int:
        """P, the number of the model's weights."""
        return sum(map(Tensor.numel, self._starts))

    # ---- where the weights of each worker are

    def size_of(self, rank: int) -> int:
        """The number of a worker's weights."""
        return sum(stop - start for start, stop in self._owned(rank))

    def places(self, rank: int) -> Places:
        """Where a worker's parameters, and then its statistics, are in the model's weights."""
        if rank not in self._places:
            spans = joined(self._spans[rank % self.mesh.holders])
            self._places[rank] = Places(joined(sliced(spans, *part) for part in self._owned(rank)), self._holders)
        return self._places[rank]

    def places_of_part(self, rank: int) -> Places:
        """Where all weights that a worker computes with are in the model's weights, also if it owns only a shard."""
        return Places(joined(self._spans[rank % self.mesh.holders]), self._holders)

    def counted(self, rank: int) -> Tensor | None:
        """For each of a worker's parameters, one over the number of workers in its copy that have it, [T].

        None if all are 1.
        """
        copies = self.mesh.copies if self.shared_by == 1 else 1
        size = self.size_of(rank) - self._sizes[rank % self.mesh.holders][-1]
        common = [(part, count) for part, count in self.places(rank).holders if count != copies and part.start < size]
        if not common:
            return None
        counted = torch.ones(size, dtype=torch.float32, device="cpu")
        for part, count in common:
            counted[part] = copies / torch.tensor(count, dtype=torch.float32, device="cpu")
        return counted

    def contribution(self, rank: int, weights: Tensor) -> Tensor:
        """What a worker adds to the run's weights, float32 [P]: its weights, each divided by its number of holders."""
        return self.places(rank).contribute(weights, weights.new_zeros(self.size))

    def squared_distance(self, rank: int, weights: Tensor, whole: Tensor, start: int = 0) -> float:
        """A worker's share of the squared distance between the parameters of the copies and those of the run."""
        statistics = self._sizes[rank % self.mesh.holders][-1]
        distance = self.places(rank).squared_distance(weights, whole, start, without_last=statistics)
        return distance * self.mesh.copies * self.mesh.holders

    def _owned(self, rank: int) -> Iterator[tuple[int, int]]:
        """Among the weights of its part, where a worker's share of each chunk starts and ends; last the statistics."""
        copy, holder = divmod(rank, self.mesh.holders)
        (*sizes, statistics), start = self._sizes[holder], 0
        for size in sizes:
            own = shard(size, copy % self.shared_by, self.shared_by)
            yield start + own.start, start + own.stop
            start += size
        yield start, start + statistics

    def _tensors_of(self, holder: int) -> list[Sequence[Tensor]]:
        """In the skeleton: the parameters of each chunk of a worker, and last its statistics."""
        chunks = self._layers(self.skeleton, holder)
        return [*parameters_of(chunks), statistics_buffers(modules_of(chunks))]

    @cached_property
    def _sizes(self) -> list[list[int]]:
        """For each worker of a copy, the numbers in each group of `_tensors_of`."""
        return [[sum(map(Tensor.numel, own)) for own in self._tensors_of(one)] for one in range(self.mesh.holders)]

    @cached_property
    def _holders(self) -> Holders:
        parameters, statistics = zip(*self._spans, strict=True)
        return Holders(joined([*parameters, *statistics * self.shared_by]), self.mesh.copies // self.shared_by)

    @cached_property
    def _starts(self) -> dict[Tensor, int]:
        """Where each tensor of the skeleton is in the model's weights."""
        return starts_of(tensors_in_vector(self.skeleton))

    @cached_property
    def _spans(self) -> list[tuple[Spans, Spans]]:
        """For each worker of a copy, the positions of its part's parameters and of its statistics."""
        if self.mesh.tensor > 1:
            return [spans for cuts in self._cuts for spans in self._split_spans(cuts)]

        def whole(groups: Sequence[Sequence[Tensor]]) -> Spans:
            return joined(span(self._starts[tensor], tensor.numel()) for group in groups for tensor in group)

        return [(whole(own[:-1]), whole(own[-1:])) for own in map(self._tensors_of, range(self.mesh.holders))]

    def _split_spans(self, cuts: Sequence[range]) -> list[tuple[Spans, Spans]]:
        """For each worker that splits a stage, the positions of its parameters and of its statistics.

        Only the code that makes a share knows which weights it takes. So that code gets the blocks, one group at a
        time, with the position of each weight as its value.
        """
        blocks, ways = blocks_of(self.skeleton), self.mesh.tensor
        found: list[tuple[list[Spans], list[Spans]]] = [([], []) for _ in range(ways)]
        seen = set[Tensor]()

        def numbered(tensor: Tensor) -> Tensor:
            if tensor in seen or tensor not in self._starts:  # a tied weight counts where it is used first
                data, is_trained = absent(tensor, CPU), False
            else:
                start, is_trained = self._starts[tensor], tensor.requires_grad
                data = torch.arange(start, start + tensor.numel(), dtype=torch.float64, device="cpu").view(tensor.shape)
            seen.add(tensor)
            return nn.Parameter(data, is_trained) if isinstance(tensor, nn.Parameter) else data

        for group in (one for cut in cuts for one in self.splitting.groups(blocks[cut.start : cut.stop], ways)):
            copies = list(copy_of(nn.ModuleList(group), numbered))
            for place, (parameters, statistics) in enumerate(found):
                modules = modules_of([list(self.splitting.layers(copies, place, ways))])
                parameters += map(spans_of, trainable(modules))
                statistics += map(spans_of, statistics_buffers(modules))
        return [(joined(parameters), joined(statistics)) for parameters, statistics in found]


def _dropouts(model: nn.Module) -> list[Any]:
    return [module for module in model.modules() if isinstance(module, DROPOUTS)]
