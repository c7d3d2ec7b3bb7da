"""What a strategy does in the simulated runs of a check: which calls it makes, and what it keeps on itself."""

import hashlib
import pickle
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property, partial, partialmethod
from inspect import getattr_static, getmembers, isfunction
from math import inf
from typing import Any

from manyhands.clusters.simulated.backend import SimulatedBackend
from manyhands.clusters.simulated.simulation import Simulation
from manyhands.nodes import collectives
from manyhands.nodes.model_part import ModelPart
from manyhands.nodes.node import Node
from manyhands.report import numbers
from manyhands.strategies.base import Strategy
from manyhands.strategies.pipeline_schedules import PIPELINE_SCHEDULES, Move, PipelineSchedule
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.writer import Run
from manyhands.utils.errors import RunError
from manyhands.utils.user_code.own_code import is_of_package

CALLS = tuple(name for name, method in getmembers(Node, isfunction) if name[0] != "_" and method.__name__ != "<lambda>")
"""the public methods of `Node`, without the callbacks that a cluster sets"""
_PART_CALLS = tuple(name for name, _ in getmembers(ModelPart, isfunction) if not name.startswith("_"))
COLLECTIVES = tuple(filter(re.compile("all_gather|all_reduce|reduce_scatter|mean|outer_update").search, CALLS))
"""the calls of `Node` in which all workers take part"""
_BELOW_STRATEGIES = tuple(f"manyhands.{layer}." for layer in ("clusters", "nodes", "learner", "updates"))


class TrialBackend(SimulatedBackend):
    """Simulates runs that get no report."""

    def run(self, runtime: Runtime, run: Run) -> None:
        _TrialSimulation(runtime, run).run()


class WatchingBackend(SimulatedBackend):
    """Simulates runs, and collects what their strategy does, also if a run stops.

    A run stops if one of its nodes sends more than ``most_bytes``, because unread messages fill the memory.
    """

    def __init__(self) -> None:
        super().__init__()
        self.most_bytes = inf
        self._indirect: set[str] = set()
        self.calls: set[str] = set()
        """the methods of the node and of its part of the model that the strategy itself has called"""
        self.borrowed: set[str] = set()
        """the modules of the built-in strategies whose code has called them, or has given their order"""
        self.changed: set[str] = set()
        """the attributes of the strategy that a run has changed"""

    @property
    def collectives(self) -> list[str]:
        """The collective operations that the strategy has called, or else those that its calls have led to."""
        return sorted({f"node.{name}" for name in self.calls.intersection(COLLECTIVES)} or self._indirect)

    def run(self, runtime: Runtime, run: Run) -> None:
        simulation = _TrialSimulation(runtime, run, self._watch)
        before = _attributes(simulation.strategy)
        try:
            with self._watching_schedules():
                simulation.run()
        finally:
            self.changed |= {name for name, _ in before.items() ^ _attributes(simulation.strategy).items()}

    @contextmanager
    def _watching_schedules(self) -> Iterator[None]:
        """A built-in pipeline schedule calls no node, but is borrowed code all the same."""

        def noted_moves(schedule: PipelineSchedule, moves: Any, *args: int, **kwargs: int) -> Iterator[Move]:
            self.borrowed.add(moves.__module__)
            yield from moves(schedule, *args, **kwargs)

        originals: dict[Any, Any] = {kind: kind.moves for kind in PIPELINE_SCHEDULES.values() if is_of_package(kind)}
        for kind, moves in originals.items():
            kind.moves = partialmethod(noted_moves, moves)
        try:
            yield
        finally:
            for kind, moves in originals.items():
                kind.moves = moves

    def _watch(self, node: Node) -> None:
        self._watch_calls(node, node, CALLS)
        if node.setup.groups:
            self._watch_calls(node, node.model_part, _PART_CALLS)

    def _watch_calls(self, node: Node, callee: object, names: Sequence[str]) -> None:
        kind = type(callee)
        calls = {name: property(partial(self._look_up, node, kind, name)) for name in names}
        callee.__class__ = type(kind.__name__, (kind,), {"__module__": __name__, **calls})

    def _look_up(self, node: Node, kind: type, name: str, callee: object) -> Any:
        """Note who asks for a method. It is not wrapped, so that it still sees the strategy as its caller."""
        caller = str(sys._getframe(1).f_globals.get("__name__"))
        if not caller.startswith(_BELOW_STRATEGIES):
            self.calls.add(name)
        elif name in COLLECTIVES:
            self._indirect.add(f"node.{name}")
        elif caller == collectives.__name__:
            self._indirect.add(caller)
        if caller.startswith("manyhands.strategies.") and caller != Strategy.__module__:
            self.borrowed.add(caller)
        if node.account.ledger.bytes_sent > self.most_bytes:
            limit = numbers.size(self.most_bytes)
            raise RunError(f"{node.role} {node.rank} has sent more than {limit}: does a loop never end?")
        return getattr(kind, name).__get__(callee)


class _TrialSimulation(Simulation):
    def __init__(self, runtime: Runtime, run: Run, watch: Callable[[Node], None] = lambda node: None) -> None:
        super().__init__(runtime, run)
        self.writer.write_own_results = lambda: None  # the operations, which only a report needs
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
