"""Gathers that wait until their results are needed, so that many of them share one round trip."""

import operator
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from manyhands.scripts.distribute.torch_private import tree_map_only


class DeferredGathers:
    """Records gathers and the arithmetic on their results. All ranks must record the same for each of their batches.

    ``exchange``: takes a value of this rank, and returns those of all ranks. If the ranks have different numbers of
    batches, each rank spreads those of the others over its own, so that its sums include every batch once.
    """

    def __init__(self, exchange: Callable[[Any], Sequence[Any]]) -> None:
        self._exchange = exchange
        self._own: list[list[Tensor]] = []
        """for each batch, what this rank has given to its gathers"""
        self._gathered: list[list[Tensor]] = []
        self.pending: list[Deferred] = []
        """in the order in which they can be computed"""

    def begin_batch(self) -> None:
        self._own.append([])

    def gather(self, tensor: Tensor, most: int | None = None) -> "Deferred":
        """Stands for the tensors of all ranks, joined along the first axis and cut to ``most`` rows."""
        if not self._own:  # the beginning of this batch has been settled
            self.begin_batch()
        batch, number, device = len(self._own) - 1, len(self._own[-1]), tensor.device
        self._own[-1].append(tensor.detach().reshape(tensor.shape or 1).clone())
        return Deferred(self, lambda: self._gathered[batch][number][:most].to(device))

    def settle(self) -> None:
        """Compute all pending values. All ranks must call this."""
        if self._own:
            self._gather_all()
        pending, self.pending = self.pending, []
        for value in pending:
            value.compute()

    def _gather_all(self) -> None:
        """The numbers travel as lists, whose lengths may differ between the ranks."""
        own, self._own = self._own, []
        joined: list[list[list[Any]]] = [[[] for _ in tensors] for tensors in own]
        for batches in self._exchange([[tensor.tolist() for tensor in tensors] for tensors in own]):
            for number, parts in enumerate(batches):
                for rows, part in zip(joined[number * len(own) // len(batches)], parts, strict=True):
                    rows.extend(part)
        self._gathered = [
            [torch.tensor(rows, dtype=like.dtype, device="cpu") for like, rows in zip(tensors, lists, strict=True)]
            for tensors, lists in zip(own, joined, strict=True)
        ]


def _recorded(operation: Callable[..., Any]) -> Callable[..., "Deferred"]:
    return lambda self, *others, **named: Deferred(self.gathers, partial(operation, **named), self, *others)


def _at_once(operation: Callable[..., Any]) -> Callable[..., Any]:
    return lambda *operands: operation(*map(known, operands))


def _share(part: Any, total: Any) -> Any:
    return part / total if total else 0 * part


class Deferred:
    """A tensor or a number that is known after `DeferredGathers.settle`.

    It records the few operations that turn gathered sums into a metric. A use that needs its value settles at once.
    """

    def __init__(self, gathers: DeferredGathers, operation: Callable[..., Any], *operands: Any) -> None:
        self.gathers, self._operation, self._operands = gathers, operation, operands
        self._value: Any = None
        gathers.pending.append(self)

    def compute(self) -> None:
        self._value, self._operands = self._operation(*map(known, self._operands)), ()

    @property
    def value(self) -> Any:
        if self._value is None:
            self.gathers.settle()
        return self._value

    sum = _recorded(Tensor.sum)
    mean = _recorded(Tensor.mean)
    item = _recorded(Tensor.item)
    __add__ = __radd__ = _recorded(operator.add)
    __floordiv__ = _recorded(operator.floordiv)
    __truediv__ = _recorded(_share)
    __mul__ = __rmul__ = _recorded(operator.mul)
    __sub__ = _recorded(operator.sub)
    __getitem__ = _at_once(operator.getitem)
    __lt__ = _at_once(operator.lt)
    __bool__, __float__, __len__ = _at_once(bool), _at_once(float), _at_once(len)

    def __gt__(self, other: Any) -> Any:
        """TRL asks ``total > 0`` only to guard a division. If the total turns out to be 0, that division gives 0."""
        return (type(other) is int and other == 0) or self.value > known(other)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.value, name)

    @classmethod
    def __torch_function__(
        cls,
        function: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        arguments, named = tree_map_only(Deferred, known, (args, kwargs or {}))
        return function(*arguments, **named)


def known(value: Any) -> Any:
    """What a `Deferred` stands for; other values as they are."""
    return value.value if isinstance(value, Deferred) else value
