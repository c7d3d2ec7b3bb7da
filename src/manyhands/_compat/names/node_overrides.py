"""Calls that earlier releases made through a node, so that a cluster's subclass could override them.

This module is imported only for a user's subclass of `Node`, and changes nothing unless that has such an override.
"""

from collections.abc import Sequence
from functools import cache, partial, wraps
from inspect import iscoroutinefunction
from pkgutil import resolve_name
from types import FunctionType
from typing import Any

from torch import Tensor

from manyhands._compat.names.members import Function, overrides, with_members
from manyhands.nodes.collectives import NATIVE, Collective
from manyhands.nodes.compressor import CODED_STEPS
from manyhands.nodes.guard import guard
from manyhands.optim.loss_scaling import LossScaler
from manyhands.tasks.sampler import Batch
from manyhands.updates.compression import next_count


def serve_overrides(kind: Any) -> None:
    """Let today's code use the overrides of this class wherever earlier releases did."""
    for name in _DETOURS:
        if _has_own(kind, name):
            _install_detour(name)
    if any(_has_own(kind, name) for name in ("average", "count", "kept")):
        assign = kind.__setattr__

        def assign_part(node: Any, name: str, part: Any) -> None:
            _lead_back(node, name, part)
            assign(node, name, part)

        kind.__setattr__ = assign_part


@cache
def _has_own(kind: type, name: str) -> bool:
    if kind.__module__ == guard.__module__:  # its methods only check their arguments
        kind = kind.__bases__[0]
    if name in ("average", "count", "gradient", "kept"):  # `Node` still has these
        return getattr(kind, name) is not getattr(resolve_name("manyhands:Node"), name)
    return overrides(kind, name)


# ---- Calls within the node's parts


def _lead_back(node: Any, name: str, part: Any) -> None:
    def by_weight(self: Any, gradients: Sequence[Tensor], weights: Sequence[Tensor]) -> list[Tensor]:
        mean = node.average(weights)
        return [gradient * self.relative(weight, mean) for gradient, weight in zip(gradients, weights, strict=True)]

    def scaler(self: Any) -> LossScaler | None:
        if not self.scales_loss:
            return None
        return LossScaler(node.kept("loss scale", LossScaler.initial_state()), partial(node.count, overflows=1))

    if name == "weighting":
        with_members(part, __name__, by_weight=by_weight)
    elif name == "storage":
        with_members(part, __name__, scaler=property(scaler))
    elif name == "compressor":
        part.meter = _CountingAtNode(node)


class _CountingAtNode:
    """A node's meter with the node's ``count``."""

    def __init__(self, node: Any) -> None:
        self._node, self.count = node, node.count

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_node").meter, name)


# ---- Calls in other functions. A detour gets the function that it replaces, and then its arguments


async def _mean_gradient(usual: Function, self: Any, batch: Batch, collective: Collective = NATIVE) -> Any:
    if self.compressor.is_exact or self.setup.groups or not _has_own(self.__class__, "gradient"):
        return await usual(self, batch, collective)
    gradient = await self.weighted(await self.gradient(batch), batch)
    if not self._can_overlap(collective):
        return await self.mean(gradient, collective)
    coder, step = self.compressor.gradient_coder(), next_count(self.state, CODED_STEPS)
    with self.meter.compressing("mean", len(gradient)):
        return await coder.mean(gradient * self.weighting.factor, step, self._all_to_all, self._all_combine)


def _ask_node(usual: Function, node: Any, *args: Any) -> Any:
    name = usual.__name__
    return getattr(node, name)(*args) if _has_own(node.__class__, name) else usual(node, *args)


async def _push_sum(usual: Function, self: Any, node: Any) -> None:
    if _has_own(node.__class__, "number"):
        usual = _with_globals(usual, number=node.number)
    await usual(self, node)


def _replay(usual: Function, self: Any, *args: Any, **kwargs: Any) -> Any:
    if _has_own(self._node.__class__, "draw"):
        usual = _with_globals(usual, draw_places=lambda seed, *others: self._node.draw(*others))
    return usual(self, *args, **kwargs)


def _with_globals(function: Any, **names: Function) -> Function:
    return FunctionType(function.__code__, function.__globals__ | names, closure=function.__closure__)


_DETOURS: dict[str, tuple[Function, *tuple[str, ...]]] = {
    "draw": (_replay, "updates.replay.Memory.draw"),
    "gradient": (_mean_gradient, "nodes.node.Node.mean_gradient"),
    "number": (_push_sum, "strategies.push_sum.PushSum.worker"),
    "post": (_ask_node, "nodes.progress_stream.post"),
    "reach": (_ask_node, "strategies.scaffold.reach", "strategies.fednova.reach"),
    "shards": (_ask_node, "strategies.parameter_server.shards"),
    "statistics_aside": (_ask_node, "strategies.gossip.statistics_aside"),
}
"""for each method of a node: its detour, and the functions that take it"""


@cache
def _install_detour(name: str) -> None:
    detour, *paths = _DETOURS[name]
    for path in paths:
        home, _, function = path.rpartition(".")
        owner = resolve_name(f"manyhands.{home}")
        setattr(owner, function, _taking(detour, getattr(owner, function)))


def _taking(detour: Function, usual: Function) -> Function:
    def function(*args: Any, **kwargs: Any) -> Any:
        return detour(usual, *args, **kwargs)

    async def coroutine(*args: Any, **kwargs: Any) -> Any:
        return await detour(usual, *args, **kwargs)

    replacement = wraps(usual)(coroutine if iscoroutinefunction(usual) else function)
    vars(replacement)["usual"] = usual
    return replacement
