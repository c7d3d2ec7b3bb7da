"""The content of ``plan.json``: the advice for a model, and the figures of all its layouts."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from math import isfinite

from manyhands.advice.of_model import ModelAnswer
from manyhands.advice.plan import commands
from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.layout import ParallelLayout
from manyhands.advice.plan.machines import Machines
from manyhands.advice.plan.memory import needs_of
from manyhands.advice.plan.methods import USUAL, StrategyPlan, predict_methods
from manyhands.advice.plan.search import TIGHT, PredictedPlan, SearchResult, plain_ddp, with_room
from manyhands.advice.plan.step import StepModel
from manyhands.advice.plan.uncertainty import range_of
from manyhands.advice.plan.ways import Way
from manyhands.strategies import AllReduce, Strategy, parse_strategy
from manyhands.trainer.options.specification import usual_optimizer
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
NO_WEIGHTS = "adapters need pretrained weights; plan a task, such as DATA/hf:MODEL:dtype=bfloat16"
NO_TASK = "it has no built-in model like this; plan a task, such as DATA/hf:MODEL or FILE.py:NAME"


@dataclass(frozen=True, kw_only=True)
class PlanListing:
    """An answer, with the layouts from which it was chosen."""

    answer: ModelAnswer
    ranking: SearchResult
    strategies: Sequence[Strategy] = ()
    """that the user has named"""
    price: float | None = None
    """of a GPU for an hour"""

    @property
    def job(self) -> TrainingJob:
        return self.answer.job

    @property
    def tokens(self) -> float | None:
        return self.answer.variants[0].tokens

    def to_json(self, *, has_chart: bool) -> Json:
        job, model, plans, ways = self.job, self.job.model, self.ranking.plans, self.answer.variants[0]
        advice, advised = self.answer.to_json(has_chart=has_chart), Way(ways.job, ways.plans[0])
        usual = () if ways.is_fixed or job.machines.hosts == 1 else USUAL
        methods, not_predicted = predict_methods(job, plans, self.strategies or list(map(parse_strategy, usual)))
        roomy, ddp = with_room(job, plans) if _is_tight(job, plans[0]) else None, plain_ddp(job)
        if not ways.is_fixed:
            advised = advised.simplified
        fewer = sorted((Way(*part).simplified for part in ways.parts), key=lambda way: way.seconds)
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
            "software": asdict(job.software) | {"memory_format": job.memory_format(advised.plan.layout.precision)},
            "optimizer": _optimizer(job),
            "cluster": _cluster(job.machines),
            "batch": job.batch,
            "tokens": self.tokens,
            "price": self.price,
            "advice": advice,
            "plans": [self._row(Way(job, plan)) for plan in plans],
            "advised": self._row(advised),
            "with_room": self._row(Way(job, roomy)) if roomy else None,
            "ddp": self._row(Way(job, ddp)) if ddp else None,
            "fewer": list(map(self._row, fewer)),
            "ways": None if ways.is_fixed else self._ways(advice["recommendation"]["kind"]),
            "strategies": list(map(str, self.strategies)),
            "methods": [self._method(method) for method in sorted(methods, key=lambda method: method.plan.seconds)],
            "impossible": [{"name": mesh.name, "why": why} for mesh, why in self.ranking.refused],
            "not_predicted": [{"name": str(strategy), "why": why} for strategy, why in not_predicted],
        }

    def _ways(self, best: str) -> Json:
        """The rows of the three ways, and the key of the recommended one. A single GPU is also the exact way."""
        rows: Json = {kind: self._row(way) for kind, way in self.answer.ways.items()}
        return {"alone": None, "exact": rows.get("alone"), "local": None, **rows, "best": best}

    def _row(self, way: Way) -> Json:
        """A way on only some of the GPUs has its own ``cluster``."""
        row, machines = self._figures(way), way.job.machines
        if way.strategy:
            row |= {"strategy": str(way.strategy), "workers": way.workers, "ranks_per_worker": way.ranks_per_worker}
            return row | {"offloaded": round(way.plan.offloaded)}
        if machines is not self.job.machines:
            row["cluster"] = _cluster(machines)
        if self.job.machines.unlike_hosts and machines.hosts == 1:
            row["gpu"] = machines.profile.name
        return row | _commands(way.job, way.plan.layout)

    def _method(self, method: StrategyPlan) -> Json:
        strategy, layout = method.strategy, method.plan.layout
        compresses = strategy.averages_gradients and not isinstance(strategy.compression, Uncompressed)
        name = layout.name_with(strategy.compression.name if compresses else strategy.name)
        command = commands.train_command(self.job, layout, strategy)
        kept = method.plan.needs - needs_of(self.job, layout)
        return self._figures(Way(self.job, method.plan)) | {
            "name": name,
            "strategy": str(strategy),
            "train": command if needs_of(self.job.in_train, layout) + kept <= self.job.machines.memory else None,
            "gloo": commands.uses_gloo(self.job, layout, strategy),
        }

    def _figures(self, way: Way) -> Json:
        job, plan = way.job, way.plan
        layout, seconds, gpu = plan.layout, plan.seconds, job.machines.profile.gpu
        (low, high), samples = range_of(job, plan), job.batch / seconds
        days = self.tokens / (job.model.tokens or 1) / samples / 86_400 if self.tokens else None
        losses = {kind: getattr(plan.time, kind) for kind in LIMITS}
        worst = max(losses, key=losses.__getitem__)
        return {
            "name": way.name,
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
            "tight": _is_tight(job, plan),
            "days": days,
            "cost": days * 24 * job.machines.size * self.price if days and self.price is not None else None,
        }


def _is_tight(job: TrainingJob, plan: PredictedPlan) -> bool:
    return plan.fits and plan.needs > TIGHT * job.machines.memory


def _commands(job: TrainingJob, layout: ParallelLayout) -> Json:
    """What each program needs to run a layout, and what a GPU sends in a step."""
    no_task = NO_WEIGHTS if job.model.lora else NO_TASK
    others = {
        "accelerate": commands.accelerate_settings(job, layout),
        "torchtitan": commands.torchtitan_settings(job, layout),
    }
    return {
        "bytes_sent": round(StepModel(job, layout).bytes_sent),
        "train": commands.train_command(job, layout),
        "why_not_train": commands.why_not_train(job, layout) or (None if job.model.task else no_task),
        **{name: settings.words if settings else None for name, settings in others.items()},
        "remarks": {name: settings.remarks for name, settings in others.items() if settings},
    }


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
