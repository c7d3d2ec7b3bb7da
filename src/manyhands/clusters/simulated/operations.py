"""Records what each node does in a short epoch, so that a report can compute times on other networks without Python.

What the nodes of a synchronous strategy do does not depend on time: they compute, send and receive in the same order on
every network. So a dry run notes these operations, and the script in the report, ``cluster.js``, plays
them with any bandwidth, latency and stragglers, by the same model as this package.

An epoch of many steps repeats itself. Two short epochs, of which the second has one cycle more, show what is repeated:

    short: head + tail        longer: head + body + tail        whole epoch: head + body · m + tail
"""

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from math import ceil, floor
from typing import Any, TypeVar

from torch import Tensor, nn

from manyhands.clusters.simulated.collective_calls import Vector, coded_buckets
from manyhands.clusters.simulated.dry_run import ModelInfo, dry_loop
from manyhands.clusters.simulated.hardware.costs import exchange
from manyhands.clusters.simulated.hardware.profile import BackendCosts, DeviceProfile
from manyhands.clusters.simulated.node import SimulatedNode
from manyhands.clusters.simulated.outline import Outline
from manyhands.clusters.simulated.overlap import overlaps
from manyhands.learner.loss import Contrast, Objective
from manyhands.learner.mesh import Axis
from manyhands.nodes.collectives import NATIVE, Collective, Native, RingAllReduce, Slices
from manyhands.nodes.message import Message
from manyhands.runs.files import check_operations, read_part
from manyhands.runs.folder import OPERATIONS, RunFolder
from manyhands.tasks.partition import Iid
from manyhands.tasks.rollouts import Actor
from manyhands.tasks.sampler import Batch
from manyhands.trainer.checks.checks import check_batches, check_strategy
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.heterogeneity import Even
from manyhands.trainer.options.networks import is_shared
from manyhands.trainer.options.overrides import ResumeOverrides
from manyhands.trainer.options.specification import Specification
from manyhands.updates.chunks import equal_parts
from manyhands.updates.compression import Uncompressed
from manyhands.updates.exchange import Started
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.user_code.own_code import in_one_line

WORKERS = (2, 4, 8, 16, 32)
"""the numbers of workers that are recorded, in addition to that of the run"""
MOST_WORKERS = 64
"""of a run that is recorded"""
MOST = 12_000
"""operations that are kept for a number of workers, about 40 kB"""

Operation = list[Any]
"""What a node does, times in ns on a device of the profile and sizes in bytes:

``["compute", time, name]``: keep the processor busy; the name is that of a span in the trace.
``["send", to, size]``, ``["receive", from, any]``: a message; ``any`` is null unless the node takes the first message
from any node, and then says whether that has content. One without content, such as a request, may have to wait.
``["ask", [from, …]]``: let the next message from each of these nodes travel while this one goes on.
``["mean", time, [[size, lead], …], how]``: compute, and average vectors with all workers. Each is ready ``lead`` before
the end of the computation. ``how`` is "native", "ring", "half" for one phase of a ring, "direct" for an all-gather
in one trip, "slices" for as many bytes in two trips, or the operations of each worker.
``["end"]``: wait until the cluster was evaluated.
"""
T = TypeVar("T")


class RecordingNode(SimulatedNode):
    """A node that notes its operations, after its strategy's own arithmetic before each of them."""

    operations: list[Operation]
    has_read_seed = False

    @property
    def seed(self) -> int:
        self.has_read_seed = True
        return self._seed

    @seed.setter
    def seed(self, seed: int) -> None:
        self._seed = seed

    def choose(
        self, candidates: Sequence[int], size: int, *purpose: int | str, shares: Sequence[float] | None = None
    ) -> list[int]:
        if size == len(candidates):  # chance decides nothing
            return list(candidates)
        return super().choose(candidates, size, *purpose, shares=shares)

    def _note(self, *operation: Any) -> None:
        self.operations.append(list(operation))
        if len(self.operations) * len(self.loop.nodes) > 3 * MOST:  # no part of it could be kept
            raise RunError("the nodes send too many messages")

    def _vector_work(self) -> int:
        before = self.account.ledger.compression
        work = super()._vector_work()
        packing = self.account.ledger.compression - before
        for duration, name in ((work - packing, "vector arithmetic"), (packing, "compression")):
            if duration:
                self._note("compute", duration, name)
        return work

    async def _communicate(self, nominal: int, name: str) -> None:
        self._note("compute", nominal, "message")
        await super()._communicate(nominal, name)

    async def _act(self, actor: Actor, number: int, pieces: int) -> int:
        taken = await super()._act(actor, number, pieces)
        self._note("compute", taken * self.loop.acting_ns(actor), "acting")
        return taken

    async def _gradient(self, batch: Batch) -> Tensor:
        self._note("compute", (await self._cluster()).nominal(len(batch))[0], "gradient")
        return await super()._gradient(batch)

    async def _overlapped_mean_gradient(self, batch: Batch) -> Tensor:
        loop = await self._cluster()
        whole, last = loop.nominal(len(batch))
        more = loop.overlap_ns(last)
        behind, width = (last + more) * loop.backward_share, (self.compressor.wire or self.weights).itemsize
        sizes, how = [size // 4 * width for size, _ in loop.buckets], "native"
        if coder := self.compressor.gradient_coder():
            (collective, sizes), how = coded_buckets(loop.buckets, coder, len(self.workers)), "direct"
            if isinstance(collective, Slices):
                sizes, how = list(map(collective.as_gathered, sizes)), "slices"
            more, behind = more + self._coding_ns(), behind + self._coding_ns()
        buckets = [[size, floor(behind * (1 - done))] for size, (_, done) in zip(sizes, loop.buckets, strict=True)]
        self._note("mean", whole + more, buckets, how)
        return await super()._overlapped_mean_gradient(batch)

    async def _pass(
        self, kind: str, layer: nn.Module, part: Batch, compute: Callable[[], Tensor | None], half: bool = False
    ) -> Tensor | None:
        start = (await self._cluster()).clock.now
        result = await super()._pass(kind, layer, part, compute, half)
        self._note("compute", self.loop.clock.now - start, self.model_part.stage.name_of(kind, layer, part.part))
        return result

    async def _train(self, batches: Sequence[Batch], objective: Objective, contrast: Contrast | None) -> bool:
        start = (await self._cluster()).clock.now
        done = await super()._train(batches, objective, contrast)
        self._note("compute", self.loop.clock.now - start, "local steps")
        return done

    async def send(self, to: int, *tensors: Tensor, tag: int = 0) -> None:
        await super().send(to, *tensors, tag=tag)
        self._note("send", to, sum([tensor.nbytes for tensor in tensors]))

    async def ask(self, sources: Iterable[int]) -> None:
        await self._cluster()
        self._note("ask", sources := list(sources))
        await super().ask(sources)

    async def _take(self, source: int | None, until: float | None = None) -> Message | None:
        place = len(self.operations)
        message = await super()._take(source, until)
        if message:
            has_content = bool(message.tensors) if source is None else None
            self.operations.insert(place, ["receive", message.source, has_content])
        return message

    async def all_reduce(self, tensor: Tensor, collective: Collective = NATIVE) -> Tensor:
        await self._cluster()
        if len(self.workers) > 1 and (self.loop.collapses or isinstance(collective, Native)):
            workers, size = len(self.workers), tensor.nbytes
            how: Any = "native"
            if isinstance(collective, RingAllReduce):  # in each step, some worker sends the longest part
                size, how = ceil(tensor.numel() / workers) * workers * tensor.element_size(), "ring"
            elif not isinstance(collective, Native):
                how = exchange(collective, workers, tensor.numel(), tensor.element_size())
            self._note("mean", 0, self._parts_of(size), how)
        return await super().all_reduce(tensor, collective)

    async def reduce_scatter(self, vector: Tensor) -> Tensor:
        part = await super().reduce_scatter(vector)
        self._note_half(ceil(vector.numel() / len(self.workers)) * vector.element_size())
        return part

    async def all_gather(self, tensor: Tensor, sizes: Sequence[int] | None = None) -> list[Tensor]:
        tensors = await super().all_gather(tensor, sizes)
        self._note_half(max([each.nbytes for each in tensors]))
        return tensors

    async def _all_combine(self, tensor: Tensor, combine: Callable[[Sequence[Tensor]], Tensor]) -> Tensor:
        result = await super()._all_combine(tensor, combine)
        self._note_half(tensor.nbytes)
        return result

    async def _all_to_all(self, rows: Tensor) -> Sequence[Tensor]:
        received = await super()._all_to_all(rows)
        self._note_half(rows[0].nbytes)
        return received

    def _note_half(self, part: int) -> None:
        """Note one phase of a ring, in which the longest part has so many bytes, unless its messages are noted."""
        if self.loop.collapses:
            self._note("mean", 0, self._parts_of(len(self.workers) * part), "half")

    def _parts_of(self, size: int) -> list[list[int]]:
        """The bytes and the lead of each part in which so many bytes travel."""
        return [list(part) for part in zip(equal_parts(size, len(self._leads)), self._leads, strict=True)]

    async def _add_up(self, tensor: Tensor, axis: Axis) -> Tensor:
        if len(self.setup.groups[axis]) > 1:
            await self._cluster()
            self._note("mean", 0, [[tensor.nbytes, 0]], "native")
        return await super()._add_up(tensor, axis)

    async def _add_up_positions(self, tensor: Tensor) -> Tensor:
        own = await super()._add_up_positions(tensor)
        self._note("mean", 0, [[tensor.nbytes, 0]], "half")
        return own

    async def _gather_positions(self, tensor: Tensor) -> Tensor:
        whole = await super()._gather_positions(tensor)
        self._note("mean", 0, [[whole.nbytes, 0]], "half")
        return whole

    async def _start(self, vector: Vector[T], name: str) -> Started[T]:
        raise RunError("the workers gather weights while they compute")

    async def _end_round(self) -> None:
        await self._cluster()
        if self.timeline.evaluates_after(self.completed):
            self._note("end")
        await super()._end_round()


def write_operations(
    folder: RunFolder, experiment: Experiment, model: ModelInfo, twins: Sequence[RunFolder] = ()
) -> None:
    """Write ``operations.json``. Only the report needs it, so it says what went wrong instead of failing the run.

    It is copied from one of the ``twins``, which differ only in their seed, if that makes no difference.
    """
    try:
        copied = None if _may_differ_from_twins(experiment) else _for_any_seed(twins)
        content = copied or record_operations(experiment, model)
    except Exception as error:
        content = {"unplayable": f"its operations could not be recorded ({in_one_line(error)})"}
    folder.write_bytes(OPERATIONS, json.dumps(content, separators=(",", ":")).encode())


def _for_any_seed(runs: Sequence[RunFolder]) -> dict[str, Any] | None:
    """The operations of the first of these runs that has some which do not depend on its seed."""
    contents = (read_part(run.path / OPERATIONS, check_operations, []) for run in runs)
    return next((content for content in contents if content and content.get("any_seed")), None)


def record_operations(experiment: Experiment, model: ModelInfo) -> dict[str, Any]:
    """The content of ``operations.json``: for several numbers of workers what each node does, and what messages cost.

    Or the reason why the run's times on other networks are not known without another run: ``{"unplayable": reason}``.
    """
    specification = experiment.specification
    if reason := _unplayable(specification):
        return {"unplayable": reason}
    size, found, runs = specification.size, {}, _DryRuns(model)
    profile = DeviceProfile.load(_steady(specification).profile)
    is_hidden = size == 1 or specification.strategy.unit != "epoch" or overlaps(experiment, profile)
    beginning = ResumeOverrides(overlaps=is_hidden)  # the short epochs here could lead to other kernels
    for workers in sorted({size, *WORKERS}) if size > 1 and not specification.faults else [size]:
        batch_size = specification.batch_size
        if specification.strategy.unit == "epoch":  # so that all together compute on as many samples as before
            batch_size, rest = divmod(size * batch_size, workers)
            if rest or not batch_size:
                continue
        try:
            there = replace(specification, workers=workers, batch_size=batch_size, cluster=_steady(specification))
            outline = Outline(
                there, experiment.task, model.learner.precision, counts_activations=False, beginning=beginning
            )
            outline.use_optimizer_of(experiment)
            check_strategy(outline)
            check_batches(outline)
            if workers not in (outline.mesh.copies, outline.mesh.pipeline, outline.mesh.tensor):
                raise UserError("groups of workers communicate among themselves")
            found[str(workers)] = {"batch": batch_size, **_record(outline, runs)}
        except (UserError, RunError) as error:
            if workers == size:
                return {"unplayable": str(error)}
            if workers > size and isinstance(error, RunError):  # it will not be less with more workers
                break
    return {
        "backend": _backend(profile.backend),
        "same_steps": _takes_same_steps(specification) and not (model.learner.buffers or experiment.task.acting),
        "any_seed": not (runs.have_read_seed or _may_differ_from_twins(experiment)),
        "workers": found,
    }


def _unplayable(specification: Specification) -> str:
    """Why the operations alone do not give the time of a run; empty if they do."""
    cluster, strategy = specification.cluster.require(Simulated), specification.strategy
    if strategy.order_matters or "poll" in strategy.needs:
        return "the speed of each node changes what the model learns"
    if not type(strategy).__module__.startswith("manyhands."):  # it may print, or count how often it is called
        return "your own code runs only to train"
    if specification.size > MOST_WORKERS:
        return f"there are more than {MOST_WORKERS} workers"
    if cluster.jitter or cluster.cpus or DeviceProfile.load(cluster.profile).speed_spread:
        return "the computing times are random"
    if cluster.racks > 1 or not (isinstance(cluster.links, Even) and isinstance(cluster.speeds, Even)):
        return "the cluster has racks, or nodes or links of different speeds"
    if is_shared(cluster.bandwidth):
        return "the nodes share one channel"
    return ""


def _may_differ_from_twins(experiment: Experiment) -> bool:
    """Whether a run with another seed may have other operations, even if no node reads the seed."""
    specification, task = experiment.specification, experiment.task
    has_sampler = task.loader and task.loader.digest
    draws_sample_counts = type(specification.partition) is not Iid or has_sampler or task.acting
    chooses_by_itself = specification.precision == "auto" or experiment.beginning.statistics
    return bool(draws_sample_counts or specification.faults or chooses_by_itself)


def _takes_same_steps(specification: Specification) -> bool:
    """Whether another number of workers with the same joint batch would learn the same, step by step."""
    plain = isinstance(specification.partition, Iid) and isinstance(specification.strategy.compression, Uncompressed)
    return specification.strategy.averages_gradients and plain and not specification.faults


def _steady(specification: Specification) -> Simulated:
    return replace(specification.cluster.require(Simulated), slow=())


def _backend(backend: BackendCosts) -> dict[str, Any]:
    """What messages cost besides the network, times in ns."""
    return {
        "latency": round(backend.latency_seconds * 1e9),
        "ring": round(backend.message_seconds * 1e9),
        "native": round(backend.collective_seconds * 1e9),
        "processor": round(2 * backend.collective_processor_seconds * 1e9),
        "slowdown": backend.collective_slowdown,
        "efficiency": backend.efficiency,
        "rendezvous": backend.rendezvous,
    }


# ---- one number of workers


@dataclass
class _DryRuns:
    """Runs outlines of one model."""

    model: ModelInfo
    have_read_seed: bool = False

    def operations(self, outline: Outline) -> list[list[Operation]]:
        """The operations of each node, by rank."""
        loop = dry_loop(outline, self.model, lambda completed: None, kind=RecordingNode)
        recording = [node for node in loop.nodes if isinstance(node, RecordingNode)]
        for node in recording:
            node.operations = []
        try:
            loop.run()
        finally:  # a run that fails also decides what is written
            self.have_read_seed |= any(node.has_read_seed or not node.compressor.is_exact for node in recording)
        return [node.operations for node in recording]


def _record(outline: Outline, runs: _DryRuns) -> dict[str, Any]:
    """The operations of all nodes in an epoch or round, or in the whole training if these differ from each other.

    Raises RunError if that would be too much.
    """
    specification = outline.specification
    unit, steps = specification.strategy.unit, outline.plan.steps_per_epoch
    cycle = outline.cycle if unit == "epoch" else 1
    one, two = (_lasting(outline, count) for count in (1, 2))
    repeats = unit == "epoch" and 2 * cycle < steps
    if repeats:
        one, two = one.shortened(cycle), two.shortened(cycle)
    cohort = specification.strategy.cohort_size(specification.size)
    short = runs.operations(one)
    if cohort == specification.size and all(map(_follows, short, runs.operations(two))):
        if not repeats:
            return _pack([(own, [], []) for own in short], (steps, 0, steps) if unit == "epoch" else (1, 0, 1))
        longer = runs.operations(one.shortened(2 * cycle))
        parts = [_repeated(*pair) for pair in zip(short, longer, strict=True)]
        if None not in parts:
            return _pack([part for part in parts if part], steps=(cycle, cycle, steps))
    if specification.total * (steps if unit == "epoch" else 1) * cohort > MOST / 3:
        raise RunError(f"the nodes do something else in each {unit}")
    every = outline.inform(replace(outline, specification=replace(specification, evaluate_every=1)))
    return _pack([(own, [], []) for own in runs.operations(every)], steps=None)


def _follows(one: list[Operation], two: list[Operation]) -> bool:
    """Whether a node does the same in the second epoch or round as in the first."""
    return two == one + one[2 * len(one) - len(two) :]


def _lasting(outline: Outline, count: int) -> Outline:
    """A copy of an outline with ``count`` epochs or rounds."""
    specification = replace(outline.specification, epochs=None, rounds=None, warm_up=0.0, evaluate_every=1)
    if specification.strategy.unit == "epoch":
        specification = replace(specification, epochs=count)
    else:
        specification = replace(specification, rounds=count)
    return outline.inform(replace(outline, specification=specification))


def _repeated(
    short: list[Operation], long: list[Operation]
) -> tuple[list[Operation], list[Operation], list[Operation]] | None:
    """Head, body and tail, so that ``short`` is head + tail and ``long`` is head + body + tail; None if it is not."""
    more, same = len(long) - len(short), 0
    while same < len(short) and short[same] == long[same]:
        same += 1
    head, tail = short[:same], short[same:]
    return (head, long[same : same + more], tail) if more >= 0 and long[same + more :] == tail else None


def _pack(
    parts: Sequence[tuple[list[Operation], list[Operation], list[Operation]]], steps: tuple[int, int, int] | None
) -> dict[str, Any]:
    """Every operation and every program once, and numbers instead of them.

    ``steps``: in head and tail, in the body, and in a whole epoch; None if this is the whole training.
    """
    if sum(len(own) for part in parts for own in part) > MOST:
        raise RunError("the nodes send too many messages")
    operations: dict[str, int] = {}
    programs: dict[str, int] = {}
    nodes = []
    for part in parts:
        program = [
            [operations.setdefault(json.dumps(each, separators=(",", ":")), len(operations)) for each in own]
            for own in part
        ]
        nodes.append(programs.setdefault(json.dumps(program), len(programs)))
    return {
        "steps": steps,
        "operations": list(map(json.loads, operations)),
        "programs": list(map(json.loads, programs)),
        "nodes": nodes,
    }
