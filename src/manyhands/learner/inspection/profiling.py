"""Profiles a task before anything else happens, and gives it its classes, metrics and profile.

All models go through the same stages; small ones with code of their own take more training steps. No stage reads a
model's code. A large model stays without weights for a prediction, and a built-in one also if processes divide it.
"""

import timeit
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

import numpy as np
import torch
from torch import nn
from torch.nn.parameter import is_lazy

from manyhands.learner.inspection import models
from manyhands.learner.inspection.measurement import measure_passes
from manyhands.learner.inspection.model_factory import WAS_EVALUATING, ModelFactory, build, model_factory_of
from manyhands.learner.inspection.outputs import check_numbers, check_outputs
from manyhands.learner.inspection.probe import ModelProbe
from manyhands.learner.inspection.reused_layers import ReusedLayers
from manyhands.learner.inspection.saving import SavingCheck
from manyhands.learner.inspection.scaling import with_scaling
from manyhands.learner.inspection.sketches import ROUNDING, Sketch
from manyhands.learner.loss import loss_of
from manyhands.learner.optimizers.optimizer_state import parameters_in
from manyhands.learner.optimizers.torch_optimizer import FlatOptimizer, base_lr, optimizer_for, optimizers_for
from manyhands.learner.precision import FP32, Precision
from manyhands.learner.state import device_of, mark
from manyhands.learner.step import TaskStep
from manyhands.tasks.profile import FEW, Feature, ForwardPasses, Profile
from manyhands.tasks.samples.sources import Items
from manyhands.tasks.shapes import without_weights
from manyhands.tasks.task import Task
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.machine.machine_memory import check_memory
from manyhands.utils.processes.output import quietly
from manyhands.utils.pytorch.model_context import model_context
from manyhands.utils.pytorch.paging import is_paging
from manyhands.utils.pytorch.tensors import count_parameters, trainable


def profile_task(
    task: Task, factory: ModelFactory | None = None, *, batch_size: int = FEW, predicts: bool = False
) -> Task:
    """Profile a task: return it with its `Profile`, and with models in which the changing buffers are marked.

    ``factory``: what the task was made from, for example by adding adapters; its models load what a run saves.
    ``predicts``: whether the model will not be trained. Raises UserError if a run could not train the task.
    """
    if factory is None:
        task = (factory := model_factory_of(task)).task
    task, outline = replace(task, profile=None, traits=None) if task.traits else task, factory.outline
    if (predicts or (is_paging() and models.hides_nothing(task, outline))) and models.needs_no_weights(outline):
        with suppress(Exception):  # not every model works without weights, so only a failure with them counts
            return _profile(task, factory, without_weights(task.model), batch_size, predicts)
    size = sum(one.nbytes * (3 + one.requires_grad) for one in outline.parameters() if not is_lazy(one))  # in 3 copies
    if not is_paging():
        check_memory(size, f"{task.name} has {count_parameters(outline):,} weights. Training needs at least", "model")
    return _profile(task, factory, build(task), batch_size, predicts)


def _profile(task: Task, factory: ModelFactory, model: nn.Module, batch_size: int, predicts: bool) -> Task:
    with model_context(device_of(model)) as redirection:
        return _observe(task, factory, model, batch_size, predicts, redirection.named if redirection else set())


def _observe(
    task: Task, factory: ModelFactory, model: nn.Module, batch_size: int, predicts: bool, named: set[torch.device]
) -> Task:
    """``named`` collects the GPUs that the task's code names meanwhile."""
    has_weights = device_of(model).type != "meta"
    is_kept = has_weights and count_parameters(model) <= models.SMALL
    initial = [parameter.detach().clone() for parameter in trainable(model)] if is_kept else []
    saving, probe = SavingCheck(task, model), ModelProbe(model)
    reused = ReusedLayers(factory, model)
    has_room = is_kept or (has_weights and not is_paging())
    loaded = {}
    if factory.loads and has_room and not predicts:
        loaded["the initial weights"] = Sketch.of(model.parameters()).observation(least=ROUNDING)

    with seeds.seeded(0):
        task = check_outputs(with_scaling(task, model), model, FEW)
        if not trainable(model):
            raise UserError(f"the model of {task.name} has no parameter that requires a gradient")
        if has_weights:
            check_numbers(task, model)
    lr = base_lr(optimizer_for(task, model)) if callable(task.optimizer) else None
    passes = measure_passes(task, model)
    try:
        state = probe.train(task, batch_size)
    except UserError:
        if callable(task.optimizer):  # the true obstacle may be that it takes part in the backward pass, as in Opacus
            FlatOptimizer(replace(task, scheduler=None), build(task), 1, 1)
        raise
    marked = partial(mark, marks=state.changes, called=state.dense_order)
    traits = replace(probe.traits(task, marked(model)), lr=lr, item_seconds=_item_seconds(task))
    if named:
        traits = replace(traits, devices=frozenset(named), features=traits.features | {Feature.NAMES_DEVICE})
    if reused.share_state:  # threads must take turns; a copy of a layer would not see what your code sets in it
        traits = replace(traits, draws=True, draws_in_evaluation=True)

    notes, used = [*task.notes, *reused.notes()], [model]
    if isinstance(task.train, Items) and not task.train.repeats:
        notes.append("the Dataset has a random generator of its own, so the same seed does not give the same run")
    if task.update and Feature.REMEMBERS in traits.features:
        notes.append(
            "update= seems to keep state outside the model's tensors and the optimizer. The trial and all simulated "
            "workers share it, and checkpoints lack it: keep a counter, for example, in a buffer of the model"
        )
    if has_weights:
        notes += _unfrozen_parts(task, model, set(trainable(model)) if task.update else probe.learning)
        with seeds.seeded(1), quietly():
            second = factory.task.model()
        notes += saving.finish(TaskStep(replace(task, traits=traits), loss_of(task)), second)
        if _trained(second) == _trained(model):  # it has no adapters that the second one lacks
            used.append(marked(second))
    profile = Profile(state=state, traits=traits, passes=passes, loaded_weights=loaded)
    task = replace(task, profile=profile, notes=tuple(notes))
    return models.keeping(task.with_model(marked), [_reset(one, initial) for one in used if is_kept])


def _unfrozen_parts(task: Task, model: nn.Module, learning: set[torch.Tensor]) -> list[str]:
    """A note if a part has lost its evaluation mode, although ``no_grad`` or the optimizer keeps it from learning."""
    paths = getattr(model, WAS_EVALUATING, ())
    if not paths or "" in paths:
        return []
    if callable(task.optimizer):
        learning = learning & set(parameters_in(optimizers_for(task, model)))
    for path, part in model.named_modules():
        is_outermost = path in paths and path.rpartition(".")[0] not in paths
        if is_outermost and (own := trainable(part)) and learning.isdisjoint(own):
            advice = "to keep it in evaluation mode, freeze it with requires_grad_(False)"
            return [f"the run puts '{path}' into training mode, although it does not learn: {advice}"]
    return []


def _trained(model: nn.Module) -> list[str]:
    return [name for name, parameter in model.named_parameters() if parameter.requires_grad]


@torch.no_grad()
def _reset(model: nn.Module, parameters: list[torch.Tensor]) -> nn.Module:
    for parameter, values in zip(trainable(model), parameters, strict=True):
        parameter.copy_(values)
    return model


def _item_seconds(task: Task) -> float:
    if not isinstance(items := task.train, Items):
        return 0.0
    return min(timeit.repeat(partial(items.read, np.arange(FEW) % len(items), 0), number=1, repeat=3)) / FEW


def profile_of(task: Task) -> Profile:
    """The profile of a task; it is profiled first if it has none."""
    return task.profile or profile_of(profile_task(task, predicts=True))


def passes_of(task: Task, precision: Precision = FP32, *, as_on_gpu: bool = False) -> ForwardPasses:
    """The passes of a profiled task, measured again under other conditions: see `measure_passes`."""
    return _with_skeleton(task, partial(measure_passes, task, precision=precision, as_on_gpu=as_on_gpu))


def try_model(task: Task, samples: int) -> None:
    """Raise UserError unless the model of a profiled task can be trained on a batch of so many samples."""
    with seeds.seeded(0):
        _with_skeleton(task, partial(check_outputs, task, samples=samples))


def _with_skeleton[T](task: Task, use: Callable[[nn.Module], T]) -> T:
    if device_of(model := models.skeleton(task)).type == "meta":
        with suppress(Exception), model_context(device_of(model)):  # as in `profile_task`
            return use(model)
        model = build(task)
    with model_context(device_of(model)):
        return use(model)
