"""The time of strategies that change what is learned, such as DiLoCo: a dry run of their own code.

Each copy of the model is one worker of the strategy. It has the weights of the copy's fullest GPU, that GPU's share of
the links, and the time of the copy's step.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from math import ceil, isqrt

import torch
from torch import Tensor, nn

from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.layout import ParallelLayout
from manyhands.advice.plan.search import TIGHT, PredictedPlan, best_with
from manyhands.advice.plan.stages import stages_of
from manyhands.advice.plan.step import StepModel
from manyhands.clusters.simulated.dry_run import ModelInfo, Outline, dry_run
from manyhands.learner.inspection.measurement import measure_passes
from manyhands.learner.learner import UNPROFILED
from manyhands.optim.optimizers import AdamW, FromTask
from manyhands.strategies import AllReduce, Strategy
from manyhands.strategies.base import DividedModel
from manyhands.strategies.local_sgd import Periodic
from manyhands.tasks.profile import Profile, State
from manyhands.tasks.shapes import without_weights
from manyhands.tasks.sources import Samples
from manyhands.tasks.task import Task
from manyhands.trainer.specification import Specification
from manyhands.updates.compression import Uncompressed
from manyhands.utils.errors import RunError, UserError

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
MATRICES = 16
"""of the same size, in place of those of the model"""
LEAST_STEPS = 8
"""of the shorter of two dry runs, whose difference is the time of steps in the middle of a training"""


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
    if isinstance(strategy, DividedModel) or strategy.unit == "round" or strategy.algorithm:
        raise UserError("it does not train copies of a model step by step: use --layout, or manyhands predict")
    if isinstance(strategy, AllReduce) and isinstance(strategy.compression, Uncompressed):
        raise UserError("without compression, it is the plan DDP")
    if isinstance(strategy, Periodic) and strategy.period == "epoch":
        raise UserError(f"a plan has no epochs: give a period in steps, as in {strategy.name}:period=100")
    suitable = [plan for plan in plans if plan.fits and _suits(job, plan.layout, strategy)]
    tuned = [_for_itself(job, plan.layout) for plan in sorted(suitable, key=_without_others)[:TUNED]]
    for plan in sorted([*tuned, *(one for one in suitable if one.layout.chunks == 1)], key=_without_others):
        if plan.fits and (found := _simulate(job, plan, strategy)).fits:
            return StrategyPlan(strategy, found)
    raise UserError("no layout with several copies of the model and without ZeRO has room for it")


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


def _simulate(job: TrainingJob, plan: PredictedPlan, strategy: Strategy) -> PredictedPlan:
    layout, holders = plan.layout, plan.layout.tensor * plan.layout.pipeline
    parameters = max(sum(chunk.parameters for chunk in stage) for stage in stages_of(job, layout))
    run = Specification(
        strategy=strategy,
        workers=layout.data,
        batch_size=1,
        epochs=1,
        optimizer=AdamW() if isinstance(job.optimizer, FromTask) else job.optimizer,  # the stand-in has none
        cluster=job.machines.simulated(holders),
    )
    cycle = strategy.cycle(layout.data)
    steps = cycle * ceil(LEAST_STEPS / cycle)
    size = 2 * steps * layout.data
    samples = Samples(torch.zeros(()).expand(size, 1), torch.zeros((), dtype=torch.int64).expand(size))
    task = Task(model=lambda: _Weights(parameters), train=samples, test=samples, classes=("0", "1"))
    passes = measure_passes(task, without_weights(task.model))  # the rest of the profiling would need a gradient
    task = replace(
        task, profile=Profile(state=State(parameters=round(parameters), changes={}), traits=UNPROFILED, passes=passes)
    )
    outline = Outline(run, task, counts_activations=False, in_hosts=True)
    alone = plan.time._replace(data=0.0, stragglers=0.0)
    profile = replace(job.machines.profile, overhead_seconds=alone.seconds - StepModel(job, layout).update_seconds)
    try:
        model = ModelInfo.of(outline)
        short, long = (dry_run(outline.shortened(count), profile, model) for count in (steps, 2 * steps))
    except RunError as error:
        raise UserError(f"it cannot be predicted without training: {error}") from None
    more = max(0.0, (long.seconds - short.seconds) / steps - alone.seconds)
    stragglers = min(more, plan.time.stragglers)
    memory = dict(plan.memory) | {"optimizer": plan.memory["optimizer"] + long.kept}
    time = alone._replace(data=more - stragglers, stragglers=stragglers)
    return PredictedPlan(layout, time, memory, sum(memory.values()) <= job.machines.memory)


class _Weights(nn.Module):
    """About so many parameters in square matrices, which compute nothing."""

    def __init__(self, parameters: float) -> None:
        super().__init__()
        side = max(1, isqrt(round(parameters / MATRICES)))
        self.layers = nn.ModuleList([nn.Linear(side, side, bias=False) for _ in range(MATRICES)])

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs.expand(-1, 2)
