"""What a run has understood of its task and its options. `manyhands.runs.run_summary` puts it into words."""

from typing import Any

import torch

from manyhands.learner.optimizers.torch_optimizer import TorchOptimizer
from manyhands.runs.format import (
    DivisionRecord,
    EnvironmentRecord,
    OptimizerRecord,
    SamplesRecord,
    ScalingRecord,
    SchedulerRecord,
    UnderstoodRecord,
)
from manyhands.strategies.fedopt import FedOpt
from manyhands.tasks.partition import Groups
from manyhands.tasks.samples.batches import is_flat, targets_of, tensors_in
from manyhands.tasks.task import Task
from manyhands.trainer.checks.chosen_layers import chosen_layers
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.traits import traits_of


def understood(experiment: Experiment, site: int | None = None) -> UnderstoodRecord:
    """The entry ``understood`` of ``run.json``; with the rank of a ``site``, the same for its part of the run.

    A server of sites has None for all that only samples can show.
    """
    task = experiment.task
    metric, has_samples = task.metrics[0], task.has_data and not task.acting
    sums = task.traits and task.traits.sums
    return {
        "samples": _samples(experiment, site) if has_samples else None,
        "environment": _environment(task),
        "clients": len(task.clients) or None,
        "division": _division(experiment) if has_samples and site is None else None,
        "classes": (len(task.classes) or None) if has_samples else None,
        "scaling": _scaling(task) if has_samples else None,
        "metric": {"name": metric.name, "higher_is_better": metric.higher_is_better, "share": metric.share},
        "reduction": ("sum" if sums else "mean") if task.has_data else None,
        "optimizer": _optimizer(experiment),
        "scheduler": _scheduler(experiment),
        "schema": task.schema.to_json() if task.schema else None,
        "layers": chosen_layers(experiment),
    }


def _samples(experiment: Experiment, site: int | None) -> SamplesRecord:
    task, split = experiment.task, experiment.split
    if site is None:
        return {"training": len(task.train), "validation": len(task.validation or ()), "test": len(task.test)}
    validation = 0 if task.validation is None else len(split.validation[site])
    return {"training": len(experiment.records_of(site)), "validation": validation, "test": len(split.test[site])}


def _environment(task: Task) -> EnvironmentRecord | None:
    if not task.acting:
        return None
    environment: Any = task.acting.environment
    record = EnvironmentRecord(name=str(environment.name), steps=task.epoch_length, episodes=len(task.test))
    if not getattr(environment, "has_own_limit", True):
        record["cut_off"] = environment.limit
    return record


def _division(experiment: Experiment) -> DivisionRecord:
    specification = experiment.specification
    return {
        "parts": 1 if traits_of(specification.strategy).pools_data else experiment.mesh.copies,
        "partition": str(specification.partition),
        "by_client": bool(experiment.task.clients) and specification.partition.assigning == Groups(),
    }


def _scaling(task: Task) -> ScalingRecord:
    """What `Task.unpack` does to the first input."""
    batch, normalised = task.train.example(2), task.mean is not None
    inputs = [tensor for tensor in tensors_in(batch) if tensor is not targets_of(batch)]
    divided = is_flat(batch) and task.prepares_inputs and not (task.traits and task.traits.scales_bytes)
    return {"divided_by_255": divided if inputs and inputs[0].dtype == torch.uint8 else None, "normalised": normalised}


def _optimizer(experiment: Experiment) -> OptimizerRecord:
    optimizer, strategy, lr = experiment.optimizer, experiment.specification.strategy, experiment.plan.lr
    server = strategy.server_optimizer.name if isinstance(strategy, FedOpt) else None
    if not isinstance(optimizer, TorchOptimizer):
        return {"name": str(optimizer), "own": False, "rates": [lr], "server": server}
    flat = optimizer.flat
    # Most schedulers multiply initial_lr. OneCycleLR replaces the optimizer's rate, and rises to max_lr.
    given = [group.get("max_lr") or group.get("initial_lr") or group.get("lr") for group in flat.scheduled.at(0)]
    rates = sorted({float(rate) * (lr / flat.base) for rate in given if rate is not None})
    return {"name": flat.name, "own": True, "rates": rates, "server": server}


def _scheduler(experiment: Experiment) -> SchedulerRecord:
    specification, optimizer = experiment.specification, experiment.optimizer
    record: SchedulerRecord = {"after": None, "schedule": str(specification.schedule), "warm_up": specification.warm_up}
    if experiment.follows:
        record["after"] = "validation"
    elif isinstance(optimizer, TorchOptimizer) and experiment.task.scheduler:
        record["after"] = specification.strategy.unit if optimizer.flat.scheduled.by_epoch else "step"
    return record
