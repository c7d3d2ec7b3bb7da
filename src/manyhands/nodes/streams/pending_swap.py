"""Messages of all workers to each other, which travel while the workers go on computing."""

from collections import defaultdict
from dataclasses import dataclass
from typing import NamedTuple, Self

import torch
from torch import Tensor

from manyhands.nodes.streams.pending_all_reduce import read_part
from manyhands.updates.exchange import Started
from manyhands.utils.pytorch.tensors import to_device


class SentCode(NamedTuple):
    """A worker's code for a ``part`` of the parameters, and its ``place`` among the workers when it sent that."""

    part: slice
    place: int
    code: Tensor


@dataclass(eq=False)
class PendingSwap:
    """Each worker has sent a message for a ``part`` of the parameters after this ``step``."""

    step: int
    part: slice
    own: Tensor
    """this worker's message, uint8 [n]"""
    messages: Started[list[Tensor]] | list[Tensor]
    """those of all workers, once they have arrived"""
    sent: tuple[SentCode, ...] = ()
    """if the messages have only slices: the own code whose slices they have, and the one whose mean they have"""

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
        state = {f"posted/{self.step}/{self.part.start}:{self.part.stop}": rows}
        for number, (part, place, code) in enumerate(self.sent):
            state[f"sent code/{self.step}/{number}/{place}/{part.start}:{part.stop}"] = code.to("cpu", copy=True)
        return state

    @classmethod
    def take_from(cls, state: dict[str, Tensor], device: torch.device) -> list[Self]:
        """Remove what `state` has given from a node's other state, and return the swaps, the oldest first."""
        swaps, sent = [], defaultdict[int, list[SentCode]](list)
        for key in sorted(state):
            match key.split("/"):
                case ["posted", step, part]:
                    own, *messages = (row.clone() for row in state.pop(key))
                    swaps.append(cls(int(step), read_part(part), to_device(own, device), messages))
                case ["sent code", step, _, place, part]:
                    sent[int(step)].append(SentCode(read_part(part), int(place), to_device(state.pop(key), device)))
        for swap in swaps:
            swap.sent = tuple(sent[swap.step])
        return sorted(swaps, key=lambda swap: swap.step)
