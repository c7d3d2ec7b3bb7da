"""The time of strategies that change what is learned, such as DiLoCo: a dry run of their own code.

A worker of the strategy is a copy of the model, as in ``manyhands train``, or a whole machine, as in `distribute` with
``ranks_per_worker``. In the dry run, it has the weights that one of its GPUs exchanges, that GPU's share of the links,
and the time of the worker's step.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import accumulate, product
from math import isqrt

from manyhands.advice.between_hosts import AutoChoice, HostWorkers, can_offload, working_bytes
from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.layout import ParallelLayout
from manyhands.advice.plan.search import TIGHT, PredictedPlan, best_with
from manyhands.advice.plan.stages import stages_of
from manyhands.advice.stand_in import StandInModel
from manyhands.optim.optimizers import SGD, AdamW, FromTask
from manyhands.scripts.distribute.start.suitability import Usage, check_usage
from manyhands.strategies import AllReduce, Strategy
from manyhands.strategies.base import DividedModel
from manyhands.strategies.helpers.subclasses import algorithm_of
from manyhands.strategies.local_sgd import Periodic
from manyhands.trainer.options.cluster import Simulated
from manyhands.updates.compression import Uncompressed
from manyhands.utils.errors import UserError

USUAL = (
    "diloco:period=100,compression=bf16",
    "local-sgd:period=16,compression=bf16",
    "all-reduce:compression=powersgd:4",
)
"""the strategies that a plan lists unless it is given others"""
TUNED = 3
"""meshes whose micro-batches are chosen again for the strategies"""
KEPT = 12
"""bytes for each parameter that DiLoCo with compression keeps: old weights, a momentum and an error"""
WORTH_SHARDING = 1.2
"""how many times as fast FSDP must be within a machine to replace DDP, as when it saves the recomputation"""


@dataclass(frozen=True)
class StrategyPlan:
    """A strategy among the copies of a layout without ZeRO. Times are means over its period."""

    strategy: Strategy
    plan: PredictedPlan


def predict_methods(
    job: TrainingJob, plans: Sequence[PredictedPlan], strategies: Sequence[Strategy]
) -> tuple[list[StrategyPlan], list[tuple[Strategy, str]]]:
    """The strategies that can be predicted, and the others with the reason."""
    methods, others = [], []
    for strategy in strategies:
        try:
            methods.append(_predict(job, plans, strategy))
        except UserError as error:
            others.append((strategy, str(error)))
    return methods, others


def _predict(job: TrainingJob, plans: Sequence[PredictedPlan], strategy: Strategy) -> StrategyPlan:
    """Predict a strategy with the fastest copies of these plans that leave room for what it keeps.

    Raises UserError if there are none, or if the strategy is not for such a job.
    """
    _check(strategy)
    suitable = [plan for plan in plans if plan.fits and _suits(job, plan.layout, strategy)]
    tuned = [_for_itself(job, plan.layout) for plan in sorted(suitable, key=_without_others)[:TUNED]]
    for plan in sorted([*tuned, *(one for one in suitable if one.layout.chunks == 1)], key=_without_others):
        holders = plan.layout.tensor * plan.layout.pipeline
        alone = replace(plan, time=plan.time._replace(data=0.0, stragglers=0.0))
        parameters = max(sum(chunk.parameters for chunk in stage) for stage in stages_of(job, plan.layout))
        if plan.fits and (found := _simulate(job, alone, strategy, holders, parameters)).fits:
            return StrategyPlan(strategy, found)
    raise UserError("no layout with several copies of the model and without ZeRO has room for it")


def among_machines(job: TrainingJob, strategy: Strategy) -> PredictedPlan:
    """Predict a strategy whose workers are whole machines. Each GPU exchanges only its part of the weights.

    Raises UserError if a machine has no room for the model, or if `distribute` cannot run the strategy like this.
    """
    _check(strategy)
    machines, ranks = job.machines, job.machines.per_machine
    part_weights = job.model.trained / ranks
    part = _stand_in(job, part_weights)
    kept = part.predict(strategy, machines.size // ranks, Simulated(), computing=1.0).kept  # the same for any step
    working = working_bytes(strategy, job.model.trained, ranks, is_sharded=False)
    inside = _within_machine(job, kept, working, may_offload=can_offload(strategy))
    is_sharded = bool(inside.layout.sharded)
    check_usage(
        strategy, Usage(length="steps", ranks_per_worker=ranks, is_sharded=is_sharded, is_weighted=bool(job.shares))
    )
    workers = _host_workers(job, inside)
    waiting = workers.predict(strategy, [part]).seconds + workers.offload_seconds(strategy, inside.offloaded)
    stragglers = inside.seconds * max(job.machines.factors) - inside.seconds
    time = inside.time._replace(data=inside.time.data + waiting, stragglers=stragglers)
    return replace(inside, layout=replace(inside.layout, data=job.machines.size), time=time)


def choices_of_auto(job: TrainingJob, steps: float | None) -> list[AutoChoice]:
    """See `HostWorkers.choices_of_auto`. Raises UserError if a machine has no room for the model."""
    inside = _within_machine(job, KEPT * job.model.trained / job.machines.per_machine, 0.0, may_offload=True)
    is_sgd = isinstance(job.optimizer, SGD)
    is_plain = isinstance(job.optimizer, SGD) and not job.optimizer.momentum
    workers = replace(_host_workers(job, inside), whole=_in_ddp(job, inside))
    return list(workers.choices_of_auto(steps, is_adaptive=not is_sgd, is_plain=is_plain))


def _host_workers(job: TrainingJob, inside: PredictedPlan) -> HostWorkers:
    """The job's machines as workers, each with this plan inside."""
    machines, ranks, gradient_bytes = job.machines, job.machines.per_machine, job.state_itemsize * job.model.trained
    return HostWorkers(
        hosts=machines.size // ranks,
        ranks=ranks,
        network=machines.uplink or machines.network,
        on_gpus=bool(machines.profile.gpu),
        weights=round(job.model.trained),
        gradient_bytes=round(gradient_bytes),
        step_seconds=inside.seconds * max(machines.factors),
        gather_seconds=0.0 if inside.layout.sharded else machines.fabric.gather_seconds(ranks, 1, gradient_bytes),
        intervals=job.intervals,
        whole=None if inside.layout.sharded else _in_ddp(job, inside),
    )


def _in_ddp(job: TrainingJob, inside: PredictedPlan) -> StandInModel:
    """The stand-in for the whole model, with a square matrix for each block. Only a step's last pass sends them."""
    blocks, machines = [block for block in job.model.blocks if block.parameters], job.machines
    passes = inside.layout.accumulate(job.batch // machines.size * machines.per_machine)
    backward = machines.profile.backward_share * inside.time.compute / passes / inside.seconds
    *earlier, total = accumulate((block.flops for block in blocks), initial=0.0)
    shapes = [(isqrt(round(block.parameters)),) * 2 for block in blocks]
    return _with_leads(job, tuple(shapes), tuple(backward * flops / (total or 1) for flops in earlier))


@lru_cache(maxsize=16)
def _with_leads(job: TrainingJob, shapes: tuple[tuple[int, ...], ...], leads: tuple[float, ...]) -> StandInModel:
    return StandInModel(shapes=shapes, leads=leads, profile=job.machines.profile)


@lru_cache(maxsize=16)
def _stand_in(job: TrainingJob, weights: float) -> StandInModel:
    """The stand-in for a GPU of the job that exchanges so many weights."""
    optimizer = AdamW() if isinstance(job.optimizer, FromTask) else job.optimizer  # it has no task to take one from
    return StandInModel.of_size(weights, job.machines.profile, optimizer)


@lru_cache(maxsize=16)
def _within_machine(job: TrainingJob, kept: float, working: float, *, may_offload: bool) -> PredictedPlan:
    """DDP or FSDP for one machine's share of the batch, with so many bytes of a strategy at each GPU.

    The ``kept`` ones move to the host's memory only if they would not fit, or would make the memory `TIGHT`.
    """
    machines, ranks = job.machines, job.machines.per_machine
    if job.batch % machines.size:
        raise UserError("the batch cannot be divided among all GPUs")
    batch = job.batch // machines.size * ranks
    for share, offloaded in product((TIGHT, 1.0), (0.0, kept) if may_offload and machines.profile.gpu else (0.0,)):
        added = working + kept - offloaded
        machine = replace(machines.fastest(ranks), memory=share * machines.memory - added, slow={})
        worker = replace(job, machines=machine, batch=batch, rounds_gradients=False)
        plans = [best_with(worker, {"data": ranks, "tensor": 1, "pipeline": 1, "zero": zero}) for zero in (0, 3)]
        if fitting := [plan for plan in plans if plan.fits]:
            best = min(fitting, key=lambda plan: plan.seconds * (WORTH_SHARDING if plan.layout.zero else 1.0))
            memory = dict(best.memory) | {"optimizer": best.memory["optimizer"] + added}
            return replace(best, memory=memory, offloaded=offloaded)
    raise UserError("a machine has no room for the model")


def _check(strategy: Strategy) -> None:
    """Raise UserError unless a plan can have the strategy."""
    if isinstance(strategy, DividedModel) or strategy.unit == "round" or algorithm_of(strategy):
        raise UserError("it does not train copies of a model step by step: use --layout, or manyhands predict")
    if isinstance(strategy, AllReduce) and isinstance(strategy.compression, Uncompressed):
        raise UserError("without compression, it is the plan DDP")
    if isinstance(strategy, Periodic) and strategy.period == "epoch":
        raise UserError(f"a plan has no epochs: give a period in steps, as in {strategy.name}:period=100")


def _without_others(plan: PredictedPlan) -> float:
    return plan.seconds - plan.time.data - plan.time.stragglers


@lru_cache(maxsize=16)
def _for_itself(job: TrainingJob, layout: ParallelLayout) -> PredictedPlan:
    """A plan for this mesh that is tuned for one copy of the model, and leaves room for `KEPT`.

    One copy has no all-reduce to hide.
    """
    holders = layout.tensor * layout.pipeline
    room = TIGHT * job.machines.memory - KEPT * job.model.trained / holders
    machines = replace(job.machines, size=holders, memory=room, sites=1, uplink=None, slow={})
    fields = {"data": 1, "tensor": layout.tensor, "pipeline": layout.pipeline, "zero": 0, "chunks": 1}
    best = best_with(replace(job, machines=machines, batch=job.batch // layout.data), fields)
    return PredictedPlan.of(job, replace(best.layout, data=layout.data))


def _suits(job: TrainingJob, layout: ParallelLayout, strategy: Strategy) -> bool:
    if layout.sharded or layout.data == 1 or layout.outer != "data":
        return False
    unties = layout.pipeline > 1 and job.model.tied and not isinstance(strategy.compression, Uncompressed)
    return not unties and (strategy.divisible or layout.tensor * layout.pipeline == 1)


def _simulate(
    job: TrainingJob, plan: PredictedPlan, strategy: Strategy, holders: int, parameters: float
) -> PredictedPlan:
    """Add a strategy to the plan of a worker that has so many GPUs, each of which exchanges so many parameters."""
    machines = job.machines
    slowest = plan.seconds * max(machines.factors)
    waiting, kept = _stand_in(job, parameters).predict(
        strategy, machines.size // holders, machines.simulated(holders), slowest
    )
    time = plan.time._replace(data=plan.time.data + waiting, stragglers=slowest - plan.seconds)
    memory = dict(plan.memory) | {"optimizer": plan.memory["optimizer"] + kept}
    return PredictedPlan(plan.layout, time, memory, sum(memory.values()) <= machines.memory)
