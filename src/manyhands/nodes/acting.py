"""The calls of a node for workers that make their own data by acting. `Node` is built on it."""

from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from manyhands import seeds
from manyhands.nodes.part import PartNode
from manyhands.tasks.sampler import Batch, TurnSampler

if TYPE_CHECKING:
    from manyhands.tasks.acting.actor import Actor


class ActingNode(PartNode):
    """A worker acts when it uses a batch that needs new experience. With `act`, it can do so earlier."""

    async def act(self) -> bool:
        """Act now if the next batch needs it, and return whether it does."""
        assert self.sampler, "servers do not act"
        return await self._act_for(Batch(np.empty(0, np.int64), self.sampler.drawn, actor=self.sampler.actor))

    async def _act_for(self, *batches: Batch) -> bool:
        """Act if these batches need new experience, and return whether they do."""
        if not isinstance(self.sampler, TurnSampler) or not (turns := self.sampler.new_turns(batches)):
            return False
        actor = self.sampler.actor
        taken = await self._act(actor, batches[0].number, turns * actor.pieces)
        self.sampler.taken = min(taken, actor.pieces)
        self.account.environment_steps += taken * actor.algorithm.length * actor.copies
        return True

    def draw(self, size: int, shares: Tensor, *purpose: int | str) -> Tensor:
        """Draw ``size`` places with replacement, each in proportion to its share [n]; every node draws the same."""
        limits = shares.cpu().double().cumsum(0)
        drawn = torch.from_numpy(seeds.stream(self.seed, *purpose).random(size)) * limits[-1]
        return torch.searchsorted(limits, drawn, right=True).clamp(max=len(shares) - 1)

    async def outputs(self, inputs: Tensor, weights: Tensor | None = None) -> Tensor:
        """What the model returns for inputs [b, …], with these weights or the node's own; without gradients."""
        return await self._outputs(inputs, self.weights if weights is None else weights)

    async def _outputs(self, inputs: Tensor, weights: Tensor) -> Tensor:
        raise NotImplementedError

    async def _act(self, actor: "Actor", number: int, pieces: int) -> int:
        """Take the steps of so many samples in each environment, from the batch of this number on.

        Returns how many, at least one, if the node was told to halt ``job``.
        """
        raise NotImplementedError
