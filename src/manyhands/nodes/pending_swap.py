"""Messages of all workers to each other, which travel while the workers go on computing."""

from dataclasses import dataclass
from typing import Self

import torch
from torch import Tensor

from manyhands.updates.exchange import Started
from manyhands.utils.system.tensors import to_device


@dataclass(eq=False)
class PendingSwap:
    """Each worker has sent a message for a ``part`` of the parameters after this ``step``."""

    step: int
    part: slice
    own: Tensor
    """this worker's message, uint8 [n]"""
    messages: Started[list[Tensor]] | list[Tensor]
    """those of all workers, once they have arrived"""

    async def result(self) -> list[Tensor]:
        """Wait for the messages of all workers. Earlier swaps must have arrived."""
        if not isinstance(self.messages, list):
            self.messages = await self.messages()
        return self.messages

    # ---- checkpoints. They have the messages themselves, so that other workers than their senders can go on with them

    def state(self) -> dict[str, Tensor]:
        """One row for each message, and the own one first, under a name that says the rest."""
        assert isinstance(self.messages, list), "a checkpoint must wait for the messages"
        rows = torch.stack([message.cpu() for message in (self.own, *self.messages)])
        return {f"posted/{self.step}/{self.part.start}:{self.part.stop}": rows}

    @classmethod
    def take_from(cls, state: dict[str, Tensor], device: torch.device) -> list[Self]:
        """Remove what `state` has given from a node's other state, and return the swaps, the oldest first."""
        swaps = []
        for key in list(state):
            match key.split("/"):
                case ["posted", step, part]:
                    own, *messages = (row.clone() for row in state.pop(key))
                    swaps.append(cls(int(step), slice(*map(int, part.split(":"))), to_device(own, device), messages))
        return sorted(swaps, key=lambda swap: swap.step)
