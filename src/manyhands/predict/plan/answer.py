"""The answer of ``manyhands plan`` as JSON: the content of ``plan.json``, from which tables and charts are made."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from math import isfinite

from manyhands.clusters.simulated.gpus import UNCHECKED
from manyhands.config.json_files import Json
from manyhands.config.units import bytes_per_second
from manyhands.predict.networks import NetworkKind
from manyhands.predict.plan import commands
from manyhands.predict.plan.job import TrainingJob
from manyhands.predict.plan.layout import ParallelLayout
from manyhands.predict.plan.machines import Machines
from manyhands.predict.plan.methods import StrategyPlan
from manyhands.predict.plan.search import PredictedPlan, SearchResult, fastest, plain_ddp
from manyhands.predict.plan.step import StepModel
from manyhands.strategies import Strategy
from manyhands.updates.compression import Uncompressed

LIMITS = {
    "launch": "launches",
    "tensor": "TP traffic",
    "pipeline": "PP waits",
    "data": "DP traffic",
    "stragglers": "stragglers",
}
"""by the field of `StepTime`, what limits a plan that loses most of its time there"""
NOTICEABLE = 0.15
"""share of a step below which a loss does not count as a limit"""
RATES = (0.1, 0.3, 1, 3, 10, 30, 100, 400, 1600, 3200)
"""Gbit/s of the chart"""


@dataclass(frozen=True, kw_only=True)
class Answer:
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

    def to_json(self) -> Json:
        model = self.job.model
        return {
            "model": {
                "name": model.name,
                "parameters": model.parameters,
                "context": model.tokens,
                "task": model.task,
                "traced": model.traced,
            },
            "cluster": _cluster(self.job.machines),
            "batch": self.job.batch,
            "tokens": self.tokens,
            "price": self.price,
            "plans": [self._plan(plan) for plan in self.ranking.plans],
            "ddp": self._plan(self.ddp) if self.ddp else None,
            "methods": [self._method(method) for method in sorted(self.methods, key=lambda one: one.plan.seconds)],
            "impossible": [{"name": mesh.name, "why": why} for mesh, why in self.ranking.refused],
            "not_predicted": [{"name": str(strategy), "why": why} for strategy, why in self.not_predicted],
        }

    def _plan(self, plan: PredictedPlan) -> Json:
        job, layout = self.job, plan.layout
        others = {
            "accelerate": commands.accelerate_settings(job, layout),
            "torchtitan": commands.torchtitan_settings(job, layout),
        }
        return self._figures(plan) | {
            "bytes_sent": round(StepModel(job, layout).bytes_sent),
            "train": commands.train_command(job, layout),
            "why_not_train": commands.why_not_train(job, layout) or None,
            **{name: settings.words if settings else None for name, settings in others.items()},
            "remarks": {name: settings.remarks for name, settings in others.items() if settings},
        }

    def _method(self, method: StrategyPlan) -> Json:
        strategy, layout = method.strategy, method.plan.layout
        compresses = strategy.averages_gradients and not isinstance(strategy.compression, Uncompressed)
        name = layout.name_with(strategy.compression.name if compresses else strategy.name)
        command = commands.train_command(self.job, layout, strategy)
        return self._figures(method.plan) | {"name": name, "strategy": str(strategy), "train": command}

    def _figures(self, plan: PredictedPlan) -> Json:
        job, layout, seconds, gpu = self.job, plan.layout, plan.seconds, self.job.machines.profile.gpu
        compared = not job.model.traced and layout.precision == "mixed"
        error, samples = gpu.error if gpu and compared else UNCHECKED, job.batch / seconds
        rest = seconds - plan.time.compute  # published runs say less about communication
        days = self.tokens / (job.model.tokens or 1) / samples / 86_400 if self.tokens else None
        losses = {kind: getattr(plan.time, kind) for kind in LIMITS}
        worst = max(losses, key=losses.__getitem__)
        return {
            "name": layout.name,
            "layout": str(layout),
            **asdict(layout),
            "accumulate": layout.accumulate(job.batch),
            "seconds": seconds,
            "low": plan.time.compute / error + rest / UNCHECKED,
            "high": plan.time.compute * error + rest * UNCHECKED,
            "seconds_by_kind": plan.time._asdict(),
            "limit": LIMITS[worst] if losses[worst] > NOTICEABLE * seconds else "compute",
            "samples_per_second": samples,
            "tokens_per_second": samples * job.model.tokens if job.model.tokens else None,
            "mfu": samples * job.model.flops / job.machines.size / gpu.peak if gpu else None,
            "memory": round(plan.needs),
            "memory_by_kind": {kind: round(size) for kind, size in plan.memory.items()},
            "fits": plan.fits,
            "days": days,
            "cost": days * 24 * job.machines.size * self.price if days and self.price is not None else None,
        }

    def by_bandwidth(self) -> list[Json]:
        """At other rates of the outermost links: the fastest of the plans that fit, the advised one, and plain DDP."""
        fitting = [plan.layout for plan in self.ranking.plans if plan.fits]
        layouts = dict.fromkeys(turned for layout in fitting for turned in _orders(layout))
        rows = []
        for rate in RATES if fitting and self.job.machines.size > 1 else ():
            job = replace(self.job, machines=_at_rate(self.job.machines, f"{rate}Gbit/s"))
            seconds = {plan.layout: plan.seconds for plan in (PredictedPlan.of(job, fitting[0]), fastest(job, layouts))}
            if (ddp := plain_ddp(job, {})) and ddp.fits:  # its best micro-batches depend on the rate
                seconds[ddp.layout] = ddp.seconds
            best = min(seconds, key=seconds.__getitem__)
            times = {
                "best": seconds[best],
                "advised": seconds[fitting[0]],
                "ddp": seconds.get(ddp.layout) if ddp else None,
            }
            rows.append({"bits_per_second": rate * 1e9, "name": best.name, "layout": str(best), **times})
        return rows


def _orders(layout: ParallelLayout) -> Iterator[ParallelLayout]:
    yield layout
    if min(layout.data, layout.pipeline) > 1:
        yield replace(layout, outer="pipeline" if layout.outer == "data" else "data")


def _at_rate(machines: Machines, rate: str) -> Machines:
    if machines.uplink:
        return replace(machines, uplink=NetworkKind(rate, rate, machines.uplink.latency))
    if machines.hosts > 1:
        return replace(machines, network=NetworkKind(rate, rate, machines.network.latency))
    return replace(machines, inside=rate)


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
        "slow": {str(rank): factor for rank, factor in machines.slow.items()},
    }
