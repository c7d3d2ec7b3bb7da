"""Processes that compute for a simulation, because threads of one interpreter hinder each other if steps are short.

Each process works for one thread, which waits for its answers. The processes are copies of the simulation's process, so
they share its data. They hold only the clients that they compute, in memory that they share with the simulation.

A plug-in can offer such helpers on other machines, as a `HelperPool`.
"""

import pickle
import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import replace
from io import BytesIO
from mmap import mmap
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands.clusters.payload import Payload
from manyhands.learner.learner import ClientSteps, Learner
from manyhands.optim.optimizers import Optimizer
from manyhands.tasks.sampler import Batch
from manyhands.utils.errors import RunError
from manyhands.utils.processes.signals import ignore_interrupts, terminate_only_by_parent
from manyhands.utils.pytorch.forks import fork, portable
from manyhands.utils.pytorch.spill import release_pages

NUMBERS = 2**20
"""weights of clients that are sent at once, if they are small; there is always room for two vectors"""
NOWHERE = torch.empty(0, dtype=torch.float32, device="cpu")
"""in place of weights that are in the shared memory"""


class ByProducts(NamedTuple):
    """What the local steps of a client find besides its weights and losses."""

    loss_weights: list[float | None]
    """the `Batch.weight` of each batch"""
    mean_gradient: Tensor | None
    """see `Objective.mean_gradient`"""


class LearnerProxy(ABC):
    """Has a learner in another process compute. The results are those of a learner in this process, bit for bit."""

    @abstractmethod
    def gradient(self, weights: Tensor, batch: Batch, rank: int) -> tuple[Tensor, Tensor]:
        """The gradient and the loss of a worker's batch. Updates the batch statistics in ``weights``."""

    @abstractmethod
    def train_many(
        self, clients: Sequence[ClientSteps], optimizer: Optimizer, mask: Tensor | None
    ) -> list[list[float]]:
        """Take the local steps of several clients, which changes their weights; returns the losses of each."""

    @abstractmethod
    def close(self) -> None:
        """End the other process."""


class HelperPool(ABC):
    """Cores on other machines that compute for a simulation. A subclass is constructed with the run's `Runtime`."""

    cores: int
    """how many helpers can compute at the same time"""

    @abstractmethod
    def helper(self) -> LearnerProxy:
        """Start a helper with a core of its own."""

    @abstractmethod
    def close(self) -> None:
        """Disconnect from the other machines."""


class Helper(LearnerProxy):
    """A learner in a copy of this process. ``others``: the helpers that were started before."""

    def __init__(self, learner: Learner, others: "Sequence[Helper]") -> None:
        size = len(learner.initial_weights)
        rows = max(2, NUMBERS // max(1, size))
        memory = mmap(-1, 4 * rows * max(1, size))  # /dev/shm, which torch uses, is small in containers
        self._places = torch.frombuffer(memory, dtype=torch.float32)[: rows * size].view(rows, size)
        self._pipe: Connection
        pipes = [other._pipe for other in others]
        self._process, self._pipe = fork(_serve, learner, self._places, others=pipes, daemon=True)

    def gradient(self, weights: Tensor, batch: Batch, rank: int) -> tuple[Tensor, Tensor]:
        self._places[0] = weights
        count, loss, batch.weight = self._ask(_gradient, batch, rank)
        weights[count:] = self._places[0, count:]  # batch statistics
        return self._places[1, :count].clone(), loss

    def train_many(
        self, clients: Sequence[ClientSteps], optimizer: Optimizer, mask: Tensor | None
    ) -> list[list[float]]:
        losses: list[list[float]] = []
        for start in range(0, len(clients), len(self._places)):
            part = clients[start : start + len(self._places)]
            places = self._places[: len(part)].unbind()  # a small model has room for thousands
            for place, client in zip(places, part, strict=True):
                place.copy_(client.weights)
            without_weights = [replace(client, weights=NOWHERE) for client in part]
            part_losses, by_products = self._ask(_train, without_weights, optimizer, mask)
            losses += part_losses
            set_by_products(part, by_products)
            for place, client in zip(places, part, strict=True):
                client.weights.copy_(place)
            release_pages()
        return losses

    def _ask(self, compute: Callable[..., Any], *arguments: Any) -> Any:
        try:
            _send(self._pipe, (compute, arguments))
            answer = _receive(self._pipe)
        except EOFError, OSError:
            raise RunError("a process that computes for the simulation was ended, perhaps for lack of memory") from None
        if isinstance(answer, Exception):
            raise answer
        return answer

    def close(self) -> None:
        self._pipe.close()
        self._process.terminate()
        self._process.join()


def _gradient(learner: Learner, places: Tensor, batch: Batch, rank: int) -> tuple[int, Tensor, float | None]:
    """Put the gradient in the second place; returns its length, the loss and its weight."""
    gradient, loss = learner.gradient(places[0], batch, rank)
    places[1, : len(gradient)] = gradient
    return len(gradient), loss, batch.weight


def _train(
    learner: Learner, places: Tensor, clients: Sequence[ClientSteps], optimizer: Optimizer, mask: Tensor | None
) -> tuple[list[list[float]], list[ByProducts]]:
    """Train clients whose weights are in these places."""
    there = [replace(client, weights=places[number]) for number, client in enumerate(clients)]
    return learner.train_many(there, optimizer, mask), by_products_of(clients)


def by_products_of(clients: Sequence[ClientSteps]) -> list[ByProducts]:
    """Collect what the steps of some clients have left in their arguments, for the process that has the originals."""
    return [
        ByProducts([batch.weight for batch in client.batches], client.objective.mean_gradient) for client in clients
    ]


def set_by_products(clients: Sequence[ClientSteps], by_products: Sequence[ByProducts]) -> None:
    """Give some clients the ``by_products`` that another process has computed."""
    for client, (loss_weights, mean_gradient) in zip(clients, by_products, strict=True):
        for batch, weight in zip(client.batches, loss_weights, strict=True):
            batch.weight = weight
        if client.objective.mean_gradient is not None and mean_gradient is not None:
            client.objective.mean_gradient.copy_(mean_gradient)


def _serve(pipe: Connection, learner: Learner, places: Tensor) -> None:
    """Answer until the simulation closes its end of the pipe, which also happens when it dies."""
    ignore_interrupts()
    terminate_only_by_parent()
    torch.set_num_threads(1)
    while True:
        try:
            compute, arguments = _receive(pipe)
        except EOFError, OSError:
            return
        try:
            answer = compute(learner, places, *arguments)
        except Exception as error:
            error.add_note(f"in a process of the simulation:\n{traceback.format_exc()}")
            answer = portable(error)
        _send(pipe, answer)


def _send(pipe: Connection, content: Any) -> None:
    """Send tensors as arrays: torch would create a file in shared memory for each."""
    buffer = BytesIO()
    try:
        pickler = pickle.Pickler(buffer, protocol=5)
        pickler.dispatch_table = {Tensor: lambda tensor: (torch.from_numpy, (tensor.numpy(),))}
        pickler.dump(content)
    except pickle.PicklingError, AttributeError, TypeError:  # a lambda, a local class or a type that numpy lacks
        pipe.send(Payload.of(content))
    else:
        pipe.send_bytes(buffer.getbuffer())


def _receive(pipe: Connection) -> Any:
    content = pipe.recv()
    return content.open() if isinstance(content, Payload) else content
