"""What ``manyhands.predict.layouts`` had, answered by `manyhands.advice.plan`. It is imported only under that name."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from math import ceil

from manyhands.advice.plan.commands import batches_of
from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.layout import Precision
from manyhands.advice.plan.machines import Machines
from manyhands.advice.plan.model import PlannedModel
from manyhands.advice.plan.search import best_with
from manyhands.advice.plan.step import StepModel
from manyhands.advice.plan.tracing import model_of_task
from manyhands.clusters.simulated.profile import DeviceProfile
from manyhands.learner.mesh import Mesh
from manyhands.strategies import Strategy
from manyhands.strategies.zero import Zero
from manyhands.studies.networks import NetworkKind
from manyhands.tasks.task import Task
from manyhands.trainer.cluster import Simulated
from manyhands.trainer.specification import Specification


@dataclass(frozen=True, kw_only=True)
class LayoutCost:
    specification: Specification
    seconds: float
    compute: float
    communication: float
    idle: float
    memory: Mapping[str, int]
    bytes_sent: int
    zero: int

    @property
    def needs(self) -> int:
        return sum(self.memory.values())


@dataclass(eq=False)
class LayoutPredictor:
    task: Task
    run: Specification
    memory: float
    numbers: Precision = "mixed"

    @cached_property
    def _model(self) -> PlannedModel:
        return model_of_task(self.task)

    @property
    def parameters(self) -> int:
        return self._model.parameters

    def predict(self, strategy: Strategy, mesh: Mesh) -> LayoutCost:
        run, cluster = self.run, self.run.cluster.require(Simulated)
        machines = Machines(
            profile=DeviceProfile.load(cluster.profile),
            memory=self.memory,
            size=run.size,
            per_host=ceil(run.size / cluster.racks) if cluster.racks > 1 else 1,
            inside=cluster.bandwidth,
            network=NetworkKind("", cluster.uplink or cluster.bandwidth, cluster.latency),
        )
        job = TrainingJob(self._model, machines, run.size * run.samples_per_step, run.chosen_optimizer)
        zero = strategy.stage if isinstance(strategy, Zero) else 0
        axes = {"data": mesh.of(run.size).copies, "pipeline": mesh.pipeline, "tensor": mesh.tensor, "zero": zero}
        plan = best_with(job, job.complete(axes | {"precision": self.numbers, "recompute": "none", "outer": "data"}))
        (size, accumulate), time = batches_of(job, plan.layout), plan.time
        micro_batch = plan.layout.micro_batch if mesh.holders > 1 else None
        return LayoutCost(
            specification=replace(
                run, strategy=strategy, mesh=mesh, batch_size=size, accumulate=accumulate, micro_batch=micro_batch
            ),
            seconds=plan.seconds,
            compute=time.compute + time.launch,
            communication=time.tensor + time.data,
            idle=time.pipeline + time.stragglers,
            memory={kind: round(size) for kind, size in plan.memory.items()},
            bytes_sent=round(StepModel(job, plan.layout).bytes_sent),
            zero=zero,
        )
