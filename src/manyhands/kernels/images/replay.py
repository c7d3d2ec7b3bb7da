"""Repeats the kernels and the operators of a step from a list, without the model's code, the mode and autograd.

That Python takes a quarter of a small network's step, and only one core can run it. A recording gives the same bits.
"""

import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode, _pop_mode, _push_mode

from manyhands.kernels.addresses import Arguments
from manyhands.kernels.images.relu import LEAST
from manyhands.kernels.openmp import on_threads
from manyhands.kernels.team import Team
from manyhands.learner.fallback import Unsupported, trying
from manyhands.tasks.samples.batches import map_tensors, tensors_in
from manyhands.utils.machine.machine_memory import prefer_huge_pages
from manyhands.utils.pytorch.tensors import same_bits

PATIENCE = 4
"""steps with the same shapes, of which the last is recorded. That takes about as long as two more steps"""

_UNREPEATABLE = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape, torch.Tag.nondeterministic_seeded}
_ALLOCATES = {torch.ops.aten.empty, torch.ops.aten.empty_like, torch.ops.aten.new_empty}
_ROUNDS_ONCE = {torch.ops.aten.add, torch.ops.aten.add_, torch.ops.aten.clone, torch.ops.aten.constant_pad_nd}
"""without options, these give the same bits on any number of threads. Autograd adds the gradients of a shortcut"""

Step = Callable[..., Tensor]
"""takes tensors, may change them, and returns a new one. A recording makes no other changes"""


class Replays:
    """Takes steps that always call the same functions for tensors of the same shapes, from recordings if it can."""

    def __init__(self, team: Team) -> None:
        self._team = team
        self._seen: Counter[object] = Counter()
        self.recordings: dict[object, _Recording] = {}
        """by the forms of the tensors"""

    def __call__(self, step: Step, *tensors: Tensor) -> Tensor:
        forms = tuple((tensor.shape, tensor.stride(), tensor.dtype) for tensor in tensors)
        if recording := self.recordings.get(forms):
            try:
                return recording.play(tensors)
            except IndexError, RuntimeError:
                step(*tensors)  # it reports what is wrong, such as an unknown class
                raise
        self._seen[forms] += 1
        if self._seen[forms] != PATIENCE:
            return step(*tensors)
        replayed: list[Tensor] = []
        with suppress(Unsupported), trying():  # the step itself computes whatever cannot be recorded
            copies = [tensor.new_empty_strided(tensor.shape, tensor.stride()).copy_(tensor) for tensor in tensors]
            recording = _Recording(self._team, step, copies)
            replayed = [recording.play(list(map(Tensor.copy_, copies, tensors))), *copies]
        result = step(*tensors)
        if recording and replayed and all(map(same_bits, replayed, (result, *tensors))):
            self.recordings[forms] = recording
        return result


@dataclass(frozen=True, slots=True)
class _View:
    """A tensor in the memory of one of a step's inputs or results, whose address differs from step to step."""

    slot: int
    shape: torch.Size
    strides: tuple[int, ...]
    offset: int


class _Recording(TorchDispatchMode):
    """The calls of a step. Its kernels do not compute while it is recorded, so the ``inputs`` get wrong values.

    When it is played, each result has a slot, and lives as long as it did in the step. Other tensors, such as frozen
    weights, are kept as they are.
    """

    def __init__(self, team: Team, step: Step, inputs: Sequence[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._team, self._numbers = team, count()
        self._calls: list[Callable[[], object]] = []
        self._slots: dict[int, Tensor] = {}
        self._owners: dict[int, tuple[int, torch.dtype]] = {}
        """the slot and the type of each storage that is alive in the recorded step, by its address"""
        for tensor in inputs:
            self._new_slot(tensor)
        team.recorder = self._note_kernel
        _push_mode(self)  # a with block would also set global flags, which several threads would leave wrong
        try:
            result = step(*inputs)
        finally:
            _pop_mode()
            team.recorder = None
        self._result, self._owners = self._view_of(result), {}

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # skipping it would import it

    # ---- recording

    def __torch_dispatch__(self, operator: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        if _UNREPEATABLE.intersection(operator.tags):
            raise Unsupported(f"{operator} cannot be recorded")
        options = options or {}
        views, named_views = map_tensors(self._view_of, (arguments, options))
        result = operator(*arguments, **options)
        if operator.overloadpacket in _ALLOCATES:
            allocate = partial(torch.empty_strided, result.shape, result.stride(), dtype=result.dtype, device="cpu")
            self._calls.append(partial(self._allocate, allocate, self._new_slot(result)))
        elif not operator.is_view:
            known = set(map(_address, tensors_in((arguments, options))))
            slots = [None if _address(tensor) in known else self._new_slot(tensor) for tensor in tensors_in(result)]
            call = partial(self._operate, operator, views, named_views, slots)
            if operator.overloadpacket in _ROUNDS_ONCE and not options and result.numel() >= LEAST:
                call = partial(self._on_threads, call)
            if any(_address(tensor) in self._owners for tensor in tensors_in((arguments, result))):
                self._calls.append(call)
        return result

    def _note_kernel(self, kernel: str, arguments: Arguments, tensors: dict[str, Tensor | None]) -> None:
        operands = map_tensors(self._view_of, tensors)
        moving = [
            (name, view.slot, view.offset * tensor.itemsize)
            for name, tensor in tensors.items()
            if tensor is not None and isinstance(view := operands[name], _View)
        ]
        constants = {name: operand for name, operand in operands.items() if isinstance(operand, Tensor)}
        self._calls.append(partial(self._run, kernel, type(arguments).from_buffer_copy(arguments), moving, constants))

    def _new_slot(self, tensor: Tensor) -> int:
        slot, address = next(self._numbers), _address(tensor)
        self._owners[address] = slot, tensor.dtype
        weakref.finalize(tensor.untyped_storage(), self._note_end, address)
        return slot

    def _note_end(self, address: int) -> None:
        if owner := self._owners.pop(address, None):
            self._calls.append(partial(self._slots.pop, owner[0]))

    def _view_of(self, tensor: Tensor) -> _View | Tensor:
        if not (owner := self._owners.get(_address(tensor))):
            return tensor
        if owner[1] != tensor.dtype:
            raise Unsupported("a tensor is viewed as another type")
        return _View(owner[0], tensor.shape, tensor.stride(), int(tensor.storage_offset()))

    # ---- playing

    def play(self, inputs: Sequence[Tensor]) -> Tensor:
        """Take the step with other inputs of the same forms."""
        self._slots.update(enumerate(inputs))
        try:
            with torch.no_grad():
                for call in self._calls:
                    call()
                result: Tensor = self._filled(self._result)
        finally:
            self._slots.clear()
        return result

    def _allocate(self, allocate: Callable[[], Tensor], slot: int) -> None:
        tensor = self._slots[slot] = allocate()
        prefer_huge_pages(tensor.data_ptr(), tensor.nbytes)

    def _operate(self, operator: Any, arguments: Any, options: dict[str, Any], slots: list[int | None]) -> None:
        result = operator(*map(self._filled, arguments), **{name: self._filled(options[name]) for name in options})
        for slot, tensor in zip(slots, [result] if isinstance(result, Tensor) else tensors_in(result), strict=True):
            if slot is not None:
                self._slots[slot] = tensor

    def _on_threads(self, call: Callable[[], None]) -> None:
        on_threads(self._team.threads(), call)

    def _run(
        self, kernel: str, arguments: Arguments, moving: list[tuple[str, int, int]], constants: dict[str, Tensor]
    ) -> None:
        for name, slot, offset in moving:
            setattr(arguments, name, self._slots[slot].data_ptr() + offset)
        self._team.run(kernel, arguments, **constants)

    def _filled(self, operand: Any) -> Any:
        """An operand with tensors in place of its views."""
        if type(operand) is _View:
            whole = self._slots[operand.slot]
            return whole.as_strided(operand.shape, operand.strides, whole.storage_offset() + operand.offset)
        return list(map(self._filled, operand)) if type(operand) is list else operand


def _address(tensor: Tensor) -> int:
    """What a tensor has in common with its views."""
    return int(tensor.untyped_storage()._cdata)
