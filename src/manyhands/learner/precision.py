"""The number format in which a model computes: ``fp32``, ``tf32``, ``bf16`` or ``fp16``.

Weights, gradients and the loss are always float32.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Self

if TYPE_CHECKING:
    import torch
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Precision:
    """The number format of a run, and the reason for it."""

    name: str
    """fp32, tf32, bf16 or fp16. TF32 is a setting of CUDA; other devices compute it as fp32."""
    why: str
    """one line"""
    channels_last: bool = False
    """whether to store images pixel by pixel, which is faster in bf16, also on the matrix units of processors"""

    @property
    def is_mixed(self) -> bool:
        """Whether matrix products and convolutions compute in 16 bits."""
        return self.name in ("bf16", "fp16")

    def autocast(self, device: torch.device) -> AbstractContextManager[None]:
        """The context for forward passes."""
        import torch

        if not self.is_mixed or device.type == "meta":  # torch has no such context for shapes alone
            return nullcontext()
        # A cache of rounded weights would be shared by all threads, and a pass uses each weight only once.
        return torch.autocast(
            device.type, torch.float16 if self.name == "fp16" else torch.bfloat16, cache_enabled=False
        )

    def layout(self, inputs: Tensor) -> Tensor:
        """The inputs in the memory layout of this precision; the weights remain views of a flat vector.

        MPS has failed to differentiate a batch norm of channels-last images, which a stored run may ask for.
        """
        import torch

        if self.channels_last and inputs.dim() == 4 and inputs.device.type != "mps":
            return inputs.contiguous(memory_format=torch.channels_last)
        return inputs

    def to_json(self) -> dict[str, Any]:
        """The entry ``precision`` of ``run.json``."""
        return {"chosen": self.name, "why": self.why, "channels_last": self.channels_last}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> Self:
        """Read the entry ``precision`` of ``run.json``."""
        return cls(name=data["chosen"], why=data["why"], channels_last=data["channels_last"])


FP32 = Precision(name="fp32", why="every device has it")
