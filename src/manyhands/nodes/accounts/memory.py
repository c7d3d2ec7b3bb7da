"""Counts what a node holds in memory at each call of its strategy, by kind.

Nothing is measured, so the simulation and real processes have the same account on any machine. Each piece of memory
counts once, under the first kind that has it. What a call needs only while it lasts is added by a formula.
"""

import inspect
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache, cached_property, wraps
from itertools import chain
from types import FrameType
from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from manyhands.nodes.accounts.reachable import MemoryBlock, ReferenceWalk, blocks_of
from manyhands.nodes.guards.where import strategy_frames
from manyhands.nodes.node import Node

MOST_NODES = 32
"""the workers whose memory is counted; of more, only so many, evenly spread"""
FIRST_STEPS, FIRST_OWN_STEPS = 2, 8
"""the steps that are counted for a built-in strategy, whose steps are alike, and for one of your own"""
MOST_POINTS = 200
"""of a step in the ledger"""
MOST_OBJECTS = 5000
"""that are looked at for a call, on average. If a strategy refers to more, some of its calls are not counted"""
LONG = 1000
"""the length from which a container that exists before the training, such as a dataset, is looked at only once"""

_GRADIENT_CALLS = ("gradient", "mean_gradient", "prepare_step", "learn", "train")
"""the calls of `Node` that take a forward and a backward pass"""
_PASSES = ("forward", "backward", "loss_gradient", "load", "outputs")
"""the calls that compute activations or their gradients, and wait for no other node"""
_GIVES = {
    **dict.fromkeys(["gradient", "mean_gradient", "take_gradient", "flat_gradient", "no_gradient"], "gradients"),
    **dict.fromkeys(["weighted", "clip"], "gradients"),
    **dict.fromkeys(_PASSES, "activations"),
    "model": "weights",
}
"""the kind of a call's result, if that is no message"""
_ALSO_COUNTED = ("step", "loss_gradient", "flat_gradient", "no_gradient", "hold_weights", "model")
"""the calls besides those that are awaited"""
_WAITS = ("_await_message", "_end_round")
"""where the loops of a node wait, and so let other simulated nodes run"""

_CONTAINERS = list, tuple, dict
_EVERYBODY, _NOBODY = -1, -2

Sizes = Counter[str]
"""bytes by kind"""


class GlobalMemory:
    """The memory in the strategy's object, its class and its globals, which the nodes of a simulation share.

    What is there before the training counts for every node, because each real process would have it. What comes later
    belongs to the node whose code has just run, or to nobody if that is not known.
    """

    def __init__(self, strategy: object) -> None:
        self.strategy, walk = strategy, ReferenceWalk()
        self._owners: Any = WeakIdKeyDictionary()
        """the rank that has put each piece of memory there"""
        for block in walk.blocks([strategy]):
            self._owner_of(block, _EVERYBODY)
        containers: dict[int, Any] = walk.visited
        self.long = {key: one for key, one in containers.items() if type(one) in _CONTAINERS and len(one) >= LONG}
        self.long_bytes = sum({id(owner): size for owner, size in ReferenceWalk().blocks(self.long.values())}.values())
        self.has_gap = self.has_unfollowed_nodes = False
        """whether code has run uncounted since the last `claim`, and whether it always does"""

    def claim(self, rank: int, walk: ReferenceWalk) -> list[MemoryBlock]:
        """Return the memory of a node whose code has just run."""
        newcomer = _NOBODY if self.has_gap or self.has_unfollowed_nodes else rank
        self.has_gap = False
        return [one for one in walk.blocks([self.strategy]) if self._owner_of(one, newcomer) in (rank, _EVERYBODY)]

    def _owner_of(self, block: MemoryBlock, newcomer: int) -> int:
        if isinstance(block.owner, list | tuple | bytes | bytearray):  # they allow no weak references
            return newcomer
        return int(self._owners.setdefault(block.owner, newcomer))


@dataclass(eq=False, kw_only=True)
class MemoryCensus:
    """Finds the fullest step of a node, and writes it into `Ledger.memory_in_step`."""

    node: Node
    shared: GlobalMemory
    plain_classes: list[type]
    """those of the node and its part of the model, before they counted"""
    _kinds: Any = field(default_factory=WeakIdKeyDictionary)
    """the kind of each storage that a call has returned"""
    _step: int = -1
    _points: list[dict[str, Any]] = field(default_factory=list)
    _peak: int = 0
    """the most bytes of any step so far"""
    _sent: int = 0
    """the bytes of the copies that `Node.send` has made since the node last waited for others"""
    _pause: int = 0
    """the calls that are not counted, because the last one has taken long"""

    def is_due(self) -> bool:
        """Whether this step is counted: the first ones; with your own code also steps 2ⁿ and the last, for leaks."""
        plan, has_own_code = self.node.timeline.plan, self.node.setup.has_own_code
        total = plan.total * max(1, plan.steps_per_epoch)
        step = int(self.node.timeline.progress * total + 1e-6)
        if step != self._step:
            self._step, self._points, self._sent = step, [], 0
        if not has_own_code:
            if step >= FIRST_STEPS:
                self._end()
            return step < FIRST_STEPS
        self._pause -= 1
        is_due = self._pause < 0 and (step < FIRST_OWN_STEPS or step.bit_count() == 1 or step >= total - 1)
        self.shared.has_gap |= not is_due
        return is_due

    def _end(self) -> None:
        """Let the rest of the run go at full speed."""
        for callee, kind in zip(_callees(self.node), self.plain_classes, strict=True):
            callee.__class__ = kind

    def before(self, frames: Iterable[FrameType], arguments: object) -> list[MemoryBlock]:
        """Find what the strategy holds, now that it calls its node. That stays as it is until the call returns."""
        walk, blocks = ReferenceWalk(self.shared.long), []
        if self.node.setup.groups:
            self.node.model_part.stage.peak = self.node.model_part.stage.held
        if self.node.setup.has_own_code:
            blocks = self.shared.claim(self.node.rank, walk)
            walk.visited = {key: one for key, one in walk.visited.items() if not issubclass(type(one), Tensor)}
        variables = [list(frame.f_locals.values()) for frame in frames]
        blocks += walk.blocks([*variables, arguments, self.node.storage.kept_with_objects])
        self._pause = len(walk.visited) // MOST_OBJECTS
        optimizers: list[Any] = [one for one in walk.visited.values() if issubclass(type(one), torch.optim.Optimizer)]
        for block in ReferenceWalk().blocks([[*optimizer.state.values()] for optimizer in optimizers]):
            self._label(block, "optimizer")
        return blocks

    def before_waiting(self) -> None:
        """Claim what the strategy has put into globals, before other simulated nodes run."""
        if self.node.setup.has_own_code and self.is_due():
            self.shared.claim(self.node.rank, walk := ReferenceWalk(self.shared.long))
            self._pause = len(walk.visited) // MOST_OBJECTS

    def _label(self, block: MemoryBlock, kind: str) -> None:
        if isinstance(block.owner, torch.UntypedStorage):
            self._kinds.setdefault(block.owner, kind)

    def after(self, call: str, held: list[MemoryBlock], arguments: tuple[Any, ...], result: object) -> None:
        """Record the end of a ``call``, when its ``arguments`` and its ``result`` both exist."""
        given = ReferenceWalk().blocks([result])
        known = {id(block.owner) for block in held}
        for block in given:
            if id(block.owner) not in known:
                self._label(block, _GIVES.get(call, "messages"))
        if call in ("send", "broadcast"):
            self._sent += sum([tensor.nbytes for tensor in arguments[1:]])
        sizes = self._sizes([*held, *given]) + Counter(messages=self._sent)
        for name, more in self._during(call):
            self._record(name, sizes + more)
        if call not in ("send", "broadcast", *_PASSES):
            self._sent = 0

    @cached_property
    def _parameters(self) -> list[Tensor]:
        return list(self.node.model_part.stage.modules.parameters()) if self.node.setup.groups else []

    def _sizes(self, held: list[MemoryBlock]) -> Sizes:
        node, storage = self.node, self.node.storage
        sizes, counted = Sizes(kept=self.shared.long_bytes), set[int]()
        for kind, tensors in _parts_of(node, self._parameters):
            for owner, size in chain.from_iterable(map(blocks_of, tensors)):
                if id(owner) not in counted:
                    counted.add(id(owner))
                    sizes[kind] += size
        del sizes[""]
        if node.setup.groups:
            sizes["activations"] += node.model_part.stage.held
        else:
            sizes["weights"] = storage.model_bytes if storage.holds_weights else 0
        if node.setup.has_own_code:  # a process keeps the initial weights, because your code may read them
            sizes["weights"] += 4 * (node.layout.parameters + node.layout.buffers)
        for operation in storage.started:  # an all-gather has room for the tensors of all workers
            sizes["messages"] += operation.nbytes * (len(node.workers) if operation.gathers else 1)
        for owner, size in held:
            if id(owner) not in counted:
                counted.add(id(owner))
                is_storage = isinstance(owner, torch.UntypedStorage)
                sizes[self._kinds.get(owner, "kept") if is_storage else "kept"] += size
        return sizes

    def _during(self, call: str) -> Iterator[tuple[str, Sizes]]:
        """The parts of a call, each with what it needs besides the memory that is there at its end."""
        node = self.node
        if call in _GRADIENT_CALLS and not node.setup.groups:
            gradient = 0 if call in _GRADIENT_CALLS[:3] else 4 * node.layout.parameters
            yield "forward and backward", Counter(activations=node.storage.activations, gradients=gradient)
        stage = node.model_part.stage if node.setup.groups else None
        yield call, Counter(activations=stage.peak - stage.held if stage else 0)

    def _record(self, call: str, sizes: Sizes) -> None:
        ledger = self.node.account.ledger
        self._points.append({"call": call, "bytes": dict(sorted(sizes.items()))})
        if len(self._points) > MOST_POINTS:
            pairs = zip(self._points[::2], self._points[1::2], strict=False)
            self._points[:] = [*(max(pair, key=_total) for pair in pairs), self._points[-1]]
        if self.node.setup.has_own_code and sizes["kept"]:
            ledger.hold("kept", sizes["kept"])
        self._peak = self._peak or max(map(_total, ledger.memory_in_step), default=0)  # that of a checkpoint
        if sizes.total() > self._peak:
            self._peak, ledger.memory_in_step = sizes.total(), self._points


def _total(point: dict[str, Any]) -> int:
    return sum(point["bytes"].values())


def _parts_of(node: Node, parameters: list[Tensor]) -> Iterator[tuple[str, Iterable[Tensor]]]:
    """The tensors that the node holds for its strategy, by kind. Those without a kind are counted elsewhere."""
    storage = node.storage
    yield "weights", [storage.weights] if storage.holds_weights else []
    yield "", [storage.initial_weights]
    yield "optimizer", storage.optimizer_state.values()
    if node.setup.groups:
        yield "weights", [*parameters, *node.model_part.stage.frozen.shares]
        yield "gradients", node.model_part._gradients.values()


# ---- Standing between the strategy and its node


def count_memory(node: Node, shared: GlobalMemory) -> None:
    """Count a node's memory from now on, unless enough others stand for it. Call this before `guard`."""
    spacing = -(-node.setup.everybody // MOST_NODES)
    if node.rank % spacing == 0 or node.role == "server":
        kinds: list[type] = [type(callee) for callee in _callees(node)]
        census = MemoryCensus(node=node, shared=shared, plain_classes=kinds)
        for callee, kind in zip(_callees(node), kinds, strict=True):
            callee.__class__ = _counting(kind)
            vars(callee)["_census"] = census
    else:
        shared.has_unfollowed_nodes = True


def _callees(node: Node) -> list[object]:
    return [node, node.model_part] if node.setup.groups else [node]


@cache
def _counting(kind: type) -> type:
    public = {name: inspect.getattr_static(kind, name) for name in dir(kind) if not name.startswith("_")}
    members = {name: _awaited(kind, name) for name, member in public.items() if inspect.iscoroutinefunction(member)}
    members |= {name: _immediate(kind, name) for name in _ALSO_COUNTED if name in public}
    members |= {name: _waiting(kind, name) for name in _WAITS if hasattr(kind, name)}
    return type(kind.__name__, (kind,), {"__module__": __name__, **members})


def _awaited(kind: type, name: str) -> Callable[..., Any]:
    @wraps(getattr(kind, name))
    async def call(callee: Any, *arguments: Any, **options: Any) -> Any:
        census = callee._census
        if not (census.is_due() and (frames := strategy_frames(sys._getframe(1)))):
            return await getattr(kind, name)(callee, *arguments, **options)
        held = census.before(frames, (arguments, options))
        result = await getattr(kind, name)(callee, *arguments, **options)
        census.after(name, held, arguments, result)
        return result

    return call


def _waiting(kind: type, name: str) -> Callable[..., Any]:
    @wraps(getattr(kind, name))
    def call(node: Any, *arguments: Any) -> Any:
        node._census.before_waiting()
        return getattr(kind, name)(node, *arguments)

    return call


def _immediate(kind: type, name: str) -> Callable[..., Any]:
    @wraps(getattr(kind, name))
    def call(callee: Any, *arguments: Any, **options: Any) -> Any:
        census, result = callee._census, getattr(kind, name)(callee, *arguments, **options)
        if census.is_due() and (frames := strategy_frames(sys._getframe(1))):
            census.after(name, census.before(frames, (arguments, options)), arguments, result)
        return result

    return call
