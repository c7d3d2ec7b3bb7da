"""The calls of a node that talk to other nodes, and those that combine what has arrived. `Node` is built on it."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from math import fsum
from typing import overload

import torch
from torch import Tensor

from manyhands.errors import RunError
from manyhands.nodes import collectives
from manyhands.nodes.acting import ActingNode
from manyhands.nodes.collectives import NATIVE, Collective
from manyhands.nodes.message import Message
from manyhands.nodes.travelling_mean import TravellingMean
from manyhands.updates.compression import Coder, Uncompressed, Use
from manyhands.updates.statistics import attach, detach, join, split

EVERYTHING = slice(None)
_LEAVING, _ARRIVED = "leaving/", "arrived/"  # what checkpoints include of a mean that travels


class TalkingNode(ActingNode):
    """Messages between two nodes, collective operations of all workers, and compressed updates."""

    # ---- messages

    async def send(self, to: int, *tensors: Tensor, tag: int = 0) -> None:
        """Send a message; does not wait until it arrives. Messages between two nodes keep their order."""
        raise NotImplementedError

    async def ask(self, sources: Iterable[int]) -> None:
        """Start to receive the next message from each of these nodes without waiting; `receive` returns it later.

        Backends such as Gloo send a message only when the receiver asks for it. With others, this changes nothing.
        """
        raise NotImplementedError

    async def receive(self, source: int | None) -> Message:
        """Wait for the next message from a node, or from any."""
        message = await self._next_message(source)
        if message is None:
            raise RunError(f"node {self.rank} waits for a message that will not come: the coordinators have finished")
        return message

    async def _next_message(self, source: int | None, until: float | None = None) -> Message | None:
        """Wait for a message from a node, or from any; None if none came in time, or the coordinators have finished."""
        raise NotImplementedError

    @overload
    async def receive_any(self) -> Message: ...
    @overload
    async def receive_any(self, until: float | None) -> Message | None: ...
    async def receive_any(self, until: float | None = None) -> Message | None:
        """Wait for the next message from any node; None if none came until a time, in seconds on the cluster's clock.

        A message is in time if it has arrived. With backends that send on request, such as Gloo, it is enough that the
        sender has offered it. Strategies that give a time must say that they poll (`Strategy.polls`).
        """
        return await self.receive(None) if until is None else await self._next_message(None, until)

    async def poll(self) -> Message | None:
        """The next message from any node if one is here already; does not wait."""
        raise NotImplementedError

    async def broadcast(self, to: Iterable[int], *tensors: Tensor, tag: int = 0) -> None:
        """Send the same message to several nodes."""
        for rank in to:
            await self.send(rank, *tensors, tag=tag)

    async def gather(self, sources: Iterable[int]) -> list[Message]:
        """Wait for one message from each of the nodes, in the order given."""
        return [await self.receive(source) for source in sources]

    async def mix(self, mixing: Mapping[int, float]) -> Tensor:
        """Exchange weights with neighbours, and return Σⱼ wⱼ·weightsⱼ; ``mixing`` has wⱼ by rank, also its own."""
        others = [rank for rank in mixing if rank != self.rank]
        await self.broadcast(others, self.weights)
        received = {rank: (await self.receive(rank)).tensors[0] for rank in others} | {self.rank: self.weights}
        return self.average([received[rank] for rank in mixing], list(mixing.values()))

    async def all_reduce(self, tensor: Tensor, collective: Collective = NATIVE) -> Tensor:
        """The mean over all workers of a vector that each of them has."""
        raise NotImplementedError

    async def reduce_scatter(self, vector: Tensor) -> Tensor:
        """This worker's part of the mean of a vector over all workers, who share it as in `Tensor.tensor_split`."""
        return await collectives.reduce_scatter(self, vector)

    async def all_gather(self, tensor: Tensor, sizes: Sequence[int] | None = None) -> list[Tensor]:
        """The tensors of all workers, by rank. They have one shape, or are vectors of these sizes."""
        return await collectives.all_gather(self, tensor)

    async def all_combine(self, tensor: Tensor, combine: Callable[[Sequence[Tensor]], Tensor]) -> Tensor:
        """What a function makes of the tensors of all workers, by rank; simulated workers all get the same object."""
        return combine(await self.all_gather(tensor))

    def number(self, value: float) -> Tensor:
        """A single number as a tensor, float64 [1], to be sent or kept."""
        return torch.tensor([value], dtype=torch.float64)

    def average(self, tensors: Sequence[Tensor], weights: Sequence[float] | None = None) -> Tensor:
        """Σ wᵢ·tensorᵢ / Σ wᵢ, summed in the order given; equal weights by default. One tensor is returned as it is."""
        if len(tensors) == 1:
            return tensors[0]
        shares = [1.0] * len(tensors) if weights is None else list(map(float, weights))
        total = fsum(shares)
        mean = torch.mul(tensors[0], shares[0] / total)
        for tensor, share in zip(tensors[1:], shares[1:], strict=True):
            mean.add_(tensor, alpha=share / total)
        self.vector_bytes += 3 * len(tensors) * mean.nbytes
        return mean

    # ---- compressed messages; statistics at the end of a vector always travel as they are

    def compress(self, vector: Tensor, stream: str = "update", *, statistics: int | None = None) -> Tensor:
        """The compressed form of an update. The error is added to the next update of the same stream.

        ``statistics``: how many end the vector. Give it only for a part of the weights that has some.
        """
        if isinstance(self.compression, Uncompressed):
            return vector
        update, exact = split(vector, self._statistics(vector.numel(), statistics))
        with self.compressing("compress", update.numel()):
            return attach(self._coder(stream, update.numel()).encode(update), exact)

    def decompress(self, payload: Tensor, size: int, *, statistics: int | None = None) -> Tensor:
        """The vector that was sent as this payload, float32 [size]."""
        if isinstance(self.compression, Uncompressed):
            return payload
        count = self._statistics(size, statistics)
        with self.compressing("decompress", size - count):
            if not count:
                return self._coder("received", size).decode(payload)
            payload, exact = detach(payload, count)
            return join(self._coder("received", size - count).decode(payload), exact)

    def encode(self, vector: Tensor) -> Tensor:
        """The compressed form of a vector that is not an update, such as whole weights; without error feedback."""
        if isinstance(self.compression, Uncompressed):
            return vector
        part, exact = split(vector, self._statistics(vector.numel()))
        with self.compressing("encode", part.numel()):
            return attach(self._coder("vector", part.numel()).encode(part, feedback=False), exact)

    def _statistics(self, size: int, given: int | None = None) -> int:
        return self.layout.statistics_in(size) if given is None else given

    async def mean(
        self, vector: Tensor, collective: Collective = NATIVE, stream: str = "update", decay: float = 1.0
    ) -> Tensor:
        """The mean over all workers of their updates, compressed on the way.

        ``decay``: the share of the last error of compression that is added to this update.
        """
        if isinstance(self.compression, Uncompressed):
            return await self.all_reduce(vector, collective)
        vector, exact = split(vector, self._statistics(vector.numel()))

        async def all_reduce(part: Tensor) -> Tensor:
            if part.nbytes >= vector.nbytes:
                self.count(uncompressed=1)
            return await self.all_reduce(part, collective)

        async def all_combine(part: Tensor, combine: Callable[[Sequence[Tensor]], Tensor]) -> Tensor:
            self.compressions[Use("add", vector.numel())] += len(self.workers) - 1
            return await self.all_combine(part, combine)

        with self.compressing("mean", vector.numel()):
            mean = await self._coder(stream, vector.numel(), decay).mean(vector, all_reduce, all_combine)
        return join(mean, await self.all_reduce(exact, collective)) if len(exact) else mean

    def _coder(self, stream: str, size: int, decay: float = 1.0) -> Coder:
        return Coder(
            self.compression,
            self.layout.layers(size),
            self.state,
            stream=stream,
            seed=self.seed,
            rank=self.rank,
            workers=len(self.workers),
            decay=decay,
        )

    # ---- a mean that travels while the node computes

    async def start_mean(self, vector: Tensor, steps: int, part: slice = EVERYTHING) -> None:
        """Average updates over all workers during the next ``steps`` steps. `finish_mean` returns the result.

        The vector must not change until then. ``part``: which parameters it is for. Only one part can travel at a time.
        It leaves with the next step. At the end of an epoch, workers wait for it.
        """
        assert not self.mean_started, "another mean is on its way"
        self.state[f"{_LEAVING}{steps}/{part.start}:{part.stop}"] = vector

    @property
    def mean_started(self) -> bool:
        """Whether there is a mean for `finish_mean`."""
        return self.travelling is not None or any(key.startswith((_LEAVING, _ARRIVED)) for key in self.state)

    async def finish_mean(self) -> tuple[slice, Tensor]:
        """Wait for the mean that was started last; returns the part of the parameters with it."""
        if not self.travelling:
            await self._travel()
        await self._land_mean()
        key = next(key for key in self.state if key.startswith(_ARRIVED))
        part = slice(*(None if place == "None" else int(place) for place in key.removeprefix(_ARRIVED).split(":")))
        return part, self.state.pop(key)

    async def _travel(self) -> None:
        """To be called before each step."""
        if self.travelling:
            await self.travelling.step()
        elif key := next((key for key in self.state if key.startswith(_LEAVING)), None):
            steps, _, part = key.removeprefix(_LEAVING).partition("/")
            self.travelling = TravellingMean(self, self.state.pop(key), int(steps), part)
            await self.travelling.start()

    async def _land_mean(self) -> None:
        """Wait for the mean, if one travels, and keep it for `finish_mean`."""
        if self.travelling:
            self.state[_ARRIVED + self.travelling.part] = await self.travelling.finish()
            self.travelling = None
