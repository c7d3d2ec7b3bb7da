"""Follows one training step through the blocks of a model, to find out where the model can be cut."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._pytree import TreeSpec, tree_flatten, tree_leaves

from manyhands.learner.counting import uncompiled
from manyhands.learner.inspection.activations import saved_activations, storage_of
from manyhands.learner.inspection.blocks import BlockCall, Gates, backward, mark
from manyhands.learner.state import tensors_by_name
from manyhands.utils.pytorch.dispatch_modes import EagerDispatchMode
from manyhands.utils.pytorch.tensors import statistics_buffers

Loss = Callable[[nn.Module], Tensor]
"""computes the loss of a model on a batch"""


@dataclass
class RouteSection:
    """What happens from the call of one block to the call of the next; see `training.inspection.blocks`."""

    hidden: Tensor | None = None
    """the hidden state that the block gets, without values"""
    returns: tuple[TreeSpec, list[bool]] | None = None
    """the form of what the block returns, and which of its parts are tensors"""
    starts: bool = False
    """whether a worker can start here: of all that earlier weights have computed, the rest needs only ``hidden``"""


@dataclass(frozen=True)
class Route:
    """The way of a step through a model."""

    blocks: Sequence[str]
    """their names, in the order in which they are called"""
    sections: Sequence[RouteSection]
    """one more than there are blocks"""
    uses: Mapping[str, set[int]]
    """the sections whose forward or backward pass uses each parameter and buffer, by name"""
    changed: Sequence[str]
    """the trainable parameters that the step changes in place"""
    assigned: Sequence[str]
    """those to which it assigns new data"""


def follow(model: nn.Module, blocks: Sequence[str], loss: Loss) -> Route:
    """Compute a gradient, and note what each section does."""
    watch, gates = _OperationWatch(model, len(blocks)), Gates(model, blocks)
    marks: list[Tensor] = []

    def enter(call: BlockCall) -> Any:
        marks.append(mark(partial(watch.return_to, watch.section)))
        watch.enter(call)
        outputs = call.run()
        leaves, form = tree_flatten(outputs)
        watch.sections[call.section].returns = form, [isinstance(leaf, Tensor) for leaf in leaves]
        return outputs

    def repeat(call: BlockCall) -> Any:
        watch.sections[call.section].starts = False  # an activation checkpoint needs the block's inputs as they were
        return call.run()

    try:
        with watch:
            gates.handle = enter
            with uncompiled(), saved_activations(model):
                value = loss(model)
            watch.end_forward()
            gates.handle = repeat
            backward(value, marks)
    finally:
        gates.remove()
        model.zero_grad()
    now = dict(model.named_parameters())
    changed = [name for name, storage in watch.trained.items() if storage in watch.written]
    assigned = [name for name, storage in watch.trained.items() if storage != storage_of(now[name])]
    return Route(blocks, watch.sections, watch.uses, changed, assigned)


class _OperationWatch(EagerDispatchMode):
    """Sees every operation, and notes by their storages which weights it reads and where its other inputs come from."""

    def __init__(self, model: nn.Module, blocks: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.section, self.sections = 0, [RouteSection() for _ in range(blocks + 1)]
        self._tensors = tensors_by_name(model)
        self.uses: dict[str, set[int]] = {name: set() for name in self._tensors}
        self._storages = Storages()
        self._names = defaultdict[int, list[str]](list)
        for name, tensor in self._tensors.items():
            self._names[self._storages.of(tensor)].append(name)
        self._weights = set(map(self._storages.of, chain(model.parameters(), statistics_buffers(model))))
        self.trained = {name: self._storages.of(one) for name, one in self._tensors.items() if one.requires_grad}
        self.written = set[int]()
        self._born: dict[int, int] = {}
        """the section that computed each storage from weights"""
        self._hidden: dict[int, int] = {}
        self._forward = True

    def enter(self, call: BlockCall) -> None:
        self.section = call.section
        if (hidden := call.hidden) is not None and hidden.is_floating_point():
            self.sections[call.section].hidden = torch.empty(hidden.shape, dtype=hidden.dtype, device="meta")
            self.sections[call.section].starts = True
            self._hidden[call.section] = self._storages.of(hidden)

    def end_forward(self) -> None:
        self._forward = False

    def return_to(self, section: int) -> None:
        self.section = section

    def __torch_dispatch__(self, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        outputs = function(*arguments, **(options or {}))
        name = getattr(function, "overloadpacket", function).__name__
        reads = (
            set() if name.endswith("_like") or name.startswith("new_") else self._storages.among((arguments, options))
        )
        for storage in reads & self._names.keys():
            for tensor in self._names[storage]:
                self.uses[tensor].add(self.section)
        writes = self._storages.among(outputs) - (set() if name.endswith("_") else reads)
        self.written |= writes & self._weights
        if self._forward:
            self._trace(reads, writes - self._weights)
        return outputs

    def _trace(self, reads: set[int], writes: set[int]) -> None:
        for storage in reads & self._born.keys():
            for crossed in range(self._born[storage] + 1, self.section + 1):
                self.sections[crossed].starts &= self._hidden.get(crossed) == storage
        if any(storage in self._born or storage in self._weights for storage in reads):
            self._born |= dict.fromkeys(writes, self.section)


class Storages:
    """Gives out `storage_of` tensors, and keeps these numbers from being used again. It holds no values."""

    def __init__(self) -> None:
        self._reserved: dict[int, object] = {}

    def of(self, tensor: Tensor) -> int:
        if (number := storage_of(tensor)) not in self._reserved:
            dense = tensor.layout == torch.strided
            self._reserved[number] = StorageWeakRef(tensor.untyped_storage()) if dense else tensor  # type: ignore[no-untyped-call]
        return number

    def among(self, values: Any) -> set[int]:
        return {self.of(leaf) for leaf in tree_leaves(values) if isinstance(leaf, Tensor)}
