"""What a plan is for, and what is predicted for one layout of it."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import torch

from manyhands.advice.options import USUAL_INTERVALS
from manyhands.advice.plan.layout import ParallelLayout, Precision
from manyhands.advice.plan.machines import Machines
from manyhands.advice.plan.model import PlannedModel, check_blocks
from manyhands.advice.plan.software import MemoryFormat, Software
from manyhands.optim.optimizers import AdamW, FromTask, Optimizer
from manyhands.tasks.names import HUB
from manyhands.utils.errors import UserError


@dataclass(frozen=True, eq=False)
class TrainingJob:
    """A model that some machines train, with ``batch`` samples in each step of all together."""

    model: PlannedModel
    machines: Machines
    batch: int
    optimizer: Optimizer = field(default_factory=AdamW)
    stated: Mapping[str, Any] = field(default_factory=dict)
    """the fields of `Software` that the user has given"""
    rounds_gradients: bool = True
    """whether DDP sends 16 bits in mixed precision; that of PyTorch needs a hook for this"""
    intervals: tuple[int, ...] = USUAL_INTERVALS
    """the steps between two evaluations, and between two saves"""
    shares: tuple[int, ...] = ()
    """if the machines take unequal shares of the batch: for each, the samples of one GPU"""
    may_divide: bool = True
    """whether tensor and pipeline parallelism are possible"""

    def __post_init__(self) -> None:
        check_blocks(self.model.name, len(self.model.blocks))
        if self.software.weights == "nf4" and not self.model.has_adapters:
            raise UserError("weights in nf4 cannot be trained: add --lora rank=16, or use --weights bf16")
        if isinstance(self.optimizer, FromTask) and not isinstance(self.model.optimizer, FromTask):
            raise UserError(f"--optimizer torch is the optimizer of a task, but {self.model.name} has none")

    @cached_property
    def software(self) -> Software:
        """What is not stated is as in ``manyhands train`` for a task, and otherwise as in frameworks for such a job."""
        if self.model.is_task:
            return replace(self.model.in_train, **self.stated)
        fine_tunes = self.model.has_adapters or self.stated.get("weights") == "bf16"
        usual = Software(loss="chunked", weights="bf16") if fine_tunes else Software()
        if self.stated.get("kernels") == "eager":
            usual = replace(usual, loss="plain")
        return replace(usual, **self.stated)

    @property
    def tokens_per_step(self) -> int:
        """The samples of a step if the model has no tokens."""
        return self.batch * (self.model.tokens or 1)

    @property
    def pretrains_language(self) -> bool:
        """Whether the model predicts tokens, and nothing shows that it starts from trained weights."""
        model = self.model
        predicts_tokens = model.tokens is not None and model.logits > model.tokens
        return predicts_tokens and not (model.has_adapters or HUB in model.task or self.software.weights != "fp32")

    @cached_property
    def is_for_train(self) -> bool:
        """Whether the program is ``manyhands train``."""
        return self.model.is_task and self.software == self.model.in_train

    @cached_property
    def in_train(self) -> "TrainingJob":
        """This job as ``manyhands train`` computes and stores it."""
        return self if self.model.is_task and not self.stated else replace(self, model=self.model.as_task, stated={})

    def memory_format(self, precision: Precision) -> MemoryFormat:
        """``manyhands train`` has channels last only in 16 bits."""
        as_given = self.is_for_train and precision != "mixed" and "memory_format" not in self.stated
        return "contiguous" if as_given else self.software.memory_format

    @property
    def state_itemsize(self) -> int:
        """Bytes of each number that the optimizer reads or keeps."""
        return 2 if self.software.weights == "bf16" and not self.model.has_adapters else 4

    @cached_property
    def moments(self) -> float:
        """The numbers that the optimizer keeps for each parameter."""
        if isinstance(self.optimizer, FromTask):
            return self.model.moments
        state = self.optimizer.state_like(torch.zeros(1000, dtype=torch.float32, device="cpu"))
        return round(sum(tensor.numel() for tensor in state.values()) / 1000, 1)

    def complete(self, given: dict[str, Any]) -> dict[str, Any]:
        """The fields of one `ParallelLayout`, from those that are given. Raises UserError if the job cannot have it.

        The micro-batch, recomputation and the outer axis stay open if they are not given.
        """
        size, holders = self.machines.size, given.get("tensor", 1) * given.get("pipeline", 1)
        usual = {"data": max(1, size // holders), "tensor": 1, "pipeline": 1, "zero": 0, "chunks": 1}
        fields: dict[str, Any] = usual | {"precision": "mixed" if self.machines.profile.gpu else "fp32"} | given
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
        if layout.precision == "tf32" and not ((gpu := self.machines.profile.gpu) and gpu.bfloat16):
            raise UserError(f"{self.machines.profile.name} has no TF32: use precision=mixed or precision=fp32")
        if layout.precision != "mixed" and self.state_itemsize == 2 and "precision" in given:
            raise UserError(f"--weights bf16 computes in 16 bits: remove precision={layout.precision} from --layout")
        if layout.chunks > 1 == layout.pipeline:
            raise UserError("chunks in --layout are parts of a pipeline: add pipeline=2 or more")
        self.check(layout.tensor, layout.pipeline * layout.chunks)
        return fields

    def check(self, tensor: int, parts: int) -> None:
        """Raise UserError unless so many GPUs can split each layer, and the model can be cut into so many parts."""
        if tensor * parts > 1 and not self.may_divide:
            raise UserError("the script cannot divide the model")
        if parts > len(self.model.blocks):
            raise UserError(f"the model has only {len(self.model.blocks)} blocks for the stages of a pipeline")
        self.model.check(tensor, parts)
