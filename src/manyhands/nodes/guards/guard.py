"""Stands between a strategy of your own and its node: checks arguments, and names a call that lacks its ``await``.

Each cluster overrides other calls of `Node`, so the guard is a subclass of whatever class the node has. Nodes of
built-in strategies have no guard, and pay nothing for it.
"""

import sys
import weakref
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import cache, partial, wraps
from inspect import getattr_static, iscoroutinefunction, unwrap
from pathlib import Path
from types import FrameType
from typing import Any

import torch
from torch import Tensor

from manyhands.nodes.guards.arguments import (
    CHECKS,
    RANKS,
    OddArgument,
    WrongCall,
    assigned_weights,
    plain_ranks,
    with_vectors,
)
from manyhands.nodes.guards.part_arguments import PART_CHECKS, check_step
from manyhands.nodes.model_part import ModelPart
from manyhands.nodes.node import Node
from manyhands.utils.errors import RunError

_WAITS = ("_await_message", "_end_round")
"""where the loops of a node wait. A message that was never sent would be a deadlock there"""
_STARTS = ("start_all_reduce", "start_reduce_scatter", "start_all_gather")


def guard(node: Node) -> None:
    """Let a ``node`` check its strategy's calls from now on."""
    kind: type = type(node)
    node.__class__ = _guarded(kind)
    vars(node)["_unstarted"] = unstarted = _Unstarted()
    if node.setup.groups:
        part_kind: type = type(node.model_part)
        node.model_part.__class__ = _guarded_part(part_kind)
        vars(node.model_part)["_unstarted"] = unstarted


@cache
def _guarded_part(kind: Any) -> type[ModelPart]:
    public = {name: getattr_static(ModelPart, name) for name in vars(ModelPart) if not name.startswith("_")}
    awaited = {name for name, member in public.items() if iscoroutinefunction(unwrap(member))}
    members = {name: _checked(kind, name, is_awaited=name in awaited) for name in {*PART_CHECKS, *awaited}}
    return type(kind.__name__, (kind,), {"__module__": __name__, **members})


@cache
def _guarded(kind: Any) -> type[Node]:
    public = {name: getattr_static(Node, name) for name in dir(Node) if not name.startswith("_")}
    awaited = {name for name, member in public.items() if iscoroutinefunction(unwrap(member))}
    methods = [name for name in {*CHECKS, *awaited, *_WAITS} if callable(getattr(kind, name))]
    members = {name: _checked(kind, name, is_awaited=name in awaited) for name in methods}
    weights, plan, optimizer = public["weights"], public["plan"], public["optimizer"]

    def assign_weights(node: Node, value: Any) -> None:
        if _is_own(caller := sys._getframe(1)):
            with _naming(node, _place("node.weights", caller)):
                assigned_weights(node, value)
        weights.fset(node, value)

    attributes = {
        "weights": property(weights.fget, assign_weights),
        "plan": property(_noting("lr", plan.fget), plan.fset),
        "optimizer": property(_noting("optimizer", lambda node: vars(node)["optimizer"]), optimizer.__set__),
    }
    members |= {name: one for name, one in attributes.items() if getattr_static(kind, name) is public[name]}
    return type(kind.__name__, (kind,), {"__module__": __name__, **members})


def _checked(kind: type, name: str, *, is_awaited: bool) -> Any:
    """Return the method ``name`` for a subclass of ``kind``. Calls from within this package pass unchecked."""
    owner, checks = ("model_part", PART_CHECKS) if issubclass(kind, ModelPart) else ("node", CHECKS)

    @wraps(getattr(kind, name))
    def call(node: Any, *arguments: Any, **options: Any) -> Any:
        node._unstarted.check()
        if not _is_own(caller := sys._getframe(1)):
            return getattr(kind, name)(node, *arguments, **options)
        what = _place(f"{owner}.{name}", caller)
        if name in checks:
            with _naming(node, what):
                checks[name](node, *arguments, **options)
                if name == "step" and node.setup.groups:
                    check_step(node.model_part)
        if name in RANKS and arguments:
            arguments = plain_ranks(arguments[0]), *arguments[1:]
        elif RANKS.get(name) in options:
            options[RANKS[name]] = plain_ranks(options[RANKS[name]])
        elif name == "train":
            options = with_vectors(node, options)
        start = partial(getattr(kind, name), node, *arguments, **options)
        if name in _STARTS:
            start = partial(_start_with_copies, start, what)
        return node._unstarted.add(f"{owner}.{name}", what, start) if is_awaited else start()

    return call


async def _start_with_copies(start: "partial[Any]", what: str) -> Any:
    """Start a collective operation so that the strategy may change its tensor. Clusters read it at different times."""

    def copied(value: Any) -> Any:
        return value.detach().clone(memory_format=torch.contiguous_format) if isinstance(value, Tensor) else value

    options = {name: copied(value) for name, value in start.keywords.items()}
    pending = await start.func(*map(copied, start.args), **options)
    pending.name = what
    return pending


def _place(name: str, caller: FrameType) -> str:
    return f"{name} at {Path(caller.f_code.co_filename).name}:{caller.f_lineno}"


@contextmanager
def _naming(node: Node, what: str) -> Iterator[None]:
    try:
        yield
    except OddArgument as doubt:
        node.warn(f"{what} {doubt}")
    except WrongCall as error:
        raise RunError(f"{what} {error}") from None


def _noting(option: str, read: Callable[[Node], object]) -> Callable[[Node], object]:
    """Return a getter which assumes that your code applies the ``option`` that it reads."""

    def get(node: Node) -> object:
        if _is_own(sys._getframe(1)):
            node.meter.note_use(option)
        return read(node)

    return get


def _is_own(frame: FrameType) -> bool:
    return not frame.f_globals.get("__name__", "").startswith("manyhands.")


class _Unstarted:
    """The coroutines of a node that nothing has awaited yet. That is a mistake only once the strategy drops one."""

    def __init__(self) -> None:
        self._calls: dict[weakref.ref[Any], str] = {}

    def add(self, name: str, what: str, start: Callable[[], Any]) -> Coroutine[Any, Any, Any]:
        async def run() -> Any:
            del self._calls[reference]
            return await start()

        run.__name__, run.__qualname__ = name, name[0].upper() + name[1:]  # for our errors, and for Python's warning
        coroutine = run()
        reference = weakref.ref(coroutine)
        self._calls[reference] = what
        weakref.finalize(start, self._forget_if_closed, reference)
        return coroutine

    def _forget_if_closed(self, reference: weakref.ref[Any]) -> None:
        """A coroutine that outlives its call was closed on purpose."""
        if reference() is not None:
            self._calls.pop(reference, None)

    def check(self) -> None:
        for reference, what in list(self._calls.items()):
            if reference() is None:
                raise RunError(f"{what} has never run: write await before it")
