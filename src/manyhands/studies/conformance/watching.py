"""What a strategy does in the simulated runs of a check: which calls it makes, and what it keeps on itself."""

import hashlib
import pickle
import sys
from collections.abc import Callable
from functools import cached_property, partial
from inspect import getattr_static
from math import inf
from typing import Any

from manyhands.clusters.simulated.backend import SimulatedBackend
from manyhands.clusters.simulated.simulation import Simulation
from manyhands.nodes import collectives
from manyhands.nodes.node import Node
from manyhands.report import numbers
from manyhands.strategies.base import Strategy
from manyhands.trainer.checkpoint import Checkpoint
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.writer import Run
from manyhands.utils.config.own_code import is_of_package
from manyhands.utils.errors import RunError

COLLECTIVES = (
    "all_gather",
    "all_reduce",
    "mean",
    "mean_gradient",
    "mean_in_chunks",
    "outer_update",
    "reduce_scatter",
    "start_mean",
)
"""the calls of `Node` in which all workers take part"""
_BELOW_STRATEGIES = tuple(f"manyhands.{layer}." for layer in ("clusters", "nodes", "learner", "updates"))


class WatchingBackend(SimulatedBackend):
    """Simulates runs, and collects what their strategy does, also if a run stops.

    A run stops if one of its nodes sends more than ``most_bytes``, because unread messages fill the memory.
    """

    def __init__(self, most_bytes: float = inf) -> None:
        super().__init__()
        self._most_bytes = most_bytes
        self._direct: set[str] = set()
        self._indirect: set[str] = set()
        self.borrowed: set[str] = set()
        """the modules of the built-in strategies whose code has sent messages"""
        self.changed: set[str] = set()
        """the attributes of the strategy that a run has changed"""

    @property
    def collectives(self) -> list[str]:
        """The collective operations that the strategy has called, or else those that its calls have led to."""
        return sorted(self._direct or self._indirect)

    def run(self, runtime: Runtime, run: Run) -> None:
        simulation = _WatchedSimulation(runtime, run, self._watch)
        before = _attributes(simulation.strategy)
        try:
            simulation.run()
        finally:
            self.changed |= {name for name, _ in before.items() ^ _attributes(simulation.strategy).items()}

    def _watch(self, node: Node) -> None:
        kind = type(node)
        calls = {name: property(partial(self._look_up, kind, name)) for name in (*COLLECTIVES, "send", "broadcast")}
        node.__class__ = type(kind.__name__, (kind,), {"__module__": __name__, **calls})

    def _look_up(self, kind: type[Node], name: str, node: Node) -> Any:
        """Note who asks for a method. It is not wrapped, so that it still sees the strategy as its caller."""
        caller = str(sys._getframe(1).f_globals.get("__name__"))
        if name in COLLECTIVES:
            calls = self._indirect if caller.startswith(_BELOW_STRATEGIES) else self._direct
            calls.add(f"node.{name}")
        elif caller == collectives.__name__:
            self._indirect.add(caller)
        elif caller.startswith("manyhands.strategies."):
            self.borrowed.add(caller)
        if node.account.ledger.bytes_sent > self._most_bytes:
            limit = numbers.size(self._most_bytes)
            raise RunError(f"{node.role} {node.rank} has sent more than {limit}: does a loop never end?")
        return getattr(kind, name).__get__(node)


class _WatchedSimulation(Simulation):
    def __init__(self, runtime: Runtime, run: Run, watch: Callable[[Node], None]) -> None:
        super().__init__(runtime, run)
        self._watch = watch

    def _form(self, checkpoint: Checkpoint | None) -> None:
        super()._form(checkpoint)
        for node in self.nodes:
            self._watch(node)


def _attributes(strategy: Strategy) -> dict[str, object]:
    """Return a digest of each attribute of a strategy and of its own classes. Cached properties are no state."""
    kind = type(strategy)
    owners = [*(base for base in reversed(kind.__mro__) if not is_of_package(base)), strategy]
    return {
        name: _digest(value)
        for owner in owners
        for name, value in list(vars(owner).items())
        if not name.startswith("__") and not isinstance(getattr_static(kind, name, None), cached_property)
    }


def _digest(value: object) -> object:
    try:
        return hashlib.sha256(pickle.dumps(value)).digest()
    except Exception:  # such as a defaultdict with a lambda
        return repr(value)
