"""The time of one step of a layout.

This is the simulation of a step, made short by symmetry. One GPU stands for all that do the same, and a pass through
consecutive blocks is one event. Passes take their time from the device's profile and messages from the `Fabric`, as in
any dry run, and a pipeline follows its schedule's own code. The tests compare it with dry runs of the whole strategies.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import NamedTuple

from manyhands.clusters.simulated.fabric import Tier, Way
from manyhands.clusters.simulated.profile import DeviceProfile
from manyhands.predict.plan.job import Job
from manyhands.predict.plan.layout import Layout
from manyhands.predict.plan.machines import Machines
from manyhands.predict.plan.stages import Chunk, Stage, stages_of, tied_share
from manyhands.strategies.pipeline_schedules import Move, PipelineSchedule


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


class Passes(NamedTuple):
    """Seconds for a micro-batch in a chunk."""

    forward: float
    backward: float
    """with recomputation"""
    compute: float
    """the part of both in which the GPU computes"""
    tensor: float
    """the part of both in which it communicates"""


@dataclass(frozen=True, eq=False)
class Step:
    """A step of a job in a layout."""

    job: Job
    layout: Layout

    def time(self) -> StepTime:
        stages, passes = len(self._stages), [one for own in self._passes for one in own]
        forward, backward, compute, tensor = (self._parts * sum(kind) / stages for kind in zip(*passes, strict=True))
        busy = forward + backward
        update = sum(map(self._update, self._stages)) / stages
        computed, end = self._ends((1.0,) * stages)
        slowest = max((self._ends(factors)[1] for factors in self._slow_copies()), default=end)
        return StepTime(
            compute=compute + update,
            launch=max(0.0, busy - compute - tensor),
            tensor=tensor,
            pipeline=max(0.0, computed - busy - update),
            data=end - computed,
            stragglers=max(0.0, slowest - end),
        )

    @property
    def update_seconds(self) -> float:
        """Of the optimizer at the fullest GPU."""
        return max(map(self._update, self._stages))

    @property
    def least_seconds(self) -> float:
        """A lower bound that needs no simulation: the busiest stage cannot start before the others have passed."""
        ahead, bounds = 0.0, []
        for own in self._passes:
            bounds.append(ahead + self._parts * sum(one.forward + one.backward for one in own))
            ahead += own[0].forward + own[0].backward
        return max(bounds)

    @property
    def bytes_sent(self) -> float:
        """By the GPU that sends most."""
        layout, found = self.layout, []
        for number, stage in enumerate(self._stages):
            exchanged = sum(size * count for chunk in stage for size, count in chunk.exchanges.items())
            passed = sum(chunk.inputs + (0 if chunk.has_loss else chunk.blocks[-1].outputs) for chunk in stage)
            each = (2 + (layout.recompute == "full")) * exchanged * (1 - 1 / layout.tensor) + passed
            phases = (2, 2, 1 + self._parts, 3 * self._parts)[layout.sharded]
            weights = phases * (1 - 1 / layout.data) * sum(chunk.parameters for chunk in stage)
            found.append(each * self.job.batch / layout.data + weights + self._tied(number))
        return max(found) * layout.itemsize

    @cached_property
    def _stages(self) -> list[Stage]:
        return stages_of(self.job.model, self.layout)

    @property
    def _parts(self) -> int:
        return self.layout.accumulate(self.job.batch)

    @cached_property
    def _profile(self) -> DeviceProfile:
        profile = self.job.machines.profile
        return profile if self.layout.precision == "mixed" else profile.in_float32()

    # ---- passes through a chunk

    @cached_property
    def _passes(self) -> list[list[Passes]]:
        """By stage and chunk."""
        return [[self._passes_of(chunk) for chunk in stage] for stage in self._stages]

    def _passes_of(self, chunk: Chunk) -> Passes:
        """The processor starts kernels while the GPU computes earlier ones, so the slower of the two sets the pace."""
        longer = self._profile.backward_to_forward * self.job.model.backward
        compute, tensor, launch, calls = self._forward(chunk)
        again = self._forward(chunk.body) if self.layout.recompute == "full" else (0.0, 0.0, 0.0, 0.0)
        back_compute, back_tensor = longer * compute + again[0], tensor + again[1]
        return Passes(
            forward=max(compute + tensor, launch + calls),
            backward=max(back_compute + back_tensor, longer * launch + calls + again[2] + again[3]),
            compute=compute + back_compute,
            tensor=tensor + back_tensor,
        )

    def _forward(self, chunk: Chunk) -> tuple[float, float, float, float]:
        """Seconds of the GPU to compute and to communicate, and of the processor to start each of the two."""
        layout, profile, fabric = self.layout, self._profile, self.job.machines.fabric
        sample, work = layout.micro_batch * layout.itemsize, chunk.work
        tensor = sum(n * fabric.gather_seconds(layout.tensor, 1, size * sample) for size, n in chunk.exchanges.items())
        if not profile.gpu:
            flops = sum(block.flops / (layout.tensor if block.exchanges else 1) for block in chunk.blocks)
            overhead = profile.overhead_seconds * len(chunk.blocks) / len(self.job.model.blocks)
            compute = flops * layout.micro_batch / profile.flops_per_second + overhead * (1 - profile.backward_share)
            return compute, tensor, 0.0, 0.0
        calls = sum(chunk.exchanges.values()) * profile.gpu.efficiency.call_seconds
        return profile.kernel_seconds(work, layout.micro_batch), tensor, profile.launch_seconds(work), calls

    def _update(self, stage: Stage) -> float:
        """Seconds of the optimizer, which reads the gradient, and reads and writes the weights and its state."""
        layout = self.layout
        own = sum(chunk.parameters for chunk in stage) / (layout.data if layout.sharded else 1)
        state = 4 * (self.job.moments + (layout.precision == "mixed"))
        return self._profile.vector_ns(own * (3 * layout.itemsize + 2 * state)) / 1e9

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
        durations = [
            [(factor * one.forward, factor * one.backward) for one in own]
            for own, factor in zip(self._passes, factors, strict=True)
        ]
        updates = [factor * self._update(stage) for stage, factor in zip(self._stages, factors, strict=True)]
        if len(durations) == 1:
            ((forward, backward),) = durations[0]
            alone = self._parts * (forward + backward) + updates[0]
            return alone, max(alone, self._without_pipeline(forward, backward) + updates[0])
        ends = pipeline_ends(self.layout.schedule, self._parts, durations, self._links())
        queued = max(0.0, self._busiest_link - max(ends))
        ends = [end + queued for end in ends]
        alone = max(end + update for end, update in zip(ends, updates, strict=True))
        if tied := self._tied(0) * self.layout.itemsize:
            link = self._link(0, len(ends) - 1)
            ends[0] = ends[-1] = max(ends[0], ends[-1]) + link.latency + tied / link.bandwidth
        averages = [sum(sum(self._averages(chunk)) for chunk in stage) for stage in self._stages]
        return alone, max(map(sum, zip(ends, averages, updates, strict=True)))

    def _averages(self, chunk: Chunk) -> list[float]:
        """For each block, the seconds of an all-reduce among the copies, or of a reduce-scatter and an all-gather."""
        layout, fabric = self.layout, self.job.machines.fabric
        seconds, phases = (fabric.gather_seconds, 2) if layout.sharded else (fabric.all_reduce_seconds, 1)
        numbers = [block.parameters for block in chunk.blocks] if layout.sharded else chunk.buckets
        sizes = [each * layout.itemsize for each in numbers]
        times = {size: phases * seconds(layout.data, layout.data_stride, size) for size in set(sizes) if size}
        return [times.get(size, 0.0) for size in sizes]

    def _without_pipeline(self, forward: float, backward: float) -> float:
        """Seconds until the gradients are averaged, from those of a micro-batch's two passes."""
        ((chunk,),), parts, zero = self._stages, self._parts, self.layout.sharded
        averages = self._averages(chunk)
        if zero == 1 or (zero == 0 and self.layout.tensor > 1):  # after the last backward pass
            return parts * (forward + backward) + sum(averages)
        gathers = [seconds / 2 for seconds in averages]
        total = sum(block.flops for block in chunk.blocks)
        shares = [block.flops / total if total else 1 / len(gathers) for block in chunk.blocks]
        forwards, backwards = [forward * share for share in shares], [backward * share for share in reversed(shares)]
        back, nothing = gathers[::-1], [0.0] * len(gathers)
        if zero == 0:  # during the last backward pass
            averaged = _overlapped(backwards, nothing, averages[::-1])
            return parts * (forward + backward) - backward + averaged
        gathering = _overlapped(forwards, gathers, nothing)
        if zero == 2:
            return gathering + (parts - 1) * forward + parts * _overlapped(backwards, nothing, back)
        return parts * (gathering + _overlapped(backwards, [0.0, *back[1:]], back))  # the last block is still there

    def _tied(self, stage: int) -> float:
        """The numbers of a gradient that a stage exchanges with another one."""
        stages = self.layout.pipeline
        return tied_share(self.job.model, self.layout.tensor) if stages > 1 and stage in (0, stages - 1) else 0.0

    def _link(self, stage: int, other: int) -> Way:
        stride = self.layout.pipeline_stride
        return self.job.machines.fabric.between(stage * stride, other * stride, stride)

    @cached_property
    def _busiest_link(self) -> float:
        """The least seconds of a pipeline whose hosts send activations onwards and gradients back over one link.

        The first micro-batch must reach that link, and the gradient of the last one must come back from it.
        """
        layout, machines = self.layout, self.job.machines
        sample = layout.micro_batch * layout.itemsize
        sizes = [sum(one.blocks[-1].outputs for one in stage if not one.has_loss) * sample for stage in self._stages]
        mesh = Layout(data=layout.data, tensor=layout.tensor, pipeline=layout.pipeline, outer=layout.outer)
        forward = [own[0].forward + links[0][0] for own, links in zip(self._passes, self._links(), strict=True)]
        backward = [own[0].backward + links[0][0] for own, links in zip(self._passes, self._links(), strict=True)]
        bounds = [0.0]
        for load in _loads(machines, mesh):
            seconds = {stage: each * sizes[stage] for stage, each in load if sizes[stage]}
            first = min(seconds, default=0)
            bounds.append(sum(forward[:first]) + self._parts * sum(seconds.values()) + sum(backward[:first]))
        return max(bounds)

    def _links(self) -> list[list[tuple[float, float]]]:
        """By stage and chunk: how long its outputs occupy the link to the next stage, and the latency."""
        layout, found = self.layout, []
        for number, stage in enumerate(self._stages):
            link = self._link(number, (number + 1) % layout.pipeline)
            sizes = [chunk.blocks[-1].outputs * layout.micro_batch * layout.itemsize for chunk in stage]
            found.append([(size / link.bandwidth, link.latency) for size in sizes])
        return found


@lru_cache(maxsize=64)
def _loads(machines: Machines, mesh: Layout) -> set[tuple[tuple[int, float], ...]]:
    """For the link of each GPU, host and site, by stage: its seconds for each byte between that stage and the next."""
    fabric, stride = machines.fabric, mesh.pipeline_stride
    loads = defaultdict[tuple[Tier, int], dict[int, float]](dict)
    for rank in range(machines.size):
        stage = rank // stride % mesh.pipeline
        following = rank + ((stage + 1) % mesh.pipeline - stage) * stride
        for tier, unit in (*fabric.exits(rank, following), *fabric.exits(following, rank)):
            load = loads[tier, unit]
            load[stage] = load.get(stage, 0.0) + fabric.wire(tier, 1)
    return {tuple(sorted(load.items())) for load in loads.values()}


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


Pairs = Sequence[Sequence[tuple[float, float]]]
"""two times for each stage and each of its chunks"""


def pipeline_ends(schedule: PipelineSchedule, parts: int, passes: Pairs, links: Pairs) -> list[float]:
    """When each stage has done its passes of so many micro-batches.

    ``passes``: seconds forward and backward. ``links``: seconds on the link to the next stage, and its latency.
    A full pipeline repeats itself after as many micro-batches as it has stages, so two short steps give a long one.
    """
    stages = len(passes)
    few = 2 * stages + parts % stages
    if parts <= few + stages:
        return _simulate(schedule, parts, passes, links)
    short, longer = (_simulate(schedule, count, passes, links) for count in (few, few + stages))
    busiest = stages * max(sum(map(sum, own)) for own in passes)
    period = max(busiest, longer[0] - short[0])
    return [end + period * ((parts - few) // stages - 1) for end in longer]


def _simulate(schedule: PipelineSchedule, parts: int, passes: Pairs, links: Pairs) -> list[float]:
    stages = len(passes)
    last = stages * schedule.chunks - 1
    now, free = [0.0] * stages, {"F": [0.0] * stages, "B": [0.0] * stages}  # of each stage, and of the link after it
    arrived: dict[tuple[str, int, int], float] = {}
    for stage, (kind, part, chunk) in _order(schedule, stages, parts):
        place = chunk * stages + stage
        end = now[stage] = max(now[stage], arrived.pop((kind, part, place), 0.0)) + passes[stage][chunk][kind == "B"]
        to = place + 1 if kind == "F" else place - 1
        if 0 <= to <= last:
            own, link = divmod(min(place, to), stages)
            seconds, latency = links[link][own]
            free[kind][link] = max(free[kind][link], end) + seconds
            arrived[kind, part, to] = free[kind][link] + latency
    return now


@lru_cache(maxsize=64)
def _order(schedule: PipelineSchedule, stages: int, parts: int) -> list[tuple[int, Move]]:
    """The moves of all stages in one order, in which each comes after the one whose result it needs."""
    left = [list(schedule.moves(stage, stages, parts))[::-1] for stage in range(stages)]
    last, done = stages * schedule.chunks - 1, set[tuple[str, int, int]]()
    order: list[tuple[int, Move]] = []
    while any(left):
        before = len(order)
        for stage, moves in enumerate(left):
            while moves:
                kind, part, chunk = moves[-1]
                place = chunk * stages + stage
                source = place - 1 if kind == "F" else place + 1
                if 0 <= source <= last and (kind, part, source) not in done:
                    break
                done.add((kind, part, place))
                order.append((stage, moves.pop()))
        assert len(order) > before, f"the stages of {schedule} wait for each other"
    return order
