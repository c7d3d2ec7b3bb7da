"""Makes sure that each call of a task's ``model`` gives a new, complete model in training mode."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from manyhands.learner.known_layers import hooks_of
from manyhands.learner.lightning import as_lightning, is_lightning
from manyhands.learner.loss import loss_of
from manyhands.learner.scores.evaluation_step import EvaluationStep
from manyhands.learner.state import device_of
from manyhands.learner.synced_norm import with_own_norms
from manyhands.tasks.keras_models import adapt, check_backend, is_keras_model, keras_on_cpu
from manyhands.tasks.samples.batches import describe
from manyhands.tasks.shapes import copy_of, emptied, has_weights, on_meta
from manyhands.tasks.task import Task
from manyhands.tasks.wrappers import has_own_wrapper, inner_model, on_one_device, prefix_of, unwrapped
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.processes.output import quietly
from manyhands.utils.pytorch.model_context import model_context
from manyhands.utils.pytorch.paging import paged
from manyhands.utils.pytorch.spill import release_pages
from manyhands.utils.pytorch.tensors import evaluation_mode, training_mode
from manyhands.utils.user_code.own_code import blaming

WAS_EVALUATING = "_manyhands_was_evaluating"
"""attribute of a model that was made in other modes: the paths of the layers that were put into training mode"""
_TRAINED = (torch.float32, torch.bfloat16, torch.float16)


class ModelFactory(NamedTuple):
    """A task with a model factory: its models share no tensor, have their shapes, and are in training mode."""

    task: Task
    outline: nn.Module
    """one of its models, without weights; its lazy layers have no shapes yet"""
    loads: bool
    """whether its function needs real weights, which it loads, for example"""
    originals: tuple[tuple[str, nn.Module], ...] = ()
    """if its models are copies: the layers without tensors that they are copied from, each after its path"""


def model_factory_of(task: Task, *, has_own_strategy: bool = False) -> ModelFactory:
    """Raises UserError if the task makes no model that can be trained. A strategy of your own sees the model, too."""
    module = on_meta(task.model)
    loads = not isinstance(module, nn.Module)
    originals: tuple[tuple[str, nn.Module], ...] = ()
    if not isinstance(module, nn.Module) or has_weights(module):
        task = task.with_model(copy_of)  # it may return the same layers each time
        if isinstance(module, nn.Module):
            layers = (
                inner_model(module) if _loses_wrappers(task, module, has_own_strategy) else module
            ).named_modules()
            originals = tuple((path, layer) for path, layer in layers if not list(_tensors(layer)))
        module = copy_of(module) if isinstance(module, nn.Module) else build(task)
    if inner_model(module) is not module:
        task, module = _of_wrapped_model(task, module, has_own_strategy)
    if is_keras_model(module):
        task, module = adapt(task, module)
    elif any(map(is_keras_model, module.modules())):
        note = "Keras layers inside a module of torch ignore its mode: call them with training=self.training"
        task = replace(task, notes=(*task.notes, note))
    if is_lightning(module):
        task, module = as_lightning(task, module)
    if any(map(is_lazy, _tensors(module))):
        task = task.with_model(partial(_initialise, task=task))
    for name, parameter in module.named_parameters():
        if parameter.requires_grad and parameter.dtype not in _TRAINED:
            kind = str(parameter.dtype).removeprefix("torch.")
            raise UserError(
                f"the parameter '{name}' of {task.name} is {kind}, but workers train in float32: use model.float()"
            )
    outline = copy_of(module, emptied) if has_weights(module) else module
    return ModelFactory(task.with_model(_training), outline, loads, originals)


def _passes_model_on(task: Task) -> bool:
    """Whether a function of the task gets the model."""
    return any(map(callable, (task.step, task.test_step, task.update, task.optimizer)))


def _loses_wrappers(task: Task, module: nn.Module, has_own_strategy: bool) -> bool:
    """Whether the run takes the wrappers off, because no code of yours could miss them."""
    is_seen = task.shows_wrappers and (has_own_strategy or _passes_model_on(task))
    return not has_own_wrapper(module) and (not is_seen or is_keras_model(inner_model(module)))


def _of_wrapped_model(task: Task, module: nn.Module, has_own_strategy: bool) -> tuple[Task, nn.Module]:
    """Return the task and the model, with or without their wrappers."""
    change: Callable[[nn.Module], nn.Module] = on_one_device
    if _loses_wrappers(task, module, has_own_strategy):
        change = partial(unwrapped, keeps_names=_passes_model_on(task))
    else:
        task = replace(task, corrected=(*task.corrected, "kept wrappers"))
    task = replace(task, wrapper_prefix=prefix_of(module))
    task = replace(task, statistics=tuple(map(task.name_in_model, task.statistics)))
    return task.with_model(change), change(module)


def made_once(task: Task, seed: int) -> Task:
    """The task with copies of the model with which a run of this seed starts, so that it is loaded only once."""
    return task.made_by(_Prototype(task.model, seed))


def is_made_once(task: Task) -> bool:
    """Whether the task copies a model that `made_once` has loaded, which then depends on the run's seed."""
    make: object = task.model
    while isinstance(make, partial) and not isinstance(make.func, _Prototype):
        make = getattr(make, "__wrapped__", None)
    return isinstance(make, partial)


class _Prototype:
    """Copies one model. Another process makes its own, which waits in files if it is large."""

    def __init__(self, make: Callable[[], nn.Module], seed: int, pages: bool = False) -> None:
        self._make, self._seed = make, seed
        with seeds.seeded(seeds.of_weights(seed)), quietly(), paged(pages):
            self._module = make()

    def __call__(self) -> nn.Module:
        copy = copy_of(self._module, emptied if torch.get_default_device().type == "meta" else None)
        release_pages()
        return copy

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._make, self._seed, True)


def build(task: Task) -> nn.Module:
    """A model of the task; raises UserError if that fails."""
    with blaming(f"the model of {task.name} cannot be made"), seeds.seeded(0), keras_on_cpu():
        module = task.model()
    check_backend(module)
    if not isinstance(module, nn.Module):
        raise UserError(f"model= of {task.name} must return an nn.Module, not {type(module).__name__}")
    return module


def build_unshared(task: Task) -> nn.Module:
    """`build` a model whose weights you can overwrite, even if the task's function reuses a pretrained part.

    A second model shows what is reused. On "meta", the function could leave empty layers in a model of the user.
    """
    module = build(task)
    if task.given_model is not None or is_keras_model(module):  # their weights are always copied
        return module
    with quietly():
        is_reused = _share_memory(module, build(task))
    return copy_of(module) if is_reused else module


def _share_memory(one: nn.Module, other: nn.Module) -> bool:
    return not set(map(_address, _tensors(one))).isdisjoint(map(_address, _tensors(other)))


def _address(tensor: Tensor) -> int:
    """The address of a tensor's data, or its id if it has none."""
    with suppress(RuntimeError, ValueError):  # sparse and lazy tensors have no storage
        return tensor.data_ptr() or id(tensor)
    return id(tensor)


def _tensors(module: nn.Module) -> Iterator[Tensor]:
    return chain(module.parameters(), module.buffers())


def _training(module: nn.Module) -> nn.Module:
    if any(tensor.is_cuda or tensor.is_mps for tensor in _tensors(module)):
        module.cpu()  # the run chooses the device
    evaluating = {path: layer for path, layer in module.named_modules() if not layer.training}
    training_mode(with_own_norms(module))
    if evaluating.keys() != {path for path, layer in module.named_modules() if not layer.training}:
        vars(module)[WAS_EVALUATING] = tuple(path for path, layer in evaluating.items() if layer.training)
    return module


def _initialise(module: nn.Module, task: Task) -> nn.Module:
    """Let lazy layers see a batch, from which they take their shapes."""
    step = EvaluationStep(task, loss_of(task))
    batch = step.example(2)
    with evaluation_mode(module), model_context(device_of(module)), taking(task, batch):
        step(module, batch, look=False)
    if lazy := [name for name, parameter in module.named_parameters() if is_lazy(parameter)]:
        raise UserError(f"the lazy parameter '{lazy[0]}' of {task.name} has no shape after a batch: give its layer one")
    return module


def taking(task: Task, batch: Any) -> AbstractContextManager[None]:
    """Turn the failure of a step into a UserError that describes its batch."""
    who, advice = "model", ""
    if task.update:
        who = "update"
    elif task.step:
        who = "step"
    if (model := task.given_model) is not None and any(map(hooks_of, model.modules())):
        advice = "; the hooks of a copy may use the original, so give the task a function that makes the model"
    return blaming(f"the {who} of {task.name} does not take a batch of {describe(batch)}", advice=advice)
