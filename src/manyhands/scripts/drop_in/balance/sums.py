"""Follows what the ranks add up after a step, to see whether it stays in a log or returns into the training."""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any
from weakref import ref

import torch
from torch import Tensor, UntypedStorage, nn
from torch.utils.hooks import unserializable_hook
from torch.utils.weak import WeakIdKeyDictionary

from manyhands.scripts.distribute.steps.hooks import uncompiled
from manyhands.scripts.distribute.torch_private import base_of, shares_storage, tree_leaves

Alarm = Callable[[], None]
_alarms: Any = WeakIdKeyDictionary()
"""for each followed tensor, what to call if it may reach the training. That must call `stop_following`"""
_results: deque[tuple[ref[Tensor], ref[UntypedStorage], Alarm | None]] = deque(maxlen=256)
"""the latest, with an alarm if their memory is new. ``other.data = result`` shows only in memory that outlives them"""


class FollowedTensor(Tensor):
    """The class of such a sum, and of all that is computed from it. Within each operation, it is a plain tensor."""

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.compiler.is_compiling():
            _note_compilation()
            return Tensor.__torch_function__(function, (), args, kwargs)  # type: ignore[no-untyped-call]
        return _call(function, args, kwargs or {})


def follow(tensor: Tensor, alarm: Alarm) -> bool:
    """Follow a tensor that has just been written. Return False if its values can also be read unnoticed."""
    if type(tensor) is not Tensor or tensor.is_sparse:
        return tensor in _alarms
    base, is_shared = base_of(tensor), shares_storage(tensor)
    return _mark(tensor, alarm) and (base is None or _mark(base, alarm)) and not is_shared


def check_before_pass(inputs: Iterable[object]) -> None:
    """Raise the alarm if a model gets a followed tensor, or if one has gone where it cannot be followed."""
    if not (_alarms or _results):
        return
    alarms = [_alarms.get(tensor) for tensor in _tensors_in(list(inputs))]
    living = [(tensor(), id(memory()), alarm) for tensor, memory, alarm in list(_results) if memory() is not None]
    followed = {memory for tensor, memory, _ in living if tensor is not None}
    alarms += [alarm for _, memory, alarm in living if memory not in followed]
    if alarm := next(filter(None, alarms), None):
        alarm()


def stop_following() -> None:
    """Make all followed tensors plain again."""
    _set_class(list(_alarms), Tensor)
    _alarms.clear()
    _results.clear()


@torch.compiler.assume_constant_result  # type: ignore[untyped-decorator]
def _note_compilation() -> None:
    """Raise the alarm while the compiler traces, so that its code gets plain tensors."""
    for alarm in list(_alarms.values())[-1:]:
        alarm()


@uncompiled
def _call(function: Any, args: Any, kwargs: Any) -> Any:
    """Call a function of torch, and follow what it returns or writes."""
    inputs = _tensors_in((args, kwargs))
    if not (followed := [tensor for tensor in inputs if type(tensor) is FollowedTensor]):  # as within a slice
        return Tensor.__torch_function__(function, (), args, kwargs)  # type: ignore[no-untyped-call]
    _set_class(followed, Tensor)
    try:
        result = function(*args, **kwargs)
    finally:
        _set_class((tensor for tensor in followed if tensor in _alarms), FollowedTensor)
    if alarm := _alarms.get(followed[0]):
        is_for_log = not any(isinstance(tensor, nn.Parameter) for tensor in inputs)
        for output in _tensors_in(args[:1] if result is None else result):
            is_in_place = any(output is tensor for tensor in inputs)
            is_for_log &= follow(output, alarm) if is_in_place else _mark(output, alarm)
        if not is_for_log:
            alarm()
    return result


def _mark(tensor: Tensor, alarm: Alarm) -> bool:
    if type(tensor) is Tensor and tensor.layout == torch.strided:
        if tensor.requires_grad:
            tensor.register_hook(unserializable_hook(lambda _: alarm()))  # type: ignore[no-untyped-call]
        is_new = base_of(tensor) is None and not (tensor.requires_grad or shares_storage(tensor))
        _results.append((ref(tensor), ref(tensor.untyped_storage()), alarm if is_new else None))
        _alarms[tensor], tensor.__class__ = alarm, FollowedTensor
    return tensor in _alarms


def _set_class(tensors: Iterable[Tensor], kind: type[Tensor]) -> None:
    for tensor in tensors:
        tensor.__class__ = kind


def _tensors_in(value: object) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]
