"""The node at a site. Its strategy pauses whenever it needs something from the server."""

import time
import types
from collections import deque
from collections.abc import Generator, Sequence
from dataclasses import dataclass, field
from typing import Literal

from torch import Tensor

from manyhands.learner.learner import Learner
from manyhands.learner.loss import Contrast, Objective
from manyhands.nodes.collectives import NATIVE, Collective
from manyhands.nodes.message import Message, Tensors
from manyhands.nodes.node import Node
from manyhands.tasks.sampler import Batch
from manyhands.utils.errors import RunError

Waits = Literal["message", "mean", "gather", "evaluation"]


@types.coroutine
def _pause(waits: Waits, *brings: Tensor) -> Generator[tuple[Waits, Tensors]]:
    yield waits, brings


@dataclass(eq=False, kw_only=True, repr=False)
class SiteNode(Node):
    """Whoever runs its strategy gets, at each pause, what it waits for and the tensors that it brings to that."""

    learner: Learner
    inbox: deque[Message] = field(default_factory=deque)
    outbox: list[Message] = field(default_factory=list)
    result: Tensors = ()
    """of the collective operation for which it has waited"""
    sits_out: bool = False
    """whether it has no privacy left for the next round"""

    def drops_out(self, number: int) -> bool:
        return self.sits_out or super().drops_out(number)

    async def _gradient(self, batch: Batch) -> Tensor:
        gradient, loss = self.learner.gradient(self.weights, batch, self.rank)
        self.meter.note_loss(loss, len(batch), batch.number)
        return gradient

    async def _train(self, batches: Sequence[Batch], objective: Objective, contrast: Contrast | None) -> bool:
        losses = self.learner.train(
            self.weights, batches, self.rank, self.optimizer, self.lr, self.setup.decay_mask, objective, contrast
        )
        for batch, loss in zip(batches, losses, strict=False):
            self.meter.note_loss(loss, len(batch), batch.number)
        return True

    async def _load(self, batch: Batch) -> Tensors:
        raise RunError("the strategy asks for the samples of a batch, but they never leave a site")

    async def send(self, to: int, *tensors: Tensor, tag: int = 0) -> None:
        if to not in self.servers:
            raise RunError("the strategy sends to another worker, but a site talks only to the server")
        if names := ", ".join(Message(self.rank, tensors).info):
            raise RunError(f"the strategy sends {names} beside its update, but a site has agreed only to send updates")
        self.outbox.append(Message(self.rank, tuple([tensor.to("cpu", copy=True) for tensor in tensors]), tag))

    async def _next_message(self, source: int | None, until: float | None = None) -> Message | None:
        if not self.servers or source not in (None, self.server):
            raise RunError("the strategy waits for another worker, but a site talks only to the server")
        while not self.inbox:
            await _pause("message")
        return self.inbox.popleft()

    async def all_reduce(self, tensor: Tensor, collective: Collective = NATIVE) -> Tensor:
        """The server averages, so that all algorithms give the same result."""
        return (await self._with_all("mean", tensor, 1))[0]

    async def all_gather(self, tensor: Tensor, sizes: Sequence[int] | None = None) -> list[Tensor]:
        return list(await self._with_all("gather", tensor, len(self.workers)))

    async def _with_all(self, operation: Waits, tensor: Tensor, results: int) -> Tensors:
        if self.servers:
            raise RunError("the strategy has a server and collective operations, but sites can do only one of these")
        await _pause(operation, tensor)
        result, self.result = self.result, ()
        if [one.shape for one in result] != [tensor.shape] * results:
            raise RunError(f"the server has sent a {operation} of the wrong shape")
        return result

    async def _end_round(self) -> None:
        if self.timeline.evaluates_after(self.completed):
            await _pause("evaluation", self.weights)

    async def now(self) -> float:
        raise RunError("the strategy asks a worker for the time, but sites have no common clock")

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)
