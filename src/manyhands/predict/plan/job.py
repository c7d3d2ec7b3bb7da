"""What a plan is for, and what is predicted for one layout of it."""

from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import torch

from manyhands import limits
from manyhands.errors import UserError
from manyhands.optim.optimizers import AdamW, Optimizer
from manyhands.predict.plan.layout import ParallelLayout
from manyhands.predict.plan.machines import Machines
from manyhands.predict.plan.model import Model


@dataclass(frozen=True, eq=False)
class TrainingJob:
    """A model that some machines train, with ``batch`` samples in each step of all together."""

    model: Model
    machines: Machines
    batch: int
    optimizer: Optimizer = field(default_factory=AdamW)

    def __post_init__(self) -> None:
        blocks = len(self.model.blocks)
        limits.BLOCKS.check(blocks, f"{self.model.name} has {blocks:,} blocks", "plan a model with fewer layers")

    @cached_property
    def moments(self) -> float:
        """The numbers that the optimizer keeps for each parameter."""
        return round(sum(state.numel() for state in self.optimizer.state_like(torch.zeros(1000)).values()) / 1000, 1)

    def complete(self, given: dict[str, Any]) -> dict[str, Any]:
        """The fields of one `ParallelLayout`, from those that are given. Raises UserError if the job cannot have it.

        The micro-batch, recomputation and the outer axis stay open if they are not given.
        """
        size, holders = self.machines.size, given.get("tensor", 1) * given.get("pipeline", 1)
        usual = {"data": max(1, size // holders), "tensor": 1, "pipeline": 1, "zero": 0, "chunks": 1}
        fields = usual | {"precision": "mixed" if self.machines.profile.gpu else "fp32"} | given
        layout = ParallelLayout(**fields)
        if size % holders:
            raise UserError(f"tensor × pipeline in --layout is {holders:,}, which does not divide the {size:,} GPUs")
        if layout.data * holders != size:
            raise UserError(
                f"--layout needs data × tensor × pipeline = {layout.data * holders:,} GPUs, but there are {size:,}: "
                "change it, or --hosts and --per-host"
            )
        if self.batch % (each := layout.data * layout.micro_batch):
            raise UserError(
                f"--batch {self.batch:,} cannot be divided among {layout.data:,} copies of the model with "
                f"micro-batches of {layout.micro_batch:,}: use a multiple of {each:,}"
            )
        if layout.chunks > 1 == layout.pipeline:
            raise UserError("chunks in --layout are parts of a pipeline: add pipeline=2 or more")
        self.check(layout.tensor, layout.pipeline * layout.chunks)
        return fields

    def check(self, tensor: int, parts: int) -> None:
        """Raise UserError unless so many GPUs can split each layer, and the model can be cut into so many parts."""
        if parts > len(self.model.blocks):
            raise UserError(f"the model has only {len(self.model.blocks)} blocks for the stages of a pipeline")
        self.model.check(tensor, parts)
