"""Answers for a task that is too large to train here. Its shapes tell that before its weights are allocated."""

from collections.abc import Sequence
from dataclasses import replace
from math import ceil

import torch

from manyhands.advice.of_model import advise_model
from manyhands.advice.options import AdviceOptions
from manyhands.advice.plan.model import PlannedModel
from manyhands.advice.plan.tracing import model_of_task
from manyhands.advice.resources import Resources
from manyhands.advice.searching.question import usual_batch_size
from manyhands.report import numbers
from manyhands.strategies import Strategy
from manyhands.tasks.shapes import on_meta
from manyhands.tasks.task import Task
from manyhands.utils.config.json_files import Json
from manyhands.utils.machine.cores import available_cores
from manyhands.utils.machine.machine_memory import free_memory, job_memory
from manyhands.utils.pytorch.tensors import count_parameters

SMALL = 5_000_000
"""parameters up to which it is quicker to measure a model than to count its operations"""
CORE_FLOPS, GPU_FLOPS = 1e11, 1e14
"""operations per second that a core and a GPU hardly exceed, so that no task is turned away in error"""
COPIES = 3
"""of the trained weights at each simulated worker and once more: the weights, and two moments of the optimizer"""
LONG_STEP = 1.0
"""seconds of a step from which it is not worth measuring for a training that cannot follow"""


def advise_if_too_large(
    task: Task,
    options: AdviceOptions,
    resources: Resources,
    strategies: Sequence[Strategy],
    *,
    epochs: int,
    seconds: float,
) -> Json | None:
    """The answer as for a model, if the workers lack memory here, or if so many epochs must take more seconds.

    A step that is quick to measure tells more than the planner, unless the user has named another device.
    """
    module = None if task.acting else on_meta(task.model)
    if not isinstance(module, torch.nn.Module) or count_parameters(module) <= SMALL:
        return None
    model, has_gpu, batch_size = model_of_task(task), torch.cuda.is_available(), _batch_size(task, options)
    activations = batch_size * sum(block.kept for block in model.blocks)
    needed = 4 * (COPIES * (resources.size + 1) * model.trained + model.frozen + activations)
    there = torch.cuda.mem_get_info()[0] if has_gpu else min(free_memory(), job_memory())
    sample_seconds = model.flops / (GPU_FLOPS if has_gpu else CORE_FLOPS)
    least = epochs * (options.samples or task.epoch_length) * sample_seconds / (1 if has_gpu else available_cores())
    if needed > there:
        why = f"needs about {numbers.size(needed)} of memory"
    elif least > seconds and (resources.device or batch_size * sample_seconds > LONG_STEP):
        why = "takes too long"
    else:
        return None
    content = as_model(task, model, options, resources, strategies)
    content["details"].insert(0, f"This task {why} to train here, so it was planned as with --model.")
    return content


def as_model(
    task: Task, model: PlannedModel, options: AdviceOptions, resources: Resources, strategies: Sequence[Strategy]
) -> Json:
    """The planner's answer for a task, with the task's batch at each device, and its steps shared among them."""
    steps = ceil(options.steps / resources.size) if options.steps else None
    return advise_model(
        model, replace(options, batch_size=(_batch_size(task, options),), steps=steps), resources, strategies
    )


def _batch_size(task: Task, options: AdviceOptions) -> int:
    return max(options.batch_size, default=0) or usual_batch_size(task, task.name, 1)
