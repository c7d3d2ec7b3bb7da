"""Divides a model that has a forward pass of its own, such as those of Hugging Face, at the calls of its blocks.

Nothing of the model is rewritten. One step is traced (`route`) to see which weights each section uses, and
where only one tensor flows on. Workers then run the model's own code, and stop it at these places
(`traced_stage`).
"""

from collections import Counter
from collections.abc import Sequence
from functools import cached_property
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from torch import Tensor, nn

from manyhands.learner.inspection.blocks import lists_of
from manyhands.learner.inspection.measurement import measure_step
from manyhands.learner.inspection.models import skeleton
from manyhands.learner.parallel.empty_weights import EmptyWeights, is_frozen_matrix
from manyhands.learner.parallel.plan import ParallelPlan, Tie, weighted
from manyhands.learner.parallel.route import Route, follow
from manyhands.learner.parallel.splitting import Chunk, Layer
from manyhands.learner.parallel.stage import LayerCost
from manyhands.learner.precision import Precision
from manyhands.learner.state import device_of, names_of_tensors, starts_of, tensors_by_name
from manyhands.learner.step import TaskStep
from manyhands.optim.optimizers import Optimizer
from manyhands.tasks.profile import FEW, ForwardPass, ForwardProgress
from manyhands.tasks.samples.batches import on_device
from manyhands.tasks.shapes import copy_of, without_weights
from manyhands.updates.compression import Compression, Uncompressed
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.machine.machine_memory import check_memory
from manyhands.utils.pytorch.tensors import MARKS, statistics_buffers
from manyhands.utils.user_code.own_code import in_one_line

if TYPE_CHECKING:
    from manyhands.learner.mesh import Mesh


class Tracer:
    """Traces a step of a task, whose ``forward`` pass has `FEW` samples. Raises UserError if that is impossible.

    dry: whether it is for dry runs, which ask for more sizes of batches, and whose models may not fit into memory.
    """

    def __init__(self, step: TaskStep, forward: ForwardPass, precision: Precision, *, dry: bool = False) -> None:
        self.step, self.precision, self.dry = step, precision, dry
        self._routes: dict[int, Route] = {}
        self.forward, self._passes = forward, {FEW: forward}
        with seeds.seeded(0):  # all processes must find the same route, also if it depends on the weights
            self.model = skeleton(step.task, own=True) if dry else step.task.model()
            self._lists = lists_of(self.model)
            listed = set(chain(*self._lists))
            calls = Counter(block.name for block in forward.blocks if block.name in listed)
            self.blocks = [name for name, times in calls.items() if times == 1]
            """their names, in the order of their calls"""
            try:
                self.route = self.route_for(FEW)
            except UserError:
                if device_of(self.model).type != "meta":
                    raise
                size = sum(parameter.nbytes for parameter in self.model.parameters())
                check_memory(2 * size, "a model that looks at its values, even in a dry run, needs", "model")
                self.model = step.task.model()
                self.route = self.route_for(FEW)
        if not dry:
            self.model = without_weights(lambda: self.model)

    def loss(self, model: nn.Module, samples: int) -> Tensor:
        """The loss of the first training samples."""
        device = device_of(model)
        batch = on_device(self.step.task.example(samples), device)
        with self.precision.autocast(device):
            return self.step(model, batch, look=False).loss

    def route_for(self, samples: int) -> Route:
        """The route of a batch of this size."""
        if samples not in self._routes:
            try:
                with seeds.seeded(0):
                    self._routes[samples] = follow(self.model, self.blocks, lambda model: self.loss(model, samples))
            except Exception as error:
                raise UserError(
                    f"the model of {self.step.task.name} cannot be divided: {in_one_line(error)}"
                ) from error
        return self._routes[samples]

    def flops(self, sections: range) -> int:
        """The operations of these sections for `FEW` samples."""
        start, end = self._moments(sections, self.forward)
        return end.flops - start.flops

    def saved(self, sections: range, samples: int, *, pauses: bool) -> int:
        """The bytes that these sections save for the backward pass. ``pauses``: the earlier ones keep theirs too."""
        if samples not in self._passes:
            self._passes[samples] = measure_step(self.step.task, self.model, samples, self.precision)
        start, end = self._moments(sections, forward := self._passes[samples])
        if pauses:
            return forward.saved_until(end) - forward.saved_until(start)
        return sum(forward.saved_between(start, end).values())

    def _moments(self, sections: range, forward: ForwardPass) -> tuple[ForwardProgress, ForwardProgress]:
        """When these sections begin and end."""
        called = {block.name: block.start for block in forward.blocks}

        def start_of(section: int) -> ForwardProgress:
            later = (called[name] for name in self.blocks[section - 1 :] if name in called)
            return next(later, forward.end) if section else ForwardProgress()

        return start_of(sections.start), start_of(sections.stop)

    def tensors_in(self, section: int) -> set[Tensor]:
        """The parameters and buffers of the block that begins a section."""
        block = self.model.get_submodule(self.blocks[section - 1])
        return {*block.parameters(), *block.buffers()}

    @cached_property
    def body(self) -> list[int]:
        """The sections of the blocks in the list that has the most weights. A pipeline divides this list."""
        lists = [[self.blocks.index(name) + 1 for name in names if name in self.blocks] for names in self._lists]
        return sorted(max(lists, key=lambda body: sum(map(self._size, body)), default=[]))

    def _size(self, section: int) -> int:
        return sum(one.numel() for one in self.tensors_in(section) if isinstance(one, nn.Parameter))

    @cached_property
    def stage_starts(self) -> list[int]:
        """The sections with which a stage of a pipeline can start."""
        later = [section for section in self.body if self._size(section)][1:]
        return [0, *(section for section in later if self.route.sections[section].starts)]

    def check_pipeline(self) -> None:
        """Raise UserError if the model has a list of blocks, but cannot be cut anywhere in it."""
        blocks = [self.blocks[section - 1] for section in self.body if self._size(section)]
        if len(blocks) > 1 == len(self.stage_starts):
            raise UserError(
                f"the model of {self.step.task.name} cannot form a pipeline, because it needs more of what came before "
                f"its block '{blocks[1]}' than the first input of this block: use zero"
            )


class Cut(NamedTuple):
    """Which part of a model's forward pass a chunk is."""

    model: nn.Module
    """the worker's own copy, in which the weights of other workers are `absent`"""
    tracer: Tracer
    sections: range
    cost: LayerCost
    outer: bool
    """whether it has weights that the passes of other chunks use, such as those outside all blocks with ZeRO"""

    @property
    def blocks(self) -> Sequence[str]:
        """The names of the blocks that it calls."""
        return self.tracer.blocks[max(0, self.sections.start - 1) : self.sections.stop - 1]


class Piece(nn.Module):
    """The tensors of a chunk. They stay in the model, which computes with them."""

    def __init__(self, cut: Cut, names: Sequence[str]) -> None:
        super().__init__()
        self.cut, statistics = cut, set(statistics_buffers(cut.model))
        tensors = tensors_by_name(cut.model)
        own = {name.replace(".", "/"): tensors[name] for name in names}
        for name, tensor in own.items():
            if isinstance(tensor, nn.Parameter) and tensor not in statistics:
                self._parameters[name] = tensor
            else:
                self._buffers[name] = tensor
        setattr(self, MARKS, {name: tensor in statistics for name, tensor in own.items()})


class TracedParallelPlan(ParallelPlan):
    """A parallel plan that divides a model into ranges of sections, without a tensor axis.

    Along a pipeline, a chunk has the weights that its sections use. With ZeRO alone, each block that has weights for
    itself is a chunk, and the first chunk has all other weights, as the root module does in torch's FSDP.
    """

    def __init__(
        self, tracer: Tracer, mesh: "Mesh", *, chunks: int = 1, shared_by: int = 1, one_at_a_time: bool = False
    ) -> None:
        self.tracer = tracer
        self.pauses = shared_by > 1 and mesh.holders == 1
        """whether all chunks are at each worker, so that one forward pass goes through them"""
        self._named, self._statistics = tensors_by_name(tracer.model), set(statistics_buffers(tracer.model))
        super().__init__(
            tracer.model, tracer.forward, mesh, chunks=chunks, shared_by=shared_by, one_at_a_time=one_at_a_time
        )

    @cached_property
    def _sharded(self) -> set[str]:
        """With ZeRO: the tensors of which each worker owns a share."""
        constant = set(self._named.values()) - self._statistics
        frozen = set(filter(is_frozen_matrix, constant)) if self.one_at_a_time else set()
        return {name for name, tensor in self._named.items() if tensor.requires_grad or tensor in frozen}

    @cached_property
    def _inside(self) -> dict[str, set[int]]:
        """For each tensor, the sections of the blocks that contain it."""
        blocks = {section: self.tracer.tensors_in(section) for section in range(1, len(self.tracer.blocks) + 1)}
        return {name: {one for one in blocks if tensor in blocks[one]} for name, tensor in self._named.items()}

    def _needed(self, name: str) -> set[int]:
        """The sections that need a tensor. Another batch may need more than the traced one, such as an expert."""
        found = self.tracer.route.uses[name] | self._inside[name]
        return found or ({0, len(self.tracer.blocks)} if isinstance(self._named[name], nn.Parameter) else {0})

    def _home(self, name: str) -> int:
        """With ZeRO: the section whose block has a sharded parameter for itself; 0 for all other tensors."""
        alone = name in self._sharded and self._inside[name] and len(self._needed(name)) == 1
        return min(self._inside[name]) if alone else 0

    def _cut(self, forward: ForwardPass) -> list[list[range]]:
        sections = self.tracer.route.sections
        if self.pauses:
            starts = sorted(set(map(self._home, self._sharded)))
        else:
            starts = self.tracer.stage_starts
            if self.mesh.pipeline * self.chunks > 1:
                self.tracer.check_pipeline()
            self._check_length(len(starts))
        groups = [range(*pair) for pair in zip([0, *starts[1:]], [*starts[1:], len(sections)], strict=True)]
        costs = [self.tracer.flops(range(one, one + 1)) for one in range(len(sections))]
        return [groups] if self.pauses else self._balance(groups, costs)

    @cached_property
    def _names(self) -> list[list[list[str]]]:
        """The names of the weights of each stage, for each of its chunks. A stage has each only once."""
        found: list[list[list[str]]] = [[[] for _ in cuts] for cuts in self._cuts]
        for name in _in_order(self.skeleton):
            needed = {self._home(name)} if self.pauses else self._needed(name)
            if self._named[name] in self._statistics:  # if several stages need one, it is constant: see `check`
                needed = {min(needed)}
            for cuts, own in zip(self._cuts, found, strict=True):
                number = next((number for number, cut in enumerate(cuts) if not needed.isdisjoint(cut)), None)
                if number is not None:
                    own[number].append(name)
        return found

    def part(self, model: nn.Module, rank: int, empty_weights: EmptyWeights | None = None) -> list[Chunk]:
        stage, tensors = rank % self.mesh.holders, tensors_by_name(model)
        own = {tensors[name] for names in self._names[stage] for name in names} | {
            *statistics_buffers(model),
            *model.buffers(),
        }
        copy = empty_weights or EmptyWeights(model, device_of(model), borrows_frozen=True)
        model = copy_of(model, lambda tensor: copy(tensor) if tensor in own else copy.absent(tensor))
        outer = self.pauses and 0 in map(self._home, self._sharded)
        return [
            [Layer(Piece(Cut(model, self.tracer, cut, self._cost(cut), outer and cut.start == 0), names))]
            for cut, names in zip(self._cuts[stage], self._names[stage], strict=True)
        ]

    def _cost(self, cut: range) -> LayerCost:
        def layers(sections: range) -> int:
            return sum(weighted(self.skeleton.get_submodule(blocks[one - 1])) for one in sections if one)

        blocks, whole = self.tracer.blocks, weighted(self.skeleton)
        outside = max(0, whole - layers(range(len(blocks) + 1))) if cut.start == 0 else 0
        return LayerCost(self.tracer.flops(cut) // FEW, (layers(cut) + outside) / max(1, whole))

    def _tensors_of(self, holder: int) -> list[Sequence[Tensor]]:
        chunks = [[self._named[name] for name in names] for names in self._names[holder]]
        statistics = [tensor for tensor in chain(*chunks) if tensor in self._starts and not tensor.requires_grad]
        return [*([tensor for tensor in chunk if tensor.requires_grad] for chunk in chunks), statistics]

    @cached_property
    def _tied(self) -> dict[str, list[int]]:
        """The trainable parameters that several stages have, with these stages."""
        stages = [set(chain(*names)) for names in self._names]
        holders = {name: [place for place, own in enumerate(stages) if name in own] for name in self._named}
        return {name: places for name, places in holders.items() if len(places) > 1 and self._named[name].requires_grad}

    def ties(self, rank: int) -> list[Tie]:
        stage = rank % self.mesh.holders
        *trained, _ = self._tensors_of(stage)
        starts = starts_of(list(chain(*trained)))
        tied = [(self._named[name], stages) for name, stages in self._tied.items() if stage in stages]
        return [Tie(slice(starts[tensor], starts[tensor] + tensor.numel()), stages) for tensor, stages in tied]

    def check(self, optimizer: Optimizer, compression: Compression) -> None:
        self._check_options(optimizer, compression)
        cuts = list(chain(*self._cuts))
        for name, tensor in self._named.items():
            if (
                tensor in self._statistics
                and not self.pauses
                and sum(not self._needed(name).isdisjoint(cut) for cut in cuts) > 1
            ):
                raise UserError(
                    f"the model changes '{name}' and uses it in several stages, so it cannot form a pipeline: use zero"
                )
        if self._tied and not isinstance(compression, Uncompressed):
            raise UserError(
                f"several stages have a copy of '{next(iter(self._tied))}', and compression would make the copies "
                "different: remove --strategy.compression"
            )


def _in_order(model: nn.Module) -> list[str]:
    """The names of the weights: the parameters that the model does not change itself, then its statistics."""
    names, statistics = names_of_tensors(model), dict.fromkeys(statistics_buffers(model))
    return [names[tensor] for tensor in (*(one for one in model.parameters() if one not in statistics), *statistics)]
