"""The passes and messages of one pipeline, on the clock and the network of the simulated cluster."""

from collections.abc import Hashable
from contextlib import suppress
from dataclasses import dataclass
from math import ceil
from typing import NamedTuple

from manyhands.clusters.simulated.clock import Clock, resumed
from manyhands.clusters.simulated.hardware.network import Channels, Flows, Network
from manyhands.strategies.pipeline_schedules import PipelineSchedule

SETTLED = 32
"""micro-batches, at least, after which the messages of a pipeline have found their rhythm"""


class PassCosts(NamedTuple):
    """What a micro-batch costs in a chunk."""

    forward: float
    """seconds"""
    backward: float
    """with recomputation"""
    outputs: float
    """bytes that go to the next chunk; as many come back"""
    compute: float = 0.0
    """the part of both passes in which the GPU computes"""
    tensor: float = 0.0
    """the part of both in which it communicates with those that split the same layers"""


@dataclass(frozen=True)
class StageChain:
    """Stage s is host s of the network. The schedule is 1F1B, perhaps interleaved."""

    schedule: PipelineSchedule
    loads: tuple[tuple[PassCosts, ...], ...]
    """by stage and chunk"""
    network: Network
    tied: float = 0.0
    """bytes of the gradient that the first and the last stage exchange at the end"""

    def ends(self, parts: int) -> list[float]:
        """The seconds until each stage has the gradient of so many micro-batches.

        A full pipeline repeats itself after as many micro-batches as it has stages, so a short step gives a long one.
        The pace is that of the first stage while it still starts new micro-batches.
        """
        stages = len(self.loads)
        watched = stages * ceil(SETTLED / stages)
        few = watched + stages * min(2, self.schedule.chunks) + parts % stages
        if parts <= few:
            return self.simulate(parts).ends
        short, first = self.simulate(few), watched // 2 // stages * stages
        each = (short.done[watched] - short.done[first]) / (watched - first)
        end = max(short.ends[0] + each * (parts - few), self.least(parts))
        return [end + own - short.ends[0] for own in short.ends]

    def simulate(self, parts: int) -> "PipelineStep":
        """Simulate a step of ``parts`` micro-batches with all its passes and messages."""
        step = PipelineStep(self, parts)
        step.run()
        return step

    def least(self, parts: int) -> float:
        """A lower bound on the end of the first stage, which needs no simulation.

        The first micro-batch must reach a stage or a link, which then works without a break, and the gradient of the
        last one must come back.
        """
        stages, links = len(self.loads), self.network.links
        ways, busy = [0.0], dict[int, tuple[int, float]]()  # to each place and back; by link, its first place and work
        for place in range(stages * self.schedule.chunks):
            here, there, load = place % stages, (place + 1) % stages, self.loads[place % stages][place // stages]
            ways.append(ways[-1] + load.forward + load.backward)
            if place + 1 == stages * self.schedule.chunks:
                break
            for route in (self.network.route(here, there), self.network.route(there, here)):
                times = {link: load.outputs / links[link].bandwidth for link in route}
                ways[-1] += max(times.values()) + sum(links[link].latency for link in route) / 1e9
                for link, seconds in times.items():
                    first, before = busy.get(link, (place, 0.0))
                    busy[link] = first, before + seconds
        computing = [sum(load.forward + load.backward for load in own) for own in self.loads]
        bounds = [ways[place] + parts * seconds for place, seconds in (*enumerate(computing), *busy.values())]
        if self.schedule.chunks == 1:  # a stage has only one micro-batch under way for each stage from there on
            bounds += [way + ceil(parts / (stages - s)) * (ways[-1] - way) for s, way in enumerate(ways[:-1])]
        return max(bounds)


class PipelineStep:
    """The stages follow their schedule, as those of `manyhands.strategies.pipeline` do."""

    def __init__(self, pipeline: StageChain, parts: int) -> None:
        self._pipeline, self._count = pipeline, len(pipeline.loads)
        self._clock = Clock()
        self._channels = Channels(Flows(pipeline.network, self._clock), range(self._count))
        self._stages = [self._stage(stage, parts) for stage in range(self._count)]
        self._arrived: set[Hashable] = set()
        self._awaited: dict[int, Hashable] = {}
        self.ends = [0.0] * self._count
        """by stage, the seconds until it has its gradient"""
        self.done: list[float] = []
        """by micro-batch, the seconds until its last backward pass has ended"""

    def run(self) -> None:
        for stage in range(self._count):
            self._resume(stage)
        self._clock.run()
        assert not self._awaited, f"the stages of {self._pipeline.schedule} wait for each other"

    async def _stage(self, stage: int, parts: int) -> None:
        pipeline, count = self._pipeline, self._count
        places = range(count * pipeline.schedule.chunks)
        for kind, part, chunk in pipeline.schedule.moves(stage, count, parts):
            place, way, load = chunk * count + stage, 1 if kind == "F" else -1, pipeline.loads[stage][chunk]
            if place - way in places:
                await self._receive(stage, (kind, part, place))
            seconds = load.forward if kind == "F" else load.backward
            self._clock.push(self._clock.now + round(seconds * 1e9), self._resume, stage)
            await resumed()
            if (to := place + way) in places:
                earlier = min(place, to)
                self._send(
                    stage, to % count, pipeline.loads[earlier % count][earlier // count].outputs, (kind, part, to)
                )
            elif kind == "B":
                self.done.append(self._clock.now / 1e9)
        if pipeline.tied and stage in (0, count - 1):
            self._send(stage, count - 1 - stage, pipeline.tied, ("tied", count - 1 - stage))
            await self._receive(stage, ("tied", stage))
        self.ends[stage] = self._clock.now / 1e9

    def _send(self, stage: int, to: int, size: float, message: Hashable) -> None:
        self._channels.send(stage, to, size, self._deliver, to, message)

    def _deliver(self, stage: int, message: Hashable) -> None:
        if self._awaited.get(stage) == message:
            del self._awaited[stage]
            self._resume(stage)
        else:
            self._arrived.add(message)

    async def _receive(self, stage: int, message: Hashable) -> None:
        if message not in self._arrived:
            self._awaited[stage] = message
            await resumed()

    def _resume(self, stage: int) -> None:
        with suppress(StopIteration):
            self._stages[stage].send(None)
