"""Lets the members that a cluster's subclass of `Node` overrides take effect where earlier releases used them.

This module is imported only for a user's subclass. It changes that class and the parts of its nodes, and registers the
class with the functions that dispatch on a node. So no other node can notice it.
"""

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property, partial, wraps
from inspect import get_annotations, getattr_static, isfunction
from typing import Any, NamedTuple

from manyhands._compat.names.members import Function, find, is_own, overrides, with_members
from manyhands._compat.names.node import FUNCTIONS, IN_PARTS
from manyhands._compat.names.node import node as old_members
from manyhands._compat.names.warning import warn
from manyhands.nodes.collectives import NATIVE, Collective
from manyhands.nodes.compressor import CODED_STEPS
from manyhands.nodes.node import Node
from manyhands.optim.loss_scaling import LossScaler
from manyhands.tasks.sampler import Batch
from manyhands.updates.compression import next_count


def serve_overrides(kind: Any) -> set[str]:
    """Adapt a user's class, and return the names of its members that the parts of its nodes will use."""
    for name, path in FUNCTIONS.items():
        if overrides(kind, name):
            find(path).register(kind, partial(_call, name))
    if is_own(kind, "gradient") and not issubclass(kind, _CodingOwnGradient):
        _add_base(kind, _CodingOwnGradient)
    links = [link for link in _all_links() if link.is_needed_by(kind)]
    for link in links:
        link.prepare(kind)
    if links or is_own(kind, "kept"):
        _link_parts(kind, links)
    return {link.name for link in links}


# ---- Calls in functions


def _call(name: str, node: Node, *arguments: Any) -> Any:
    return getattr(node, name)(*arguments)


class _CodingOwnGradient:
    """Lets eden send what a class's own `gradient` returns. So it cannot overlap with the backward pass."""

    async def mean_gradient(self: Any, batch: Batch, collective: Collective = NATIVE) -> Any:
        if self.compressor.is_exact or not self._can_overlap(collective):
            return await super().mean_gradient(batch, collective)  # type: ignore[misc]
        gradient = await self.gradient(batch)
        coder, step = self.compressor.gradient_coder(), next_count(self.state, CODED_STEPS)
        with self.meter.compressing("mean", len(gradient)):
            return await coder.mean(gradient * self.weighting.factor, step, self._all_to_all, self._all_combine)


def _add_base(kind: type, mixin: type) -> None:
    """Let a ``mixin`` come after the user's subclasses of `Node`, and before the built-in one."""
    ours = next(base for base in kind.__mro__ if base.__module__.startswith("manyhands.") and issubclass(base, Node))
    added = type(ours.__name__, (mixin, ours), {"__module__": __name__})
    if ours in kind.__bases__:
        kind.__bases__ = tuple(added if base is ours else base for base in kind.__bases__)
    else:
        kind.__bases__ += (added,)


# ---- Members that the node's parts use


class _Link(NamedTuple):
    """The member ``name`` of a node, for which one of its parts has the member ``new``."""

    name: str
    part: str
    new: str
    is_old_method: bool = False
    """whether ``super()`` finds the part's own method by itself; see `members.inherited`"""

    def is_needed_by(self, kind: type) -> bool:
        if self.name in IN_PARTS:
            return is_own(kind, self.name) or self.name in get_annotations(kind)
        return overrides(kind, self.name) or (not self.is_old_method and self.name in get_annotations(kind))

    def prepare(self, kind: type) -> None:
        """Warn of an override, and let its ``super()`` reach the part's own member."""
        own = getattr_static(kind, self.name, None)
        is_code = isfunction(own) or isinstance(own, property | cached_property | staticmethod | classmethod)
        if self.name not in IN_PARTS and is_code:
            warn(f"overriding {self.name} in {kind.__name__}", f"{self.part}.{self.new}")
        elif self.name not in IN_PARTS:
            warnings.warn(
                f"{kind.__name__}.{self.name} hides Node.{self.name}, and the run uses it in that place: rename it, "
                "unless you mean that",
                stacklevel=1,
            )
        inherited = [getattr_static(base, self.name, None) for base in kind.__bases__ if issubclass(base, Node)]
        if is_code and not self.is_old_method and own not in inherited:
            setattr(kind, self.name, _marked(kind, self.name, own))

    def connect(self, kind: type, node: Node, part: Any) -> None:
        """Let a ``part`` read and assign the member of its ``node``, which is of the user's class ``kind``."""
        if self.is_old_method:
            with_members(part, kind.__module__, **{self.new: property(lambda _: getattr(node, self.name))})
            return
        name, new, usual = self.name, self.new, type(part)

        def read(part: Any) -> Any:
            if _is_inside(node, name):
                return vars(part)[new] if new in vars(part) else getattr_static(usual, new).__get__(part)
            with _inside(node, name):
                return getattr(node, name)

        def assign(part: Any, value: Any) -> None:
            if not _is_inside(node, name):
                with _inside(node, name):
                    setattr(node, name, value)
            elif isinstance(member := getattr_static(usual, new, None), property):
                member.__set__(part, value)
            else:
                vars(part)[new] = value

        with_members(part, __name__, **{new: property(read, assign)})
        if new in vars(part) and name not in Node.__dataclass_fields__:  # a field, which `__init__` has assigned
            assign(part, vars(part)[new])


def _all_links() -> Iterator[_Link]:
    for member in old_members.in_parts:
        yield _Link(member.name, member.part, member.new, is_old_method=member.model() is not None)
    yield _Link("batch_of", "batch_source", "batch_of", is_old_method=True)
    yield _Link("clip", "model_part", "clip", is_old_method=True)
    for name, paths in IN_PARTS.items():
        for path in paths.split():
            part, new = path.split(".")
            yield _Link(name, part, new)


def _link_parts(kind: Any, links: Sequence[_Link]) -> None:
    """Connect each part when a node of this class gets it. A subclass has all links of its parent, and more."""
    inherited = [link for link in getattr(kind, "_links_of_parts", ()) if not link.is_old_method]
    kind._links_of_parts = own = list(dict.fromkeys([*inherited, *links]))
    assign, has_own_kept = kind.__setattr__, is_own(kind, "kept")

    def assign_part(node: Any, name: str, value: Any) -> None:
        assign(node, name, value)
        if node._links_of_parts is not own:
            return
        if name == "storage" and has_own_kept:
            with_members(value, __name__, scaler=property(lambda _: _scaler(node)))
        for link in own:
            if link.part == name:
                link.connect(kind, node, value)

    kind.__setattr__ = assign_part


def _scaler(node: Node) -> LossScaler | None:
    if not node.storage.scales_loss:
        return None
    return LossScaler(node.kept("loss scale", LossScaler.initial_state()), partial(node.count, overflows=1))


# ---- An override calls `Node`, which asks the part. So the part must know that it may not ask the override again

_RUNNING: ContextVar[frozenset[tuple[int, str]]] = ContextVar("overrides", default=frozenset())


def _is_inside(node: Node, name: str) -> bool:
    return (id(node), name) in _RUNNING.get()


@contextmanager
def _inside(node: Node, name: str) -> Iterator[None]:
    token = _RUNNING.set(_RUNNING.get() | {(id(node), name)})
    try:
        yield
    finally:
        _RUNNING.reset(token)


def _marked(kind: type, name: str, member: Any) -> Any:
    """Return a property or a plain method that runs `_inside`."""

    def mark(function: Function) -> Function:
        @wraps(function)
        def call(node: Node, /, *arguments: Any, **options: Any) -> Any:
            with _inside(node, name):
                return function(node, *arguments, **options)

        return call

    if isinstance(member, property):
        return property(member.fget and mark(member.fget), member.fset and mark(member.fset), member.fdel)
    if isinstance(member, cached_property):
        cached = cached_property(mark(member.func))
        cached.__set_name__(kind, name)
        return cached
    return mark(member) if isfunction(member) else member
