"""Computations that wait in the executor until a result is needed."""

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import islice

from torch import Tensor

from manyhands.learner.learner import ClientSteps
from manyhands.nodes.node import Node


@dataclass(eq=False, slots=True)
class QueuedSteps:
    """Local steps of a client that start, together with those of others, when the first result is needed."""

    steps: ClientSteps
    node: Node
    start_all: Callable[[], None]
    group: "Future[list[list[float]]] | None" = None
    """the losses of all clients that one thread computes with this one, once they have started"""
    place: int = 0
    """this client's index in its group"""
    work: int = field(init=False)
    """samples times weights"""

    def __post_init__(self) -> None:
        self.work = sum([len(batch) for batch in self.steps.batches]) * self.steps.weights.numel()

    def result(self) -> list[float]:
        """Wait until the steps have changed the node's weights; returns their losses."""
        if self.group is None:
            self.start_all()
        assert self.group is not None
        return self.group.result()[self.place]


@dataclass(eq=False, slots=True)
class QueuedGradient:
    """A gradient that starts when it, or one shortly before it, is needed. Its result can be taken once."""

    start: "Callable[[], Future[tuple[Tensor, Tensor]]]"
    queue: "dict[QueuedGradient, None]"
    """all gradients that have not been taken, the oldest first"""
    ahead: int
    """how many others are computed meanwhile"""
    future: "Future[tuple[Tensor, Tensor]] | None" = None

    def result(self) -> tuple[Tensor, Tensor]:
        del self.queue[self]
        future, self.future = self.future or self.start(), None
        for other in islice(self.queue, self.ahead):
            other.future = other.future or other.start()
        return future.result()
