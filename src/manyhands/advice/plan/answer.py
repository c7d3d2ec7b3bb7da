"""The answer of ``manyhands plan`` as JSON: the content of ``plan.json``, from which tables and charts are made."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from math import isfinite

from manyhands.advice.between_hosts import is_coded_in_ddp
from manyhands.advice.commands import launch_command
from manyhands.advice.evidence import verdict
from manyhands.advice.plan import commands
from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.machines import Machines
from manyhands.advice.plan.memory import needs_of
from manyhands.advice.plan.methods import StrategyPlan
from manyhands.advice.plan.search import TIGHT, PredictedPlan, SearchResult, advisable, tuned, with_room
from manyhands.advice.plan.step import StepModel
from manyhands.advice.plan.uncertainty import range_of
from manyhands.advice.plan.ways import Way, Ways, is_long, quick_plan, ways_of
from manyhands.strategies import AllReduce, Strategy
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
    strategies: Sequence[Strategy] = ()
    """that the user has named"""

    def to_json(self) -> Json:
        model, plans = self.job.model, self.ranking.plans
        precision = self._advised.layout.precision
        fewer = sorted(self._ways.parts, key=lambda part: part.plan.seconds)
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
            "fewer": [self._exact(Way(*part)) for part in fewer],
            "ways": self._comparison() if self.searched else None,
            "strategies": list(map(str, self.strategies)),
            "window_warning": self.job.machines.window_warning,
            "methods": [self._method(method) for method in sorted(self.methods, key=lambda one: one.plan.seconds)],
            "impossible": [{"name": mesh.name, "why": why} for mesh, why in self.ranking.refused],
            "not_predicted": [{"name": str(strategy), "why": why} for strategy, why in self.not_predicted],
        }

    @cached_property
    def _ways(self) -> Ways:
        if self.searched:
            return ways_of(self.job, self.ranking, self.strategies, self.tokens)
        others = [plan for plan in (*self.ranking.plans, self.ddp) if plan and plan.fits]
        return Ways(self.job, [self._advised, *others], is_only_exact=True)

    def _comparison(self) -> Json:
        """The three ways, and the keys of those that are recommended."""
        ways, simpler = self._ways, self._ways.best.simplified
        return {
            "alone": self._exact(ways.alone) if ways.alone else None,
            "exact": self._exact(ways.exact),
            "local": self._local(ways.local) if ways.local else None,
            "best_exact": _key_of(ways.best_exact, ways),
            "best": _key_of(ways.best, ways),
            "simpler": None if simpler.plan is ways.best.plan else {"name": simpler.name, "seconds": simpler.seconds},
        }

    def _local(self, way: Way) -> Json:
        assert way.strategy
        assert way.steps
        rival = self._ways.best_exact
        is_unchanged = way.choice and is_coded_in_ddp(way.choice.strategy) and not way.job.shares
        return self._figures(way.plan) | {
            "name": way.name,
            "strategy": str(way.strategy),
            "workers": way.workers,
            "ranks_per_worker": way.ranks_per_worker,
            "break_even": rival.seconds / way.seconds,
            "steps": asdict(way.steps),
            "verdict": verdict(way.seconds, rival.seconds, way.steps),
            "distribute": way.calls(self._ways.steps)["distribute"],
            "unchanged": launch_command(way.job.machines.hosts) if is_unchanged else None,
            "offloaded": round(way.plan.offloaded),
            "remarks": {"distribute": commands.remarks_for(way.job, way.plan.layout, way.ranks_per_worker)},
        }

    @cached_property
    def _with_room(self) -> PredictedPlan | None:
        plans = self.ranking.plans
        return with_room(self.job, plans) if self._is_tight(plans[0]) else None

    @cached_property
    def _advised(self) -> PredictedPlan:
        """The only plan that was asked for, or else the `advisable` one."""
        first, *others = self.ranking.plans
        has_choice = bool(others) or self.searched
        if has_choice and self._with_room:
            return advisable(self.job, self.ranking.plans)
        return first

    def _is_tight(self, plan: PredictedPlan) -> bool:
        return plan.fits and plan.needs > TIGHT * self.job.machines.memory

    def _exact(self, way: Way) -> Json:
        """A way on only some of the GPUs has its own ``cluster``."""
        if way.job is self.job:
            return self._plan(way.plan)
        row = replace(self, job=way.job)._plan(way.plan) | {"cluster": _cluster(way.job.machines)}
        if self.job.machines.unlike_hosts and way.job.machines.hosts == 1:
            row["gpu"] = way.job.machines.profile.name
        return row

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
        """The seconds of a step at rates of the outermost links, the job's among them."""
        if self.job.machines.size == 1 or not self.ranking.plans[0].fits:
            return []
        rates = {self.job.machines.outer_rate, *(round(rate * 1e9) for rate in RATES)}
        return [self._at_rate(rate) for rate in sorted(rates)]

    def _at_rate(self, rate: int) -> Json:
        """``best`` is the best exact plan on several machines, and ``advised`` the one for the job's own links."""
        ways, is_own = self._ways.at(rate), rate == self.job.machines.outer_rate
        advised = self._advised if is_own else quick_plan(ways.job, self._advised)
        plans = {"best": ways.exact.plan, "advised": advised, "recommended": ways.best.plan}
        best = ways.best
        return {
            "bits_per_second": rate,
            "name": ways.exact.name,
            "layout": str(ways.exact.plan.layout),
            **{key: plan.seconds for key, plan in plans.items()},
            "ddp": tuned(ways.job, self.ddp.layout).seconds if self.ddp and self.ddp.fits else None,
            "alone": ways.alone.seconds if ways.alone else None,
            "local": ways.local.seconds if ways.local else None,
            "use": {
                "way": _key_of(best, ways),
                "name": best.name,
                "gpus": best.job.machines.size,
                "options": f"--strategy {best.strategy}" if best.strategy else f"--layout {best.plan.layout}",
            },
            "own": is_own,
            "at_least": [key for key, plan in plans.items() if is_long(plan.layout) and not is_own],
        }


def _key_of(way: Way, ways: Ways) -> str:
    if way.strategy:
        return "local"
    return "alone" if way is ways.alone else "exact"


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
