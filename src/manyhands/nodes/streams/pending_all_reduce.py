"""An all-reduce that takes several steps, during which the workers go on computing."""

from collections.abc import Iterable, Sequence
from typing import Protocol, Self

import torch
from torch import Tensor

from manyhands.nodes.message import Peer


class ReducingPeer(Peer, Protocol):
    """A node, as far as such an all-reduce uses it."""

    async def ask(self, sources: Iterable[int]) -> None: ...

    def average(self, tensors: Sequence[Tensor]) -> Tensor: ...

    def compress(self, vector: Tensor, stream: str) -> Tensor: ...

    def decompress(self, payload: Tensor, size: int) -> Tensor: ...


class PendingAllReduce:
    """The mean over all workers of an update for a ``part`` of the parameters. It leaves with the next step.

    Each of N workers is responsible for one piece of the vector. The others send it this piece at once. Halfway through
    the given steps, it sends them the mean. So all end with the same bits, and send as much as in an all-reduce.

    Both messages are compressed, with error feedback, as in DoubleSqueeze (Tang et al. 2019,
    https://arxiv.org/abs/1905.05957).
    """

    def __init__(self, node: ReducingPeer, vector: Tensor, steps: int, part: slice) -> None:
        self.part, self.has_left = part, False
        self._node, self._vector, self._steps = node, vector, steps
        self._others = [rank for rank in node.workers if rank != node.rank]
        self._pieces = dict(zip(node.workers, vector.tensor_split(len(node.workers)), strict=True))
        self._steps_to_turn = (steps + 1) // 2
        self._own_mean: Tensor | None = None
        """that of this worker's piece, as it was sent"""
        self._result: Tensor | None = None

    async def step(self) -> None:
        """To be called before each step."""
        if not self.has_left:
            await self._leave()
        elif self._result is None:
            self._steps_to_turn -= 1
            if self._steps_to_turn == 0:
                await self._turn()

    async def result(self) -> Tensor:
        """The mean; waits for the rest of its way."""
        if self._result is None:
            if not self.has_left:
                await self._leave()
            own = await self._turn() if self._own_mean is None else self._own_mean
            means = await self._receive() | {self._node.rank: own}
            pieces = [self._node.decompress(means[rank], len(piece)) for rank, piece in self._pieces.items()]
            self._result = torch.cat(pieces)
        return self._result

    async def _leave(self) -> None:
        self.has_left = True
        for rank in self._others:
            await self._node.send(rank, self._compress(self._pieces[rank], f"for-{rank}"))
        await self._node.ask(self._others)

    async def _turn(self) -> Tensor:
        """Wait for the pieces of the others, and send them their mean."""
        node, own = self._node, self._pieces[self._node.rank]
        payloads = await self._receive()
        pieces = {rank: node.decompress(payload, len(own)) for rank, payload in payloads.items()} | {node.rank: own}
        self._own_mean = mean = self._compress(node.average([pieces[rank] for rank in self._pieces]), "mean")
        for rank in self._others:
            await node.send(rank, mean)
        await node.ask(self._others)
        return mean

    async def _receive(self) -> dict[int, Tensor]:
        return {rank: (await self._node.receive(rank)).tensors[0] for rank in self._others}

    def _compress(self, vector: Tensor, purpose: str) -> Tensor:
        """Other workers, after a crash, mean other pieces, with errors of their own."""
        return self._node.compress(vector, f"{self._part_name}-{purpose}-of-{len(self._pieces)}")

    # ---- checkpoints, which are written before it leaves or after it has arrived

    @property
    def _part_name(self) -> str:
        return f"{self.part.start}:{self.part.stop}"

    def state(self) -> dict[str, Tensor]:
        """The vector or its mean, under a name that says the rest."""
        if self._result is None:
            return {f"leaving/{self._steps}/{self._part_name}": self._vector}
        return {f"arrived/{self._part_name}": self._result}

    @classmethod
    def take_from(cls, state: dict[str, Tensor], node: ReducingPeer) -> Self | None:
        """Remove what `state` has given from a node's other state, and return it; None if there is none."""
        for key in state:
            match key.split("/"):
                case ["leaving", steps, part]:
                    return cls(node, state.pop(key), int(steps), read_part(part))
                case ["arrived", part]:
                    arrived = cls(node, state[key], 0, read_part(part))
                    arrived.has_left, arrived._result = True, state.pop(key)
                    return arrived
        return None


def read_part(name: str) -> slice:
    return slice(*(None if place == "None" else int(place) for place in name.split(":")))
