"""The range around a predicted time. ``docs/evidence/predictions.md`` says how many published runs lie inside it."""

from dataclasses import replace

from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.search import PredictedPlan
from manyhands.advice.plan.step import StepModel
from manyhands.clusters.simulated.hardware.gpus import UNCHECKED

EXPERTS = 2.2
"""the factor for mixtures of experts, whose kernels and balance a plan does not know"""
WAITING = 2.0
"""the factor by which waits for the processor or for other GPUs may be longer: links often miss their rate"""


def range_of(job: TrainingJob, plan: PredictedPlan) -> tuple[float, float]:
    """The least and the most seconds of a step. The most are for slower software, unless the user has stated theirs."""
    gpu, compute = job.machines.profile.gpu, plan.time.compute
    if job.model.has_experts:
        factor = EXPERTS
    elif gpu:
        factor = gpu.error
    else:
        factor = UNCHECKED
    slower = {"memory_format": "contiguous"} if job.model.work.images else {}
    if job.software.kernels == "fused" and job.software.weights != "fp32":  # many programs for fine-tuning are eager
        slower["kernels"] = "eager"
    slowest = StepModel(replace(job, stated={**slower, **job.stated}), plan.layout).compute_seconds
    if plan.takes_turns:
        slowest *= plan.layout.pipeline
    waits = plan.seconds - compute
    return compute / factor + waits / max(factor, UNCHECKED), slowest * factor + waits * max(factor, WAITING)
