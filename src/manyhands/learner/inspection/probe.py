"""Trains a model for a few steps as a plain loop would, to observe its state and how it behaves."""

from contextlib import ExitStack, nullcontext
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction

from manyhands.learner.adapters import Adapter, Factor
from manyhands.learner.counting import uncompiled
from manyhands.learner.inspection.activations import storage_of
from manyhands.learner.inspection.divisibility import is_noisy_sum, why_indivisible
from manyhands.learner.inspection.testing import is_sum
from manyhands.learner.inspection.watch import StepWatch, global_generators, variables
from manyhands.learner.known_layers import hooks_of, is_known, is_ordinary
from manyhands.learner.loss import loss_of
from manyhands.learner.loss_calls import LossCalls
from manyhands.learner.scores.evaluation_step import EvaluationStep
from manyhands.learner.state import checksum, device_of, is_unfrozen, unfrozen, untrained
from manyhands.learner.step import TaskStep
from manyhands.tasks.keras_models import AdaptedModel
from manyhands.tasks.layers.dropout import Dropout
from manyhands.tasks.own_parts import is_all_built_in
from manyhands.tasks.profile import EXAMPLES, FEW, Feature, State, Traits
from manyhands.tasks.samples.batches import on_device
from manyhands.tasks.samples.sources import Items, Samples, listed_labels
from manyhands.tasks.task import Task
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import (
    acts_as,
    count_parameters,
    evaluation_mode,
    graph_of,
    statistics_of,
    trainable,
)
from manyhands.utils.user_code.own_code import blaming

STEPS, FEW_STEPS = 32, 2
"""of a small model with code of its own, which may change a buffer only now and then, and of any other model"""
FEW_PARAMETERS = 200_000
"""parameters of such a small model"""
NUDGE = 0.003
"""by which a step moves each parameter: enough for an average of the weights to follow"""
_UNSTEADY = {Feature.OWN_STEP, Feature.COLLATE, Feature.OWN_BUFFERS, Feature.REMEMBERS, Feature.READS_VALUES}
"""with these, code of your own may do something in a later step that it has not done in the first ones"""
_WATCHED = {Feature.OWN_STEP, Feature.UNUSED, Feature.COUNTS_BATCHES, Feature.OWN_BUFFERS, Feature.CHANGES_WEIGHTS}
"""with these, a run also has to watch a model of known layers"""


class ModelProbe:
    """A probe that finds out what a model does in a training step.

    Make it with a new model, before that computes anything. A model without weights takes one forward pass.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module, self._dry = module, device_of(module).type == "meta"
        self._places = untrained(module)
        tensors = {path: getattr(*place) for path, place in self._places.items()}
        self._shapes = {path: tensor.shape for path, tensor in tensors.items()}
        self._infinite = {path for path, one in tensors.items() if not (one.is_meta or one.to_dense().isfinite().all())}
        self._start = {path: _content(tensor) for path, tensor in tensors.items()}
        self._features: set[Feature] = set()
        self._changed: set[str] = set()
        self._called: list[str] = []
        """the dense layers and the others with trained weights, in the order of their calls in the first step"""
        self.learning: set[Tensor] = set()
        """the parameters that have got a gradient"""

    def train(self, task: Task, batch_size: int) -> State:
        """Take the steps. Raises UserError if one fails, or if workers could not exchange what the model changes."""
        assert task.traits
        step, owners = TaskStep(task, loss_of(task)), [*self._module.modules(), task.loss, task.update]
        batches = [task.example(FEW), task.example(EXAMPLES)]
        small = count_parameters(self._module) <= FEW_PARAMETERS and task.traits.evaluation_batch >= 500
        is_plain_keras = isinstance(self._module, AdaptedModel) and not self._module.own_code()
        longer = small and not (self._dry or is_plain_keras or self._has_known_code(task))
        self._step(step, batches[0], 0)
        if not self._dry:
            remembered = variables(owners)  # the first step may fill a cache
            for number in range(1, STEPS if longer else FEW_STEPS):
                self._step(step, task.example(EXAMPLES if number % 2 else FEW), number)
            if longer and task.traits.direct:  # the code may depend on the size of the batch
                repeated = torch.arange(max(FEW, batch_size), device="cpu") % EXAMPLES
                self._step(step, tuple(one[repeated] for one in batches[1]), 1)
                self._step(step, task.example(FEW), 0)
            self._features |= {Feature.REMEMBERS} if variables(owners) != remembered else set()
        changes = self._changes(task)
        dense_order, later_layers = self._order_of_layers()
        return State(
            parameters=sum(map(Tensor.numel, trainable(self._module))),
            changes=changes,
            infinite=tuple(path for path in changes if path in self._infinite),
            dense_order=dense_order,
            later_layers=later_layers,
        )

    def _order_of_layers(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """See `State.dense_order` and `State.later_layers`."""
        layers = dict(self._module.named_modules())
        order: list[str] = []
        convolutions: list[str] = []
        later: list[str] = []
        for name in self._called:
            if acts_as(layers[name], nn.Linear):
                order.append(name)
                convolutions, later = [], []
            elif isinstance(layers[name], Factor):
                continue  # it is a part of the layer that it adapts
            elif acts_as(layers[name], nn.modules.conv._ConvNd):
                convolutions.append(name)
                later = []
            else:
                later.append(name)
        return (*order, *convolutions), tuple(later)

    def _has_known_code(self, task: Task) -> bool:
        known_loss = task.loss is None or is_known(task.loss) or bool(task.acting)
        return bool(task.traits and task.traits.direct) and known_loss and is_ordinary(self._module)

    def _step(self, step: TaskStep, batch: Any, number: int) -> None:
        """The first ones are watched closely."""
        module, watch = self._module, StepWatch(self._module)
        batch, closely = on_device(batch, device_of(module)), number < FEW_STEPS
        storages = {path: storage_of(getattr(*place)) for path, place in untrained(module).items()}
        trained = set(map(storage_of, trainable(module)))
        with seeds.seeded(number):
            before = global_generators()
            with blaming(f"step {number + 1} of a trial of {step.task.name} fails"):
                with self._as_in_a_run(), uncompiled(), watch if closely else nullcontext():
                    loss = step(module, batch, look=False).loss
                nodes = list(graph_of(loss)) if closely else []
                if not (self._dry or step.task.update):
                    loss.backward()  # type: ignore[no-untyped-call]
            self._features |= {feature for feature, state in global_generators().items() if state != before[feature]}
        self._features |= watch.features | ({Feature.CHANGES_WEIGHTS} if watch.written & trained else set())
        self._note_graph(step.task, nodes)
        self._note_changes({path for path, storage in storages.items() if storage in watch.written})
        if not self._dry:
            self._descend()

    def _as_in_a_run(self) -> ExitStack:
        """Gives this package's dropouts their own random numbers, and notes the first calls of layers with weights."""
        stack = ExitStack()
        for name, layer in self._module.named_modules():
            if isinstance(layer, Dropout):
                stack.callback(setattr, layer, "seed", layer.seed)
                layer.seed = 0
            elif not self._called and (acts_as(layer, nn.Linear) or _has_trained_weights(layer)):
                stack.enter_context(layer.register_forward_pre_hook(lambda *_, name=name: self._called.append(name)))
        return stack

    def _note_graph(self, task: Task, nodes: list[Any]) -> None:
        if any("Checkpoint" in type(node).__name__ for node in nodes):
            self._features.add(Feature.IRREGULAR_GRADIENTS)
        elif any(isinstance(node, BackwardCFunction) and not is_known(node._forward_cls) for node in nodes):  # type: ignore[attr-defined]
            self._features.add(Feature.CUSTOM_BACKWARD)
        others = {node.variable for node in nodes if isinstance(getattr(node, "variable", None), nn.Parameter)}
        _check_others(task, others - set(trainable(self._module)))

    def _note_changes(self, written: set[str]) -> None:
        """A tensor that is saved also counts if it is ``written`` with the same values: others may follow."""
        now = untrained(self._module)
        for path, (layer, name) in self._places.items():
            rewritten = path in written and (self._dry or _is_saved(layer, name)) and path not in self._infinite
            if path not in self._changed and (
                rewritten or path not in now or _content(getattr(layer, name)) != self._start[path]
            ):
                self._changed.add(path)

    @torch.no_grad()
    def _descend(self) -> None:
        for parameter in trainable(self._module):
            if parameter.grad is None:
                self._features.add(Feature.UNUSED)
                continue
            self.learning.add(parameter)
            if parameter.grad.is_sparse:
                self._features.add(Feature.IRREGULAR_GRADIENTS)
            parameter.sub_(parameter.grad.to_dense().nan_to_num().sign(), alpha=NUDGE)
            parameter.grad = None

    def _changes(self, task: Task) -> dict[str, bool]:
        """See `State.changes`."""
        if unknown := [name for name in task.statistics if not any(fnmatchcase(path, name) for path in self._places)]:
            raise UserError(f"statistics=: the model of {task.name} has no buffer or frozen parameter '{unknown[0]}'")
        changes, now = {}, untrained(self._module)
        for path, (layer, name) in self._places.items():
            if is_unfrozen(layer, name):
                raise UserError(unfrozen(path))
            if path not in now or getattr(layer, name).shape != self._shapes[path]:
                if _is_saved(layer, name):
                    raise UserError(
                        f"the buffer '{path}' of {task.name} changes its shape, so workers cannot average it"
                    )
                changes[path] = False  # a cache
                continue
            corrected = name == "weight" and name in layer._buffers and hasattr(layer, "adapter")  # by the server
            declared = any(fnmatchcase(path, one) for one in task.statistics)
            changes[path] = path in self._changed or corrected or declared
        return changes

    def traits(self, task: Task, module: nn.Module) -> Traits:
        """All traits of the task, from the model once it is trained and marked."""
        assert task.traits
        step, known = TaskStep(task, loss_of(task)), self._has_known_code(task)
        features = self._features | _visible_features(task, module)
        touches, differentiates, draws, sums = False, False, False, task.traits.sums
        if not self._dry:
            touches, repeats = _in_training(step, module)
            repeats = repeats or bool(task.update)  # it may step with the gradients that it finds
            differentiates, draws = _in_evaluation(EvaluationStep(task, loss_of(task)), module)
            sums = sums or (task.reduction is None and _sums(step, module, features))
            features |= set() if repeats or Feature.OWN_BUFFERS in features else {Feature.REMEMBERS}
        sums = sums if task.reduction is None else task.reduction == "sum"
        features |= {Feature.SUMMED_LOSS} if sums else set()
        features |= {Feature.IRREGULAR_GRADIENTS} if touches else set()
        draws = draws or bool(features & _UNSTEADY and not known) or task.test_step is not None
        return replace(
            task.traits,
            features=frozenset(features),
            known=known and not features & _WATCHED,
            draws=draws or bool(features & {Feature.TORCH_RANDOM, Feature.OTHER_RANDOM}),
            draws_in_evaluation=draws,
            overlaps=not features & {Feature.OTHER_TYPES, Feature.IRREGULAR_GRADIENTS},
            touches_gradients=touches,
            differentiates=differentiates,
            sums=sums,
            indivisible=None if self._dry else _indivisible(step, module),
            weighs=not (sums or self._dry) and _weighs(step, module, features),
        )


def _content(tensor: Tensor) -> object:
    return (id(tensor), storage_of(tensor)) if tensor.is_meta else checksum(tensor)


def _is_saved(layer: nn.Module, name: str) -> bool:
    return name not in layer._non_persistent_buffers_set


def _visible_features(task: Task, module: nn.Module) -> set[Feature]:
    """The features that the task and its marked model show without a step."""
    assert task.traits
    layers, changing = list(module.modules()), [(layer, tensor) for layer, _, tensor in statistics_of(module)]
    hooks = [hook for part in (*layers, *module.parameters(), task.loss) for hook in hooks_of(part)]
    of_all = [hooks for name, hooks in vars(nn.modules.module).items() if fnmatchcase(name, "_global_*ward*_hooks")]
    norms = [tensor for layer, tensor in changing if isinstance(layer, nn.modules.batchnorm._NormBase)]
    found = {
        Feature.OWN_STEP: not task.traits.direct,
        Feature.ACTING: task.acting,
        Feature.COLLATE: getattr(task.train, "collate", None),
        Feature.OTHER_TYPES: any(parameter.dtype != torch.float32 for parameter in trainable(module)),
        Feature.ADAPTERS: any(isinstance(layer, Adapter) for layer in layers),
        Feature.HOOKS: any(of_all) or any(not _is_of_adapter(hook) for hook in hooks),
        Feature.COUNTS_BATCHES: any(not tensor.is_floating_point() for tensor in norms),
        Feature.OWN_BUFFERS: sum(not hasattr(layer, "adapter") for layer, _ in changing) > len(norms),
        Feature.READS_VALUES: any(isinstance(layer, AdaptedModel) for layer in layers),  # it may
        Feature.SEEDED_DROPOUT: any(isinstance(layer, Dropout) and layer.rate for layer in layers),
    }
    return {feature for feature, has in found.items() if has}


def _is_of_adapter(hook: Any) -> bool:
    return getattr(getattr(hook, "func", hook), "__module__", "") == Adapter.__module__


def _check_others(task: Task, others: set[nn.Parameter]) -> None:
    """Raise UserError if the loss depends on these parameters outside the model, and they are meant to be trained."""
    if not others:
        return
    original = task.original_model() if task.given_model is None else task.given_model
    if not others.isdisjoint(original.parameters()):
        raise UserError(
            f"the loss of {task.name} uses the parameters of your own module, but workers train copies of it: use the "
            "model that step=lambda model, batch: … is given"
        )
    if task.step:
        raise UserError(
            f"the step of {task.name} uses a parameter of shape {list(others.pop().shape)} that is not in the model "
            "that it is given: make it a part of the model, or freeze it with requires_grad_(False)"
        )


def _in_training(step: TaskStep, module: nn.Module) -> tuple[bool, bool]:
    """Whether a step changes gradients before its loss is returned, and whether the same step repeats that loss."""
    gradients = {parameter: torch.ones_like(parameter) for parameter in trainable(module)}
    for parameter, gradient in gradients.items():
        parameter.grad = gradient
    losses = []
    for _ in range(2):
        with seeds.seeded(0), uncompiled():
            losses.append(step(module, step.task.example(FEW), look=False).loss.detach())
    touches = any(parameter.grad is not gradient or gradient._version for parameter, gradient in gradients.items())
    module.zero_grad()
    return touches, losses[0].allclose(losses[1], rtol=0, atol=0, equal_nan=True)


def _in_evaluation(step: EvaluationStep, module: nn.Module) -> tuple[bool, bool]:
    """Whether a step in evaluation mode fails without gradients, and whether it may draw random numbers."""
    batch = step.example(FEW)
    with seeds.seeded(0), torch.no_grad(), evaluation_mode(module), uncompiled():
        before = global_generators()
        try:
            step(module, batch, look=False)
        except RuntimeError:  # it has not failed with gradients
            return True, True
        return False, global_generators() != before


def _weighs(step: TaskStep, module: nn.Module, features: set[Feature]) -> bool:
    """See `Traits.weighs`. The first batches may happen to be alike, so this also looks at how the loss counts."""
    task = step.task
    assert task.traits
    if (task.traits.per_sample and not task.update) or task.acting:
        return False
    each = set()
    for samples in (FEW, EXAMPLES):
        batch = task.example(samples)
        with seeds.seeded(0), uncompiled(), LossCalls() as calls:
            outcome = step(module, batch)
        module.zero_grad()
        if outcome.weight is None:
            return False
        if calls.counts_unevenly or outcome.stated:
            return True
        each.add(outcome.weight / samples)
    if len(each) > 1 or (each != {1} and features & {Feature.COLLATE, Feature.READS_VALUES}):
        return True
    if isinstance(task.train, Samples):
        return calls.over_classes and bool(task.train.targets.min() < 0)
    labels = listed_labels(task.train.dataset) if isinstance(task.train, Items) else None
    return calls.over_classes and (each != {1} or (labels is not None and bool(labels.min() < 0)))


def _sums(step: TaskStep, module: nn.Module, features: set[Feature]) -> bool:
    """Whether the training loss is a sum over the samples."""
    task = step.task
    assert task.traits
    if task.traits.per_sample or task.acting or task.update:
        return False
    samples = EXAMPLES if min(task.traits.evaluation_batch, task.traits.logits_batch) >= 4 * EXAMPLES else 1
    places = np.arange(samples) % len(task.train)

    def loss_of_copies(copies: int) -> Tensor:
        with seeds.seeded(0), evaluation_mode(module):
            return step(module, task.unpack(task.train.read(np.tile(places, copies), 0)), look=False).loss

    sums = is_sum(loss_of_copies) or (Feature.TORCH_RANDOM in features and is_noisy_sum(step, module, places.tolist()))
    module.zero_grad()
    return sums


def _indivisible(step: TaskStep, module: nn.Module) -> Literal["mixed", "coupled"] | None:
    """See `Traits.indivisible`. Only a loss with code of the user's can be."""
    task = step.task
    assert task.traits
    is_usual = not task.traits.own_loss and (task.loss is None or is_known(task.loss))
    if is_usual or task.traits.per_sample or task.acting or task.update or task.reduction == "mean":
        return None
    if is_all_built_in(task):
        return None
    has_room = min(task.traits.evaluation_batch, task.traits.logits_batch) >= 4 * EXAMPLES
    return why_indivisible(step, module, FEW if has_room else 1)


def _has_trained_weights(layer: nn.Module) -> bool:
    """Whether a layer trains parameters besides those of its children."""
    return any(parameter.requires_grad for parameter in layer.parameters(recurse=False))
