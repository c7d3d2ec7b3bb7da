"""Finds the fastest layouts of a job.

Each mesh and stage of ZeRO gets one plan: the fastest of its micro-batches, recomputation, precision, schedules and
orders of ranks that fits. A layout is skipped only if a lower bound shows that it is slower than that, or `HOPELESS`.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import product
from math import inf, isqrt
from typing import Any, NamedTuple

from manyhands.advice.plan.commands import why_not_train
from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.layout import ParallelLayout
from manyhands.advice.plan.memory import memory_of, needs_of
from manyhands.advice.plan.step import StepModel, StepTime
from manyhands.utils.errors import UserError

LONGEST = 64
"""most stages of a pipeline that are searched"""
CHUNKS = (1, 2, 4)
WORTH = 0.97
"""a layout that ``manyhands train`` cannot run is kept only if it takes less than this share of its twin's time"""
HOPELESS = 2.0
"""if a mesh takes at least so many times as long as the best plan, only its most promising layout is simulated"""
TIGHT = 0.8
"""share of the memory above which many published runs ran out of it, although they were predicted to fit"""
PRICE_OF_ROOM = 1.5
"""how many times as long a plan may take to replace one whose memory is `TIGHT`"""
SIMPLER = 1.05
"""how many times as fast a layout must be to replace a simpler one: DDP, and then FSDP, which need only PyTorch"""
_TUNED = ("micro_batch", "recompute")
Fields = Mapping[str, Any]
"""some fields of a `ParallelLayout`"""


@dataclass(frozen=True)
class PredictedPlan:
    """A layout with its predictions."""

    layout: ParallelLayout
    time: StepTime
    memory: Mapping[str, float]
    """bytes of the fullest GPU, by kind"""
    fits: bool
    offloaded: float = 0.0
    """bytes of a strategy's state that each GPU keeps in its host's memory"""
    takes_turns: bool = False
    """whether the stages of its pipeline compute one after another"""

    @classmethod
    def of(cls, job: TrainingJob, layout: ParallelLayout) -> "PredictedPlan":
        memory = memory_of(job, layout)
        return cls(layout, StepModel(job, layout).time(), memory, sum(memory.values()) <= job.machines.memory)

    @property
    def seconds(self) -> float:
        return self.time.seconds

    @property
    def needs(self) -> float:
        return sum(self.memory.values())


class SearchResult(NamedTuple):
    plans: Sequence[PredictedPlan]
    """those that fit, then the others; the fastest first"""
    refused: Sequence[tuple[ParallelLayout, str]]
    """the meshes that are impossible, with the reason"""


def search(job: TrainingJob, show: Callable[[float], object] = lambda share: None) -> SearchResult:
    """The best plan of each mesh. ``show`` gets the share that is done. Raises UserError if there is none."""
    (meshes, refused), size = meshes_of(job), job.machines.size
    if not meshes or (job.batch % size and size % job.batch):
        near = " or ".join(f"{count * size:,}" for count in (job.batch // size, job.batch // size + 1) if count)
        fewer = f", or fewer copies of the model, as in --layout {_text(meshes[0])}" if meshes else ""
        raise UserError(f"--batch {job.batch:,} cannot be divided among {size:,} GPUs: use {near}{fewer}")
    plans: list[PredictedPlan] = []
    for number, mesh in enumerate(sorted(meshes, key=lambda mesh: mesh.pipeline)):  # long pipelines take longest
        show(number / len(meshes))
        hopeless = HOPELESS * min((plan.seconds for plan in plans if plan.fits), default=inf)
        for zero in _stages_of_zero(mesh):
            plans += _plans(job, _fields(mesh) | {"zero": zero}, hopeless)
    return SearchResult(sorted(plans, key=lambda plan: (not plan.fits, plan.seconds)), refused)


def best_with(job: TrainingJob, fields: Fields) -> PredictedPlan:
    """The fastest layout with these fields that fits, or else the smallest. They include the mesh and ZeRO."""
    return _plans(job, fields)[-1]


def tuned(job: TrainingJob, layout: ParallelLayout) -> PredictedPlan:
    """The plan for a layout after its micro-batches and recomputation are tuned."""
    return best_with(job, {key: value for key, value in asdict(layout).items() if key not in _TUNED})


def with_room(job: TrainingJob, plans: Sequence[PredictedPlan]) -> PredictedPlan | None:
    """The fastest plan like these whose memory is not `TIGHT`; None if there is none. They are in the order of time."""
    smaller, best = replace(job, machines=replace(job.machines, memory=TIGHT * job.machines.memory)), None
    for plan in plans:
        if not plan.fits or (best and best.seconds <= plan.seconds):
            break
        found = plan if plan.needs <= smaller.machines.memory else tuned(smaller, plan.layout)
        if found.fits and (not best or found.seconds < best.seconds):
            best = found
    return best


def advisable(job: TrainingJob, plans: Sequence[PredictedPlan]) -> PredictedPlan:
    """The fastest plan that leaves room in the memory, unless that is much slower than the fastest of all."""
    roomy = with_room(job, plans)
    return roomy if roomy and roomy.seconds <= PRICE_OF_ROOM * plans[0].seconds else plans[0]


def simplest(job: TrainingJob, plan: PredictedPlan) -> PredictedPlan:
    """DDP or else FSDP in place of a plan, if that is about as fast, and its memory is no more `TIGHT`."""
    size, room = job.machines.size, TIGHT * job.machines.memory
    if job.batch % size:
        return plan
    if plan.needs <= room:
        job = replace(job, machines=replace(job.machines, memory=room))
    for zero in (0, 3):
        if (plan.layout.data, plan.layout.sharded) == (size, zero):
            break
        other = best_with(job, {"data": size, "tensor": 1, "pipeline": 1, "zero": zero})
        loses_command = why_not_train(job, other.layout) and not why_not_train(job, plan.layout)
        if other.fits and other.seconds <= SIMPLER * plan.seconds and not loses_command:
            return other
    return plan


def plain_ddp(job: TrainingJob) -> PredictedPlan | None:
    """A whole copy at each GPU; None if the batch cannot be divided among them."""
    size = job.machines.size
    return None if job.batch % size else best_with(job, _fields(ParallelLayout(data=size)) | {"zero": 0})


def fastest(job: TrainingJob, layouts: Iterable[ParallelLayout], hopeless: float = inf) -> PredictedPlan:
    """The plan for the fastest of the layouts, of which there must be at least one.

    This simulates the most promising layout, and then only those that could beat both it and ``hopeless``.
    """
    bounds = {layout: StepModel(job, layout).least_seconds for layout in layouts}
    first, *others = sorted(bounds, key=bounds.__getitem__)
    best = PredictedPlan.of(job, first)
    for layout in others:
        if bounds[layout] >= min(best.seconds, hopeless):
            break
        best = min(best, PredictedPlan.of(job, layout), key=lambda plan: plan.seconds)
    return best


def _plans(job: TrainingJob, fields: Fields, hopeless: float = inf) -> list[PredictedPlan]:
    """The best layout with these fields that ``manyhands train`` can run, and last any that is clearly better."""
    layouts = list(_variants(job, fields))
    own = _best(job, [layout for layout in layouts if not why_not_train(job, layout)], hopeless)
    other = _best(job, [layout for layout in layouts if why_not_train(job, layout)], hopeless)
    if own and other and not (other.fits and (not own.fits or other.seconds < WORTH * own.seconds)):
        return [own]
    return [plan for plan in (own, other) if plan]


def _best(job: TrainingJob, layouts: Sequence[ParallelLayout], hopeless: float) -> PredictedPlan | None:
    needs = {layout: needs_of(job, layout) for layout in layouts}
    fitting = [layout for layout in layouts if needs[layout] <= job.machines.memory]
    if not layouts:
        return None
    if not fitting:
        return PredictedPlan.of(job, min(layouts, key=lambda one: (one.precision != "mixed", needs[one])))
    mixed = [layout for layout in fitting if layout.precision == "mixed"]  # float32 is never faster
    needless = {replace(layout, recompute="full") for layout in fitting if layout.recompute == "none"}
    return fastest(job, [layout for layout in mixed or fitting if layout not in needless], hopeless)


def _variants(job: TrainingJob, fields: Fields) -> Iterator[ParallelLayout]:
    data, stages, machines = fields["data"], fields["pipeline"], job.machines
    precisions = ("mixed", "fp32") if job.software.weights == "fp32" else ("mixed",)
    choices: dict[str, Sequence[Any]] = {
        "micro_batch": divisors(job.batch // data),
        "recompute": ("none", "full"),
        "precision": precisions if machines.profile.gpu else ("fp32",),
        "chunks": [count for count in CHUNKS if count == 1 or 1 < stages <= (len(job.model.blocks) - 2) / count],
        "outer": ("data", "pipeline") if min(data, stages, machines.hosts) > 1 else ("data",),
    }
    open_ = {name: values for name, values in choices.items() if name not in fields}
    for values in product(*open_.values()):
        layout = ParallelLayout(**fields, **dict(zip(open_, values, strict=True)))
        if layout.chunks == 1 or "chunks" in fields or layout.accumulate(job.batch) % stages == 0:  # as in Megatron-LM
            yield layout


def meshes_of(job: TrainingJob) -> tuple[list[ParallelLayout], list[tuple[ParallelLayout, str]]]:
    """The possible ways to arrange the GPUs, and the others with the reason."""
    size, possible, refused = job.machines.size, [], []
    for tensor in divisors(size):
        for pipeline in divisors(size // tensor):
            mesh = ParallelLayout(data=size // (tensor * pipeline), tensor=tensor, pipeline=pipeline)
            try:
                job.check(tensor, pipeline)
                if pipeline > LONGEST:
                    raise UserError(f"pipelines of more than {LONGEST} stages need --layout")
                if job.batch % mesh.data:
                    raise UserError("the batch cannot be divided among so many copies")
                possible.append(mesh)
            except UserError as error:
                refused.append((mesh, str(error)))
    return possible, refused


def _fields(mesh: ParallelLayout) -> dict[str, Any]:
    return {"data": mesh.data, "tensor": mesh.tensor, "pipeline": mesh.pipeline}


def _text(mesh: ParallelLayout) -> str:
    return ",".join(f"{axis}={size}" for axis, size in _fields(mesh).items() if size > 1)


def _stages_of_zero(mesh: ParallelLayout) -> list[int]:
    """The stages of ZeRO that differ from each other on this mesh."""
    return sorted({replace(mesh, zero=zero).sharded for zero in (0, 1, 2, 3)})


def divisors(number: int) -> list[int]:
    small = [each for each in range(1, isqrt(number) + 1) if number % each == 0]
    return sorted({*small, *(number // each for each in small)})
