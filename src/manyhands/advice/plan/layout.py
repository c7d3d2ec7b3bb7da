"""A layout: all choices of a plan that do not change what the model learns."""

from dataclasses import asdict, dataclass
from typing import Any, Literal

from manyhands.strategies.pipeline_schedules import Interleaved, OneForwardOneBackward, PipelineSchedule
from manyhands.utils.bounds import Count
from manyhands.utils.config.values import field_types, read
from manyhands.utils.errors import UserError

Precision = Literal["mixed", "tf32", "fp32"]
"""mixed: computes and sends numbers of 16 bits, and keeps sums of gradients and the optimizer in float32;
tf32: stores float32, but multiplies on matrix units"""
EXAMPLE = "data=64,zero=3,micro-batch=8,recompute=full"


@dataclass(frozen=True, kw_only=True)
class ParallelLayout:
    """How the GPUs share a step. Neighbours along ``tensor`` always have consecutive ranks."""

    data: Count = 1
    """copies of the model"""
    tensor: Count = 1
    """GPUs that split each layer, the vocabulary and, between layers, the sequence"""
    pipeline: Count = 1
    """GPUs that hold consecutive blocks"""
    zero: Literal[0, 1, 2, 3] = 0
    """what the copies divide: 1 the optimizer's state, 2 also the gradients, 3 also the weights"""
    micro_batch: Count = 1
    """samples in a pass through a copy"""
    recompute: Literal["none", "full"] = "none"
    """full: keep only the inputs of each block, and repeat its forward pass"""
    precision: Precision = "mixed"
    chunks: Count = 1
    """parts of the model at each stage of a pipeline; with more than one, the schedule is interleaved"""
    outer: Literal["data", "pipeline"] = "data"
    """the axis whose neighbours are farthest apart, so that it crosses the slowest links"""

    @property
    def name(self) -> str:
        """In the field's words, such as ``FSDP×8 + TP×4``."""
        return self.name_with(("DDP", "ZeRO-1", "ZeRO-2", "FSDP")[self.sharded])

    def name_with(self, kind: str) -> str:
        """``kind``: how the copies train together."""
        if self.tensor == self.pipeline == 1:
            return kind if self.data > 1 else "one GPU"
        axes = {kind: self.data, "TP": self.tensor, "PP": self.pipeline}
        return " + ".join(f"{axis}×{size}" for axis, size in axes.items() if size > 1)

    @property
    def itemsize(self) -> int:
        """Bytes of a number in activations and messages."""
        return 2 if self.precision == "mixed" else 4

    @property
    def schedule(self) -> PipelineSchedule:
        return Interleaved(self.chunks) if self.chunks > 1 else OneForwardOneBackward()

    @property
    def sharded(self) -> Literal[0, 1, 2, 3]:
        """The stage of ZeRO that is in effect.

        A pipeline would gather each weight for every micro-batch. So it keeps weights and gradients for a whole step,
        as torchtitan does.
        """
        if self.data == 1:
            return 0
        return 1 if self.zero and self.pipeline > 1 else self.zero

    @property
    def data_stride(self) -> int:
        """How far apart the ranks of neighbours along ``data`` are."""
        return self.tensor * (self.pipeline if self.outer == "data" else 1)

    @property
    def pipeline_stride(self) -> int:
        return self.tensor * (self.data if self.outer == "pipeline" else 1)

    def accumulate(self, batch: int) -> int:
        """The micro-batches of each copy in a step with this many samples."""
        return batch // (self.data * self.micro_batch)

    def __str__(self) -> str:
        """The layout as a text that ``--layout`` accepts."""
        usual, always = asdict(ParallelLayout()), ("data", "micro_batch", "recompute")
        given = {key: value for key, value in asdict(self).items() if value != usual[key] or key in always}
        return ",".join(f"{key.replace('_', '-')}={value}" for key, value in given.items())


def read_layout(text: str) -> dict[str, Any]:
    """The fields of a `ParallelLayout` that a text such as `EXAMPLE` gives. Raises UserError if it is no such text."""
    kinds, given = field_types(ParallelLayout), dict[str, Any]()
    for part in text.split(","):
        word, equals, value = (each.strip() for each in part.partition("="))
        key = word.replace("-", "_")
        if not equals or key not in kinds or key in given:
            known = ", ".join(name.replace("_", "-") for name in kinds)
            raise UserError(f"--layout cannot read '{part}': give each of {known} at most once, as in {EXAMPLE}")
        given[key] = read(f"{word} in --layout", kinds[key], value)
        if key != "zero" and isinstance(given[key], int) and given[key] < 1:
            raise UserError(f"{word} in --layout must be at least 1, not {value}")
    return given
