"""The answer of ``manyhands plan`` as JSON: the content of ``plan.json``, from which tables and charts are made."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from math import inf, isfinite

from manyhands.advice.plan import commands
from manyhands.advice.plan.alternatives import SmallerCluster, on_fewer_gpus
from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.layout import ParallelLayout
from manyhands.advice.plan.machines import Machines
from manyhands.advice.plan.memory import needs_of
from manyhands.advice.plan.methods import StrategyPlan
from manyhands.advice.plan.search import TIGHT, PredictedPlan, SearchResult, fastest, tuned, with_room
from manyhands.advice.plan.step import StepModel
from manyhands.advice.plan.uncertainty import range_of
from manyhands.strategies import AllReduce, Strategy
from manyhands.studies.networks import NetworkKind
from manyhands.trainer.specification import usual_optimizer
from manyhands.updates.compression import Uncompressed
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.units import bytes_per_second

LIMITS = {
    "launch": "launches",
    "tensor": "TP traffic",
    "pipeline": "PP waits",
    "data": "DP traffic",
    "stragglers": "stragglers",
}
"""by the field of `StepTime`, what limits a plan that loses most of its time there"""
NOTICEABLE = 0.15
"""share of a step below which all losses together do not count as a limit"""
RATES = (0.1, 0.3, 1, 3, 10, 30, 100, 400, 1600, 3200)
"""Gbit/s of the chart"""
SHORT, SHORT_INTERLEAVED = 16, 7
"""most stages of a pipeline that is simulated again for each of these rates; longer ones would take too long"""
NO_WEIGHTS = "adapters need pretrained weights; plan a task, such as DATA/hf:MODEL:dtype=bfloat16"
NO_TASK = "it has no built-in model like this; plan a task, such as DATA/hf:MODEL or FILE.py:NAME"


@dataclass(frozen=True, kw_only=True)
class PlanAnswer:
    job: TrainingJob
    ranking: SearchResult
    ddp: PredictedPlan | None
    """None if the batch cannot be divided among all GPUs"""
    methods: Sequence[StrategyPlan] = ()
    not_predicted: Sequence[tuple[Strategy, str]] = ()
    tokens: float | None = None
    """of the whole training; samples if the model has no tokens"""
    price: float | None = None
    """of a GPU for an hour"""
    searched: bool = False
    """whether the user has left the layout open: then parts of the cluster are searched too"""

    def to_json(self) -> Json:
        model, plans = self.job.model, self.ranking.plans
        precision = self._advised.layout.precision
        fewer = on_fewer_gpus(self.job, self._advised.seconds) if self.searched else []
        return {
            "model": {
                "name": model.name,
                "parameters": model.parameters,
                "context": model.tokens,
                "task": model.task,
                "traced": model.traced,
                "trained": round(model.trained),
                "lora": str(model.lora) if model.lora else None,
                "experts": model.has_experts,
                "convolutions": bool(model.work.images),
            },
            "software": asdict(self.job.software) | {"memory_format": self.job.memory_format(precision)},
            "optimizer": _optimizer(self.job),
            "cluster": _cluster(self.job.machines),
            "batch": self.job.batch,
            "tokens": self.tokens,
            "price": self.price,
            "plans": [self._plan(plan) for plan in plans],
            "advised": self._plan(self._advised),
            "with_room": self._plan(self._with_room) if self._with_room else None,
            "ddp": self._plan(self.ddp) if self.ddp else None,
            "fewer": [self._smaller(one) for one in sorted(fewer, key=lambda one: one.plan.seconds)],
            "methods": [self._method(method) for method in sorted(self.methods, key=lambda one: one.plan.seconds)],
            "impossible": [{"name": mesh.name, "why": why} for mesh, why in self.ranking.refused],
            "not_predicted": [{"name": str(strategy), "why": why} for strategy, why in self.not_predicted],
        }

    @cached_property
    def _with_room(self) -> PredictedPlan | None:
        plans = self.ranking.plans
        return with_room(self.job, plans) if self._is_tight(plans[0]) else None

    @property
    def _advised(self) -> PredictedPlan:
        """The only plan that was asked for, or else the fastest that leaves room in the memory, if any does."""
        first, *others = self.ranking.plans
        has_choice = bool(others) or self.searched
        if has_choice and self._with_room:
            return self._with_room
        return first

    def _is_tight(self, plan: PredictedPlan) -> bool:
        return plan.fits and plan.needs > TIGHT * self.job.machines.memory

    def _smaller(self, part: SmallerCluster) -> Json:
        return replace(self, job=part.job)._plan(part.plan) | {"cluster": _cluster(part.job.machines)}

    def _in_train(self, plan: PredictedPlan) -> Json:
        """The time and memory of its command. No time is known where Gloo carries the messages of GPUs."""
        job, layout = self.job.in_train, plan.layout
        seconds = None if commands.uses_gloo(job, layout) else StepModel(job, layout).time().seconds
        needs = needs_of(job, layout)
        return {"seconds": seconds, "memory": round(needs), "tight": needs > TIGHT * job.machines.memory}

    def _plan(self, plan: PredictedPlan) -> Json:
        job, layout = self.job, plan.layout
        command, no_task = commands.train_command(job, layout), NO_WEIGHTS if job.model.lora else NO_TASK
        others = {
            "accelerate": commands.accelerate_settings(job, layout),
            "torchtitan": commands.torchtitan_settings(job, layout),
        }
        return self._figures(plan) | {
            "bytes_sent": round(StepModel(job, layout).bytes_sent),
            "train": command,
            "in_train": self._in_train(plan) if command else None,
            "why_not_train": commands.why_not_train(job, layout) or (None if job.model.task else no_task),
            **{name: settings.words if settings else None for name, settings in others.items()},
            "remarks": {name: settings.remarks for name, settings in others.items() if settings},
        }

    def _method(self, method: StrategyPlan) -> Json:
        strategy, layout = method.strategy, method.plan.layout
        compresses = strategy.averages_gradients and not isinstance(strategy.compression, Uncompressed)
        name = layout.name_with(strategy.compression.name if compresses else strategy.name)
        command = commands.train_command(self.job, layout, strategy)
        kept = method.plan.needs - needs_of(self.job, layout)
        return self._figures(method.plan) | {
            "name": name,
            "strategy": str(strategy),
            "train": command if needs_of(self.job.in_train, layout) + kept <= self.job.machines.memory else None,
            "gloo": commands.uses_gloo(self.job, layout, strategy),
        }

    def _figures(self, plan: PredictedPlan) -> Json:
        job, layout, seconds, gpu = self.job, plan.layout, plan.seconds, self.job.machines.profile.gpu
        (low, high), samples = range_of(job, plan), job.batch / seconds
        days = self.tokens / (job.model.tokens or 1) / samples / 86_400 if self.tokens else None
        losses = {kind: getattr(plan.time, kind) for kind in LIMITS}
        worst = max(losses, key=losses.__getitem__)
        return {
            "name": layout.name,
            "layout": str(layout),
            **asdict(layout),
            "accumulate": layout.accumulate(job.batch),
            "seconds": seconds,
            "low": low,
            "high": high,
            "seconds_by_kind": plan.time._asdict(),
            "limit": LIMITS[worst] if sum(losses.values()) > NOTICEABLE * seconds else "compute",
            "samples_per_second": samples,
            "tokens_per_second": samples * job.model.tokens if job.model.tokens else None,
            "mfu": samples * job.model.flops / job.machines.size / gpu.peak if gpu else None,
            "memory": round(plan.needs),
            "memory_by_kind": {kind: round(size) for kind, size in plan.memory.items()},
            "fits": plan.fits,
            "tight": self._is_tight(plan),
            "days": days,
            "cost": days * 24 * job.machines.size * self.price if days and self.price is not None else None,
        }

    def by_bandwidth(self) -> list[Json]:
        """At rates of the outermost links, the job's among them: the fastest plan, the advised one, and plain DDP."""
        fitting = [plan for plan in (self._advised, *self.ranking.plans, self.ddp) if plan and plan.fits]
        if self.job.machines.size == 1 or not self.ranking.plans[0].fits:
            return []
        own, ddp = _rate_of(self.job.machines), self.ddp.layout if self.ddp and self.ddp.fits else None
        rows = []
        for rate in sorted({own, *(round(rate * 1e9) for rate in RATES)}):
            job = replace(self.job, machines=_at_rate(self.job.machines, f"{rate}bit/s"))
            seconds = {plan.layout: plan.seconds for plan in fitting} if rate == own else _seconds(job, fitting)
            best, plain = min(seconds, key=seconds.__getitem__), tuned(job, ddp) if ddp else None
            times = {"best": seconds[best], "advised": seconds[fitting[0].layout], "ddp": plain and plain.seconds}
            bounds = [key for key, one in (("best", best), ("advised", fitting[0].layout)) if _is_long(one)]
            row = {"bits_per_second": rate, "name": best.name, "layout": str(best), **times}
            rows.append(row | {"own": rate == own, "at_least": [] if rate == own else bounds})
        return rows


def _seconds(job: TrainingJob, plans: Sequence[PredictedPlan]) -> dict[ParallelLayout, float]:
    """The seconds of a step in a job with other links, for the first plan and for those that could be the fastest.

    Without a pipeline, micro-batches and recomputation are chosen again. Long pipelines get a lower bound.
    """
    first, layouts = plans[0].layout, dict.fromkeys(turned for plan in plans for turned in _orders(plan.layout))
    found = [tuned(job, layout) for layout in layouts if layout.pipeline == 1]
    found += [] if _is_long(first) else [PredictedPlan.of(job, first)]
    if short := [layout for layout in layouts if layout.pipeline > 1 and not _is_long(layout)]:
        found.append(fastest(job, short, min((plan.seconds for plan in found), default=inf)))
    bounds = {layout: StepModel(job, layout).least_seconds for layout in layouts if _is_long(layout)}
    return {plan.layout: plan.seconds for plan in found} | bounds


def _is_long(layout: ParallelLayout) -> bool:
    return layout.pipeline > (SHORT_INTERLEAVED if layout.chunks > 1 else SHORT)


def _orders(layout: ParallelLayout) -> Iterator[ParallelLayout]:
    yield layout
    if min(layout.data, layout.pipeline) > 1:
        yield replace(layout, outer="pipeline" if layout.outer == "data" else "data")


def _rate_of(machines: Machines) -> int:
    """Bits/s of the outermost links."""
    between = machines.uplink or (machines.network if machines.hosts > 1 else None)
    return round(8 * bytes_per_second(between.bandwidth if between else machines.inside))


def _at_rate(machines: Machines, rate: str) -> Machines:
    if machines.uplink:
        return replace(machines, uplink=NetworkKind(rate, rate, machines.uplink.latency))
    if machines.hosts > 1:
        return replace(machines, network=NetworkKind(rate, rate, machines.network.latency))
    return replace(machines, inside=rate)


def _optimizer(job: TrainingJob) -> Json:
    """``replaces``: the one that ``manyhands train`` would take for the task, if that is another one."""
    model = job.model
    usual = model.optimizer or (usual_optimizer(model.task, AllReduce) if model.is_task else job.optimizer)
    return {"name": str(job.optimizer), "replaces": None if usual == job.optimizer else str(usual)}


def _cluster(machines: Machines) -> Json:
    gpu = machines.profile.gpu
    return {
        "gpu": machines.profile.name,
        "title": gpu.title if gpu else machines.profile.name,
        "checked": gpu.checked or None if gpu else None,
        "float16": bool(gpu and not gpu.bfloat16),
        "gpus": machines.size,
        "hosts": machines.hosts,
        "per_host": machines.per_host,
        "sites": machines.sites,
        "memory": round(machines.memory) if isfinite(machines.memory) else None,
        "inside": bytes_per_second(machines.inside),
        "network": bytes_per_second(machines.network.bandwidth),
        "uplink": bytes_per_second(machines.uplink.bandwidth) if machines.uplink else None,
        "latency": (machines.uplink or machines.network).latency,
        "link": gpu.link_name if gpu and machines.inside == gpu.link else None,
        "slow": {str(rank): factor for rank, factor in machines.slow.items()},
    }
