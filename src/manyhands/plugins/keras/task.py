"""Gives a task the loss, the metrics and the optimizer that its Keras model was compiled with."""

from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Any

import keras
import torch

from manyhands.learner.inspection.model_factory import taking
from manyhands.plugins.keras import parts, refusals
from manyhands.plugins.keras.archive import GivenModel
from manyhands.plugins.keras.batches import ClassCoding, split
from manyhands.plugins.keras.metrics import CompiledMetrics, is_accuracy
from manyhands.plugins.keras.module import KerasModule
from manyhands.plugins.keras.optimizer import compiled_optimizer, compiled_schedule, has_schedule
from manyhands.plugins.keras.reduction import counted_positions, with_reduction
from manyhands.tasks.profile import FEW
from manyhands.tasks.samples.batches import are_classes
from manyhands.tasks.task import Augmentation, Guess, Task
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.measures import Measure
from manyhands.utils.user_code.own_code import blaming


def adapt(task: Task, model: Any) -> tuple[Task, KerasModule]:
    """The task with modules instead of Keras models, and the module for ``model``, which the task has made.

    Fields of the task take precedence over ``compile``. Raises UserError if a run cannot follow the model.
    """
    refusals.check_model(model)
    batch = task.train.example(FEW) if task.has_data else _blank_batch(model)
    inputs, targets = split(batch)
    has_own_step = bool(task.step or task.update)
    if not has_own_step:
        refusals.check_methods(model)
        refusals.check_inputs(model, inputs)
    factory = _ModuleFactory(task, inputs, targets)
    with taking(task, batch), seeds.seeded(0), torch.no_grad():
        module = factory.module_of(model)
        with module.computing():
            outputs = None if has_own_step or batch is None else parts.call(model, inputs, training=False)
            has_regularisers = bool(model.losses)

    task = _with_images_of_keras(task)
    if model.compiled and task.loss is None and not has_own_step:
        if task.has_data:
            task = with_reduction(task, module, has_regularisers=has_regularisers)
        task = _with_compiled_step(task, model, factory, outputs, targets)
    else:
        refusals.check_own_loss(task, has_regularisers=has_regularisers)
        if model.compiled:
            task = replace(task, notes=(*task.notes, "the run uses the task's loss and metrics, not those of compile"))
    if model.compiled and model.optimizer and task.optimizer is None:
        task = _with_compiled_optimizer(task, model)
    elif task.scheduler and not callable(task.optimizer):
        raise UserError("scheduler= needs the optimizer of the Keras model: give one to compile, and not to the task")
    elif module.has_constraints:
        raise UserError(
            "only an optimizer of Keras applies the model's constraints: give one to compile, not to the task"
        )
    return task.made_by(factory), module


def _with_images_of_keras(task: Task) -> Task:
    """The task whose crops and flips take the place of the channels from Keras, if the shape does not show it."""
    augmentation = task.augmentation
    if type(augmentation) is not Augmentation or augmentation.channels_last is not None:
        return task
    if not task.has_data or Augmentation.for_images(task.input_shape):
        return task
    channels_last = keras.config.image_data_format() == "channels_last"
    return replace(task, augmentation=replace(augmentation, channels_last=channels_last))


def _blank_batch(model: Any) -> Any:
    """For a task without data: zeros as inputs, and no targets. None if the model does not declare its inputs."""
    if not getattr(model, "inputs", None):
        return None

    def zeros(declared: Any) -> Any:
        return keras.ops.zeros([size or 32 for size in declared.shape], declared.dtype)

    return keras.tree.map_structure(zeros, model.input if len(model.inputs) > 1 else model.inputs[0]), None


class _ModuleFactory:
    """Makes the task's models alike in all threads and processes, each of which has its own settings of Keras."""

    def __init__(self, task: Task, inputs: Any, targets: Any) -> None:
        self._make, self._inputs, self._targets = task.model, inputs, targets
        self._has_own_step = bool(task.step or task.update)
        self._is_given = isinstance(task.original_model, GivenModel)
        self._policy, self._data_format = keras.config.dtype_policy().name, keras.config.image_data_format()

    def __call__(self) -> KerasModule:
        is_on_meta = torch.get_default_device().type == "meta"
        with torch.device("cpu") if is_on_meta else nullcontext():
            return self.module_of(self.keras_model())

    def keras_model(self) -> Any:
        keras.config.set_dtype_policy(self._policy)
        keras.config.set_image_data_format(self._data_format)
        with keras.device("cpu"):
            return self._make()

    def module_of(self, model: Any) -> KerasModule:
        """A model without an Input gets its weights from a batch first, as in ``fit``."""
        if self._inputs is not None and not all(layer.built for layer in parts.layers_of(model)):
            with torch.no_grad():
                parts.call(model, self._inputs, training=False)
        if not model.weights:
            raise UserError("the Keras model has no weights: begin it with a keras.Input, or call it on a batch")
        return KerasModule(model, None if self._has_own_step else self._inputs, self._targets, is_given=self._is_given)


@dataclass(frozen=True)
class CompiledStep:
    """For `Task.step`."""

    coding: ClassCoding | None
    has_compiled_metrics: bool

    def __call__(self, module: KerasModule, batch: Any) -> dict[str, Any]:
        inputs, targets = split(batch)
        keras_targets = targets
        if self.coding and are_classes(targets):
            keras_targets = self.coding.keras_targets(targets)
        elif self.coding and not module.training:
            raise UserError(
                "most targets of the Keras model are exactly one class, but some in the test or validation data are "
                "not: give these data as arrays (x, y)"
            )
        outputs, loss = module.outputs_and_loss(inputs, keras_targets)
        positions = counted_positions(module.model, keras_targets, outputs)
        if self.coding:
            outputs = self.coding.scores(outputs)
        elif self.has_compiled_metrics:  # inside a dict, they reach the metrics with their shapes and masks
            outputs, targets = {"keras": outputs}, {"keras": targets}
        weight = {} if positions is None else {"weight": positions}
        return {"loss": loss, "outputs": outputs, "targets": targets, **weight}


def _with_compiled_step(task: Task, model: Any, factory: _ModuleFactory, outputs: Any, targets: Any) -> Task:
    """``outputs`` and ``targets`` are those of a batch."""
    classes = () if isinstance(task.classes, Guess) and all(map(str.isdigit, task.classes)) else task.classes
    if not isinstance(task.metrics, Guess) or task.test_step or outputs is None:
        return replace(task, classes=classes, step=CompiledStep(None, has_compiled_metrics=False))
    data = {name: part for name, part in task.parts.items() if part}
    targets = targets if task.has_data else outputs  # the server of sites needs only the names of the metrics
    coding = ClassCoding.of(outputs, targets, list(data.values()))
    measures: tuple[Measure, ...] = task.metrics
    metrics = CompiledMetrics(factory.keras_model, model) if parts.new_metrics(model) else None
    with blaming(f"the metrics of the Keras model fail with the data of {task.name}"):
        listed = metrics.built(outputs, targets).metrics if metrics else []
        if coding and not _classifies(model, listed, coding):
            coding = None
        if metrics and listed:
            measures = metrics.measures(outputs, targets, coding)
    numbered: dict[str, Any] = {name: coding.numbered(part) for name, part in data.items() if coding}
    step = CompiledStep(coding, has_compiled_metrics=True)
    return replace(task, classes=classes, metrics=measures, step=step, **numbered)


def _classifies(model: Any, metrics: list[Any], coding: ClassCoding) -> bool:
    """Whether the outputs predict classes. They could also be embeddings, or a single logit with any threshold."""
    if any(is_accuracy(metric, coding) for metric in metrics):
        return True
    loss = str(getattr(model.loss, "name", model.loss))
    has_threshold = not coding.labels.is_binary or not getattr(model.loss, "from_logits", False)
    return "crossentropy" in loss and has_threshold and all(metric.name != "accuracy" for metric in metrics)


def _with_compiled_optimizer(task: Task, model: Any) -> Task:
    refusals.check_optimizer(model)
    if int(model.optimizer.iterations):
        note = "the Keras model was trained before: the run starts from its weights, with a new optimizer"
        task = replace(task, notes=(*task.notes, note))
    if task.scheduler:
        if has_schedule(model):
            raise UserError("the Keras optimizer has a LearningRateSchedule already: remove it, or remove scheduler=")
        return replace(task, optimizer=compiled_optimizer)
    scheduler = compiled_schedule if has_schedule(model) else None
    return replace(task, optimizer=compiled_optimizer, scheduler=scheduler, scheduler_interval="step")
