"""How the training program computes and stores a model. A plan cannot observe this, so the user states it."""

from dataclasses import dataclass
from typing import Literal

Kernels = Literal["eager", "fused"]
Loss = Literal["plain", "fused", "chunked"]
Weights = Literal["fp32", "bf16", "nf4"]
MemoryFormat = Literal["channels-last", "contiguous"]

WEIGHT_BYTES = {"fp32": 4.0, "bf16": 2.0, "nf4": 4.127 / 8}
"""nf4 has its scales in 8 bits (Dettmers et al. 2023, QLoRA, https://arxiv.org/abs/2305.14314)"""
LOSS_KEEPS = {"plain": 6, "fused": 3, "chunked": 0}
"""numbers of 16 bits for each output of a model, while its loss is computed. A fused loss has the output and one copy
in float32, and a plain one three such copies. A chunked loss never has all outputs."""


@dataclass(frozen=True, kw_only=True)
class Software:
    """The defaults are those of frameworks for pretraining, such as llm-foundry, nanotron and torchtitan."""

    kernels: Kernels = "fused"
    """eager: a kernel for each function of torch; fused: one for all that lies between two products"""
    loss: Loss = "fused"
    weights: Weights = "fp32"
    """of a model with adapters, the frozen weights; otherwise all weights, their gradients and the optimizer's state"""
    memory_format: MemoryFormat = "channels-last"
    """of images"""
