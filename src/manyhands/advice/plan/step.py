"""The time of one step of a layout.

A search can try thousands of layouts, too many for dry runs. So this does not run the strategies' code, but
repeats the order of its passes and exchanges: one GPU stands for all that do the same, and a pass through consecutive
blocks is one event. Passes, collective operations and messages take their time from the same profile, `Fabric` and
flows as in any dry run. The tests compare it with dry runs: if a strategy changes that order, change it here too.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from itertools import chain
from typing import NamedTuple

from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.layout import ParallelLayout
from manyhands.advice.plan.machines import Machines
from manyhands.advice.plan.pipeline import PassCosts, StageChain
from manyhands.advice.plan.stages import Chunk, Stage, stages_of, tied_share
from manyhands.clusters.simulated.hardware.network import Network
from manyhands.clusters.simulated.hardware.profile import DeviceProfile

TRANSPOSING = 2
"""matrix units need images with channels last, so cuDNN reads and writes any others once more"""
BUCKET_TRAFFIC = 4
"""DDP and ZeRO read and write each gradient to copy it into a bucket, and again to copy it back"""
UNFUSED_TRAFFIC = 20 / 7
"""PyTorch's default AdamW has a kernel for each of its eight operations. They read or write 20 numbers for each
parameter, and a fused one only 7"""


class StepTime(NamedTuple):
    """Seconds of a step, by what an average GPU does in them."""

    compute: float
    launch: float
    """it waits until the processor has started its kernels"""
    tensor: float
    """it exchanges activations with those that split the same layers"""
    pipeline: float
    """it waits for other stages and their messages"""
    data: float
    """it exchanges gradients or weights, and cannot compute meanwhile"""
    stragglers: float
    """it waits for slow GPUs"""

    @property
    def seconds(self) -> float:
        return sum(self)


@dataclass(frozen=True, eq=False)
class StepModel:
    """A step of a job in a layout."""

    job: TrainingJob
    layout: ParallelLayout

    def time(self) -> StepTime:
        stages, passes = len(self._stages), [one for own in self._passes for one in own]
        mean = PassCosts(*(self._parts * sum(kind) / stages for kind in zip(*passes, strict=True)))
        busy = mean.forward + mean.backward
        update = sum(map(self._update, self._stages)) / stages
        computed, end = self._ends((1.0,) * stages)
        slowest = max((self._ends(factors)[1] for factors in self._slow_copies()), default=end)
        return StepTime(
            compute=self.compute_seconds,
            launch=max(0.0, busy - mean.compute - mean.tensor),
            tensor=mean.tensor,
            pipeline=max(0.0, computed - busy - update),
            data=end - computed + max(map(self._copying, self._stages)),
            stragglers=max(0.0, slowest - end),
        )

    @property
    def compute_seconds(self) -> float:
        """The seconds of a step in which an average GPU computes."""
        passes = self._parts * sum(chunk.compute for stage in self._passes for chunk in stage)
        return (passes + sum(map(self._update, self._stages))) / len(self._stages)

    @property
    def least_seconds(self) -> float:
        """A lower bound that needs no simulation."""
        if self.layout.pipeline == 1:
            return self._parts * sum(one.forward + one.backward for one in self._passes[0])
        pipelines = self._pipelines((1.0,) * self.layout.pipeline)
        return max(pipeline.least(self._parts) for pipeline in pipelines) + self._averaging(self._stages[0])

    @property
    def bytes_sent(self) -> float:
        """The bytes of a step from the GPU that sends most."""
        layout, found = self.layout, []
        for number, stage in enumerate(self._stages):
            exchanged = sum(size * count for chunk in stage for size, count in chunk.exchanges.items())
            passed = sum(chunk.inputs + (0 if chunk.has_loss else chunk.blocks[-1].outputs) for chunk in stage)
            each = (2 + (layout.recompute == "full")) * exchanged * (1 - 1 / layout.tensor) + passed
            phases = (2, 2, 1 + self._parts, 3 * self._parts)[layout.sharded]
            weights = phases * (1 - 1 / layout.data) * sum(chunk.parameters for chunk in stage)
            if layout.sharded == 3:
                weights += 2 * self._parts * (1 - 1 / layout.data) * stage[0].frozen_bytes / layout.itemsize
            found.append(each * self.job.batch / layout.data + weights + self._tied(number))
        return max(found) * layout.itemsize

    @cached_property
    def _stages(self) -> list[Stage]:
        return stages_of(self.job, self.layout)

    @property
    def _parts(self) -> int:
        return self.layout.accumulate(self.job.batch)

    @cached_property
    def _profile(self) -> DeviceProfile:
        return _profile_of(self.job.machines, self.layout.precision)

    # ---- passes through a chunk

    @cached_property
    def _passes(self) -> list[list[PassCosts]]:
        """The passes of each chunk, by stage."""
        return [[self._passes_of(chunk) for chunk in stage] for stage in self._stages]

    def _passes_of(self, chunk: Chunk, slower: float = 1.0) -> PassCosts:
        """The processor starts kernels while the GPU computes earlier ones, so the slower of the two sets the pace.

        ``slower``: how many times as long both compute.
        """
        longer = self._profile.backward_to_forward * self.job.model.backward
        compute, tensor, launch, calls = self._forward(chunk, slower)
        again = self._forward(chunk.body, slower) if self.layout.recompute == "full" else (0.0, 0.0, 0.0, 0.0)
        spared = self._profile.frozen_seconds(chunk.work, self.layout.micro_batch) if self._profile.gpu else 0.0
        back_compute, back_tensor = max(0.0, longer * compute - slower * spared) + again[0], tensor + again[1]
        return PassCosts(
            forward=max(compute + tensor, launch + calls),
            backward=max(back_compute + back_tensor, longer * launch + calls + again[2] + again[3]),
            outputs=chunk.blocks[-1].outputs * (self.layout.micro_batch * self.layout.itemsize),
            compute=compute + back_compute,
            tensor=tensor + back_tensor,
        )

    def _forward(self, chunk: Chunk, slower: float) -> tuple[float, float, float, float]:
        """Seconds of the GPU to compute and to communicate, and of the processor to start each of the two."""
        layout, profile, fabric = self.layout, self._profile, self.job.machines.fabric
        sample, work = layout.micro_batch * layout.itemsize, chunk.work
        tensor = sum(n * fabric.gather_seconds(layout.tensor, 1, size * sample) for size, n in chunk.exchanges.items())
        if not profile.gpu:
            flops = sum(block.flops / (layout.tensor if block.exchanges else 1) for block in chunk.blocks)
            overhead = profile.overhead_seconds * len(chunk.blocks) / len(self.job.model.blocks)
            compute = flops * layout.micro_batch / profile.flops_per_second + overhead * (1 - profile.backward_share)
            return slower * compute, tensor, 0.0, 0.0
        calls = sum(chunk.exchanges.values()) * profile.gpu.efficiency.call_seconds
        if not self.job.model.divides_sequence(layout.tensor):  # one all-reduce in place of two exchanges
            calls /= 2
        if self.job.memory_format(layout.precision) == "contiguous" and layout.precision != "fp32":
            work = replace(work, activations=work.activations + TRANSPOSING * work.images)
        compute, launch = profile.kernel_seconds(work, layout.micro_batch), profile.launch_seconds(work)
        return slower * compute, tensor, slower * launch, slower * calls

    def _update(self, stage: Stage) -> float:
        """Seconds of the optimizer, which reads the gradient, and reads and writes the weights and its state."""
        layout = self.layout
        own = sum(chunk.parameters for chunk in stage) / (layout.data if layout.sharded else 1)
        size = self.job.state_itemsize
        state = size * (self.job.moments + (size > layout.itemsize))
        traffic = own * (3 * layout.itemsize + 2 * state)
        if self.job.software.kernels == "eager" and not self.job.is_for_train:
            traffic *= UNFUSED_TRAFFIC
        return self._profile.vector_ns(traffic) / 1e9

    # ---- a whole step

    def _slow_copies(self) -> set[tuple[float, ...]]:
        """For each copy with a slow GPU, the factor of each stage."""
        layout, copies = self.layout, dict[int, list[float]]()
        for rank, factor in self.job.machines.slow.items():
            factors = copies.setdefault(rank // layout.data_stride % layout.data, [1.0] * layout.pipeline)
            stage = rank // layout.pipeline_stride % layout.pipeline
            factors[stage] = max(factors[stage], factor)
        return set(map(tuple, copies.values()))

    def _ends(self, factors: Sequence[float]) -> tuple[float, float]:
        """When a copy whose stages are so many times slower would end the step: alone, and with the other copies."""
        updates = [factor * self._update(stage) for stage, factor in zip(self._stages, factors, strict=True)]
        if self.layout.pipeline == 1:
            forward, backward, *_ = self._passes_of(self._stages[0][0], factors[0])
            alone = self._parts * (forward + backward) + updates[0]
            return alone, max(alone, self._without_pipeline(forward, backward) + updates[0])
        each = [_ends_of(pipeline, self._parts) for pipeline in self._pipelines(factors)]
        ends = [max(own) + update for own, update in zip(zip(*each, strict=True), updates, strict=True)]
        return max(ends), max(end + self._averaging(stage) for end, stage in zip(ends, self._stages, strict=True))

    def _pipelines(self, factors: Sequence[float]) -> list[StageChain]:
        """One for each way in which a copy lies in the hosts."""
        layout, stages = self.layout, zip(self._stages, self._passes, factors, strict=True)
        loads = tuple(
            tuple(usual if factor == 1 else (self._passes_of(chunk, factor) for chunk in stage))
            for stage, usual, factor in stages
        )
        networks = _networks(self.job.machines, layout.pipeline, layout.pipeline_stride)
        return [StageChain(layout.schedule, loads, network, self._tied(0) * layout.itemsize) for network in networks]

    def _averaging(self, stage: Stage) -> float:
        """Seconds to average the gradients of a stage after its last pass. Those of a divided model form one vector."""
        if self.layout.tensor * self.layout.pipeline == 1:
            return sum(self._averages(stage[0]))
        return self._average(sum(chunk.parameters for chunk in stage))

    def _averages(self, chunk: Chunk) -> list[float]:
        """For each block, the seconds to average it with ZeRO, or else the buckets that end in it."""
        parts = [[block.parameters] for block in chunk.blocks] if self.layout.sharded else chunk.buckets
        times = {numbers: self._average(numbers) for numbers in set(chain(*parts))}
        return [sum(map(times.__getitem__, own)) for own in parts]

    def _average(self, numbers: float) -> float:
        """Seconds of an all-reduce among the copies, or of a reduce-scatter and an all-gather."""
        layout, fabric = self.layout, self.job.machines.fabric
        seconds, phases = (fabric.gather_seconds, 2) if layout.sharded else (fabric.all_reduce_seconds, 1)
        itemsize = layout.itemsize if self.job.rounds_gradients or layout.sharded else self.job.state_itemsize
        return phases * seconds(layout.data, layout.data_stride, numbers * itemsize) if numbers else 0.0

    def _without_pipeline(self, forward: float, backward: float) -> float:
        """Seconds until the gradients are averaged, from those of a micro-batch's two passes."""
        ((chunk,),), parts, zero = self._stages, self._parts, self.layout.sharded
        if zero == 1 or (zero == 0 and self.layout.tensor > 1):
            return parts * (forward + backward) + self._averaging([chunk])
        averages = self._averages(chunk)
        gathers = [seconds / 2 for seconds in averages]
        total = sum(block.flops for block in chunk.blocks)
        shares = [block.flops / total if total else 1 / len(gathers) for block in chunk.blocks]
        forwards, backwards = [forward * share for share in shares], [backward * share for share in reversed(shares)]
        back, nothing = gathers[::-1], [0.0] * len(gathers)
        if zero == 0:  # during the last backward pass
            averaged = _overlapped(backwards, nothing, averages[::-1])
            return parts * (forward + backward) - backward + averaged
        if zero == 2:
            gathering = _overlapped(forwards, gathers, nothing)
            return gathering + (parts - 1) * forward + parts * _overlapped(backwards, nothing, back)
        gathers = self._gathers(chunk)
        again = [0.0, *reversed(gathers[:-1])]  # the last block is still there
        return parts * (_overlapped(forwards, gathers, nothing) + _overlapped(backwards, again, back))

    def _gathers(self, chunk: Chunk) -> list[float]:
        """For each block, the seconds to gather its weights with ZeRO 3, also the frozen ones."""
        layout, fabric = self.layout, self.job.machines.fabric
        sizes = [block.parameters * layout.itemsize + block.frozen_bytes for block in chunk.blocks]
        times = {size: fabric.gather_seconds(layout.data, layout.data_stride, size) for size in set(sizes) if size}
        return [times.get(size, 0.0) for size in sizes]

    def _copying(self, stage: Stage) -> float:
        """Seconds that data parallelism takes on a GPU, however fast the links are."""
        if self.layout.data == 1 or not self._profile.gpu:
            return 0.0
        size = self.layout.itemsize * sum(chunk.parameters for chunk in stage)
        return self._profile.vector_ns(BUCKET_TRAFFIC * size) / 1e9

    def _tied(self, stage: int) -> float:
        """The numbers of a gradient that a stage exchanges with another one."""
        stages = self.layout.pipeline
        return tied_share(self.job.model, self.layout.tensor) if stages > 1 and stage in (0, stages - 1) else 0.0


@lru_cache(maxsize=64)
def _profile_of(machines: Machines, precision: str) -> DeviceProfile:
    return machines.profile.in_precision(precision).among(machines.size)


@lru_cache(maxsize=64)
def _networks(machines: Machines, stages: int, stride: int) -> list[Network]:
    return machines.fabric.networks(stages, stride)


_ends_of = lru_cache(maxsize=64)(StageChain.ends)
"""layouts that differ only in their stage of ZeRO have the same pipelines, and often those with another outer axis"""


def _overlapped(computing: Sequence[float], before: Sequence[float], after: Sequence[float]) -> float:
    """Seconds for blocks that each need a transfer before they compute, and one after. Transfers share one link.

    When a block starts to compute, the transfer before the next one may start.
    """
    link = here = before[0]
    now = 0.0
    for seconds, following, result in zip(computing, [*before[1:], 0.0], after, strict=True):
        start = max(now, here)
        now = start + seconds
        if following:
            link = here = max(link, start) + following
        if result:
            link = max(link, now) + result
    return max(now, link)
