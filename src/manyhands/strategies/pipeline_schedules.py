"""Pipeline schedules: the order in which each worker computes the micro-batches of a step.

Each worker is a stage: it holds one chunk of the model, or several.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import ceil
from typing import Literal, NamedTuple

from manyhands.utils.bounds import Count
from manyhands.utils.config.values import Family, Value

Pass = Literal["F", "B", "W"]
"""F: forward; B: backward; W: gradient of the weights, if B computes only the gradient of the inputs"""


class Move(NamedTuple):
    """One computation of a worker."""

    kind: Pass
    part: int
    """which micro-batch"""
    chunk: int = 0
    """which of the worker's chunks of the model"""

    def __str__(self) -> str:
        """``F3``, or ``F3.1`` for the second chunk."""
        return f"{self.kind}{self.part}{f'.{self.chunk}' if self.chunk else ''}"


@dataclass(frozen=True)
class PipelineSchedule(Value):
    """The order in which each worker computes."""

    @property
    def chunks(self) -> int:
        """Chunks of the model per worker. With p workers, worker s holds the chunks s, s + p, s + 2p, …"""
        return 1

    @property
    def splits_backward(self) -> bool:
        """Whether the gradients of the weights are separate moves, W."""
        return False

    @property
    def kinds(self) -> Sequence[Pass]:
        """What a worker does with each micro-batch and chunk, in this order."""
        return ("F", "B", "W") if self.splits_backward else ("F", "B")

    def moves(self, stage: int, stages: int, parts: int) -> Iterator[Move]:
        """The moves of one worker in a step with ``parts`` micro-batches. Stages and micro-batches count from 0."""
        raise NotImplementedError


PIPELINE_SCHEDULES: Family[PipelineSchedule] = Family("schedule", PipelineSchedule)


@PIPELINE_SCHEDULES.register("gpipe")
@dataclass(frozen=True)
class GPipe(PipelineSchedule):
    """All forward passes, then all backward passes (Huang et al. 2019, https://arxiv.org/abs/1811.06965)."""

    def moves(self, stage: int, stages: int, parts: int) -> Iterator[Move]:
        for part in range(parts):
            yield Move("F", part)
        for part in range(parts):
            yield Move("B", part)


@PIPELINE_SCHEDULES.register("1f1b")
@dataclass(frozen=True)
class OneForwardOneBackward(PipelineSchedule):
    """After a warm-up, one forward and one backward pass in turn, so that a worker holds few activations.

    This is PipeDream-Flush (Narayanan et al. 2021, https://arxiv.org/abs/2006.09503).
    """

    def moves(self, stage: int, stages: int, parts: int) -> Iterator[Move]:
        warm_up = stages - stage - 1
        for step in range(parts + warm_up):
            if step < parts:
                yield Move("F", step)
            if step >= warm_up:
                yield Move("B", step - warm_up)


@PIPELINE_SCHEDULES.register("interleaved")
@dataclass(frozen=True)
class Interleaved(PipelineSchedule):
    """1f1b with several chunks of the model per worker, so that workers wait less but send more.

    With p workers, each worker computes p micro-batches with its first chunk, then the same p with its next chunk, and
    so on. This is the schedule of Megatron-LM (Narayanan et al. 2021, https://arxiv.org/abs/2104.04473), which needs a
    multiple of p micro-batches. Here, the last group can be smaller.
    """

    chunks: Count = 2
    """the number of separate parts of the model that each worker holds"""

    def moves(self, stage: int, stages: int, parts: int) -> Iterator[Move]:
        warm_up = 2 * (stages - stage - 1) + (self.chunks - 1) * stages
        total = ceil(parts / stages) * stages * self.chunks
        for step in range(total + warm_up):
            part, chunk = self._place(step, stages)
            if step < total and part < parts:
                yield Move("F", part, chunk)
            part, chunk = self._place(step - warm_up, stages)
            if step >= warm_up and part < parts:
                yield Move("B", part, self.chunks - 1 - chunk)

    def _place(self, step: int, stages: int) -> tuple[int, int]:
        """The micro-batch of a step, and how many of the worker's chunks it has already passed."""
        group, place = divmod(step, stages * self.chunks)
        passed, member = divmod(place, stages)
        return group * stages + member, passed


@PIPELINE_SCHEDULES.register("zero-bubble")
@dataclass(frozen=True)
class ZeroBubble(PipelineSchedule):
    """1f1b that computes the gradients of the weights later, when a worker would otherwise wait.

    This is ZB-H1 (Qi et al. 2023, https://arxiv.org/abs/2401.10241), which holds at most as many activations as 1f1b.
    """

    @property
    def splits_backward(self) -> bool:
        return True

    def moves(self, stage: int, stages: int, parts: int) -> Iterator[Move]:
        warm_up, delay = stages - stage - 1, stages - 1
        for step in range(parts + delay):
            if step < parts:
                yield Move("F", step)
            if warm_up <= step < parts + warm_up:
                yield Move("B", step - warm_up)
            if step >= delay:
                yield Move("W", step - delay)
