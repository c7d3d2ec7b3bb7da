"""Observes what a task does with a fixed batch and seed, so that a later command can tell whether it has changed.

The model computes on the processor with plain PyTorch, whatever device and kernels the run has. Other processors and
threads still round differently. So a second copy takes the same steps with slightly disturbed weights, which shows how
much rounding matters to this model.

The probe leaves no trace. Its copies of the model and the loss share their weights, in which it flips one bit and then
restores it. It also puts all random generators and global counters back. What fails here is left out.
"""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from copy import copy, deepcopy
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.learner.counting import uncompiled
from manyhands.learner.evaluation_step import EvaluationStep
from manyhands.learner.inspection.model_factory import build
from manyhands.learner.inspection.sketches import Sketch
from manyhands.learner.loss import OwnLoss, loss_of
from manyhands.learner.metric_state import MetricState
from manyhands.learner.optimizer_state import groups_of
from manyhands.learner.scheduler import SchedulerValues, rate_of
from manyhands.learner.step import StepOutput, TaskStep, outputs_of
from manyhands.learner.torch_optimizer import optimizer_for, optimizers_for
from manyhands.tasks.augmentation import Augmentation
from manyhands.tasks.batches import on_device, tensors_in
from manyhands.tasks.layers.dropout import Dropout
from manyhands.tasks.metrics import Metric
from manyhands.tasks.own_parts import parts_with_code, sources_of
from manyhands.tasks.profile import EXAMPLES
from manyhands.tasks.shapes import copy_of
from manyhands.tasks.sources import Items, Source, digest_of, is_read_lazily
from manyhands.tasks.task import Task
from manyhands.utils import seeds
from manyhands.utils.config.own_code import in_one_line
from manyhands.utils.config.own_state import keeping_state
from manyhands.utils.config.reachable import reachable
from manyhands.utils.observations import VALUE_OF, Observation, Observations
from manyhands.utils.system.defaults import exact_products
from manyhands.utils.system.device import CPU
from manyhands.utils.system.tensors import evaluation_mode, trainable

ROUNDING = 2e-5
"""the least relative tolerance of anything that a forward pass computes"""
GRADIENT, GRADIENT_OF_OTHER_BITS = 1e-3, 0.1
"""the same for the gradient. If the forward pass has other bits, a ReLU or a maximum may switch, and then it jumps"""
READS = {"training": 64, "validation": 16, "test": 16}
"""of a Dataset's `Items.probed`. Each has its own seed, so that a rare augmentation shows too"""
MOST_BYTES = 2**25
"""of a Dataset's tensor that is digested whole"""
AUGMENTATIONS = 16
SCHEDULED_STEPS = 100
_HOW_TO_COMPUTE = ("params", "param_names", "fused", "foreach", "capturable", "differentiable")
"""entries of a parameter group that are no part of the algorithm, and may depend on the device"""
_DISTURBED_BIT = {torch.float32: (torch.int32, 32), torch.bfloat16: (torch.int16, 1), torch.float16: (torch.int16, 1)}
"""for each type of weights, an integer type of its size, and a bit that changes a number by more than rounding does"""


def observe_items(task: Task) -> Observations:
    """Return sketches of some items of the task's Datasets, each read with its own seed, and of their tensors."""
    observations: Observations = {}
    for name, source in sources_of(task).items():
        if isinstance(source, Items) and is_read_lazily(source):
            with suppress(Exception):
                held = digest_of(tensors_held_by(source.dataset))
                observations[f"the {name} items"] = _of_items(source, READS[name])
                if held == digest_of(tensors_held_by(source.dataset)):  # otherwise it has a cache
                    observations[f"{VALUE_OF}a tensor in the {name} data"] = Observation(digest=held)
    return observations


def tensors_held_by(dataset: object) -> list[Any]:
    """Return the tensors and arrays that a Dataset holds in memory, such as all its labels."""
    tensors = [value for value in reachable(dataset) if type(value) in (Tensor, np.ndarray)]
    dense = [tensor for tensor in tensors if getattr(tensor, "layout", torch.strided) == torch.strided]
    return [tensor for tensor in dense if tensor.nbytes <= MOST_BYTES]


def _of_items(source: Items, count: int) -> Observation:
    places = np.resize(source.probed, count)
    generators = seeds.generators_among(reachable(source.dataset, source.collate))

    def read() -> Sketch:
        with seeds.borrowed(generators):
            batches = (source.read(places[[number]], seed=number) for number in range(len(places)))
            return Sketch.of(tensor for batch in batches for tensor in tensors_in(batch))

    sketch = read()
    disturbance = 0.0 if source.repeats else sketch.change_to(read())
    return sketch.observation(least=ROUNDING, disturbance=disturbance, basis=dropout_mask())


class BehaviourProbe:
    """Observes one step of a task. Make it before the model's first forward pass."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        self._weights = Sketch.of(model.parameters())
        self._models = [_copy_to_probe(task, model) for _ in range(2)]
        self.notes: list[str] = []
        """for the run's warnings, if the training step could not be observed"""

    def observe(self, task: Task) -> Observations:
        """Take the steps, once. ``task`` must have its traits and its metrics by now."""
        observations = {"the initial weights": self._weights.observation(least=ROUNDING)}
        plain = _Trial(task, self._models.pop(), is_disturbed=False)
        disturbed = _Trial(task, self._models.pop(), is_disturbed=True)
        layers = map(type, plain.model.modules())
        functions = task.loss, task.step, task.test_step, task.update, task.augmentation, task.scheduler
        with keeping_state(*layers, *functions):
            return observations | self._observe(task, plain, disturbed)

    def _observe(self, task: Task, plain: "_Trial", disturbed: "_Trial") -> Observations:
        observations: Observations = {}
        for observe in (_of_optimizer, _of_schedule):
            with suppress(Exception), plain.leaving_no_trace():
                observations |= observe(task, plain.model)
        for compare in (_of_augmentation, _of_evaluation):
            with suppress(Exception):
                observations |= compare(plain, disturbed)
        try:
            observations |= _of_training(plain, disturbed)
        except Exception as error:
            problem = f"a copy of the model cannot take a step ({in_one_line(error)})"
            self.notes.append(f"{problem}, so choose a new --out whenever you change its settings")
        return observations


def _copy_to_probe(task: Task, model: nn.Module) -> nn.Module:
    """Return a copy that shares the weights. Those that are all zero get values, or they would hide other layers."""
    try:
        twin = copy_of(model, _sharing_weights)
    except Exception:  # it has a lock or an open file, for example
        twin = build(task)
    for number, parameter in enumerate(trainable(twin)):
        if not parameter.any():
            parameter.data = seeds.normal(parameter, "probe", number, std=0.02).to(parameter.dtype)
    for layer in twin.modules():
        if isinstance(layer, Dropout):
            layer.seed = 0
    return twin


def _sharing_weights(tensor: Tensor) -> Tensor:
    if isinstance(tensor, nn.Parameter):
        return nn.Parameter(tensor.data, tensor.requires_grad)
    return tensor.detach().clone()


# ---- the steps


class _Pass(NamedTuple):
    """What a model has computed for the batch."""

    outputs: Sketch
    loss: Sketch
    basis: str
    """the `dropout_mask`; empty if the pass has drawn no random numbers"""


class _Trial:
    """Takes the steps with one copy of the model."""

    def __init__(self, task: Task, model: nn.Module, *, is_disturbed: bool) -> None:
        self.task, self.model, self._is_disturbed = task, model, is_disturbed
        self._generators = seeds.generators_among(reachable(model, *parts_with_code(task).values()))

    def augment(self) -> Sketch:
        with self.leaving_no_trace():
            batch = _first(self.task.train, EXAMPLES)
            generators = (torch.Generator().manual_seed(seed) for seed in range(AUGMENTATIONS))
            return Sketch.of(self.task.unpack(deepcopy(batch), generator)[0] for generator in generators)

    def evaluate(self) -> tuple[_Pass, dict[str, Sketch]]:
        """Return the pass, and the value of each metric of yours."""
        task, scores = self.task, {}
        samples = min(EXAMPLES, task.batch_size_of("test") or EXAMPLES)
        source = task.train if task.acting else task.test  # its test samples are only seeds
        with self.leaving_no_trace(), evaluation_mode(self.model):
            passed, outcome = self._forward(EvaluationStep, _first(source, samples))
            for metric in task.metrics:
                if isinstance(metric, Metric) and not task.acting:
                    with suppress(Exception), torch.no_grad():  # an AUC of a few samples may have no value
                        state = MetricState(metric, task, CPU)
                        state.add(outcome.outputs, outcome.targets, samples)
                        scores[metric.name] = _sketch_of_numbers([metric.of_mean(state.value())])
        return passed, scores

    def train(self) -> tuple[_Pass, Sketch, list[bool]]:
        """Return the pass, the gradient, and whether each trainable parameter has got one."""
        with self.leaving_no_trace():
            passed, outcome = self._forward(TaskStep, _first(self.task.train, EXAMPLES))
            if not self.task.update:
                outcome.loss.backward()  # type: ignore[no-untyped-call]
        gradients = [parameter.grad for parameter in trainable(self.model)]
        self.model.zero_grad()
        gradient = Sketch.of(part for part in gradients if part is not None)
        return passed, gradient, [part is not None for part in gradients]

    def _forward(self, kind: type[TaskStep], batch: Any) -> tuple[_Pass, StepOutput]:
        task = self.task
        step = kind(task, loss_of(task) if task.loss is None else OwnLoss(_copy_of_loss(task.loss)))
        before = torch.default_generator.get_state()
        with outputs_of(self.model, look=True) as outputs:
            outcome = step(self.model, on_device(task.unpack(batch), CPU))
        basis = "" if before.equal(torch.default_generator.get_state()) else dropout_mask()
        return _Pass(Sketch.of(tensors_in(outputs or outcome.outputs)), Sketch.of([outcome.loss]), basis), outcome

    @contextmanager
    def leaving_no_trace(self) -> Iterator[None]:
        with (
            seeds.seeded(0),
            seeds.borrowed(self._generators),
            warnings.catch_warnings(action="ignore"),
            uncompiled(),
            exact_products(),
        ):
            self._flip_bits()
            try:
                yield
            finally:
                self._flip_bits()

    def _flip_bits(self) -> None:
        """Disturb the weights, or undo that. Unlike added noise, it needs no copy of them."""
        for parameter in self.model.parameters() if self._is_disturbed else ():
            if parameter.dtype in _DISTURBED_BIT and parameter.layout == torch.strided and all(parameter.stride()):
                kind, bit = _DISTURBED_BIT[parameter.dtype]
                parameter.data.view(kind).bitwise_xor_(bit)


def _first(source: Source, samples: int) -> Any:
    """Read a batch anew. `Source.example` keeps what it has read with any state of the Dataset's own generator."""
    return source.read(np.arange(samples) % len(source), 0)


def _copy_of_loss(loss: Any) -> Any:
    """Return a copy if there can be one, because a loss may count its calls."""
    with suppress(Exception):
        return copy_of(loss, _sharing_weights) if isinstance(loss, nn.Module) else copy(loss)
    return loss


def dropout_mask() -> str:
    """Return the digest of a mask. For the same seed, PyTorch draws another one if it is built without MKL."""
    with seeds.seeded(0):
        return digest_of(torch.empty(64, dtype=torch.float32, device="cpu").bernoulli_(0.5))


# ---- the observations


def _of_augmentation(plain: _Trial, disturbed: _Trial) -> Observations:
    if isinstance(plain.task.augmentation, Augmentation | None):  # its options say all
        return {}
    inputs = plain.augment()
    disturbance = inputs.change_to(disturbed.augment())
    return {"the augmentation": inputs.observation(least=ROUNDING, disturbance=disturbance, basis=dropout_mask())}


def _of_evaluation(plain: _Trial, disturbed: _Trial) -> Observations:
    (passed, scores), (other, other_scores) = plain.evaluate(), disturbed.evaluate()
    pairs = {"the test loss": (passed.loss, other.loss)}
    pairs |= {f"the metric '{name}'": (scores[name], other_scores[name]) for name in scores if name in other_scores}
    return _of_forward("the outputs in evaluation mode", passed, other, pairs)


def _of_training(plain: _Trial, disturbed: _Trial) -> Observations:
    (passed, gradient, used), (other, other_gradient, other_used) = plain.train(), disturbed.train()
    losses = {"the training loss": (passed.loss, other.loss)}
    observations = _of_forward("the outputs in training mode", passed, other, losses)
    if used == other_used:
        observations["the parameters with a gradient"] = Observation(digest=digest_of(used), basis=passed.basis)
    observe = partial(gradient.observation, disturbance=gradient.change_to(other_gradient))
    observations["the gradient"] = observe(least=GRADIENT_OF_OTHER_BITS, basis=passed.basis)
    if passed.outputs.norm:
        observations["the gradient of the same outputs"] = observe(least=GRADIENT, basis=digest_of(passed.outputs))
    return observations


def _of_forward(name: str, plain: _Pass, disturbed: _Pass, numbers: dict[str, tuple[Sketch, Sketch]]) -> Observations:
    """Observe the outputs of a pass under this ``name``, and the ``numbers`` that both passes have computed from them.

    A single number can stay the same by chance, so it counts as no steadier than the outputs.
    """
    of_outputs = plain.outputs.change_to(disturbed.outputs)
    pairs = {name: (plain.outputs, disturbed.outputs)} | numbers
    return {
        name: first.observation(least=ROUNDING, disturbance=max(of_outputs, first.change_to(second)), basis=plain.basis)
        for name, (first, second) in pairs.items()
    }


def _of_optimizer(task: Task, model: nn.Module) -> Observations:
    """Observe each setting by itself, so that a new one in another version of PyTorch is no change."""
    if not callable(task.optimizer):
        return {}
    optimizers = optimizers_for(task, model)
    groups, names = groups_of(optimizers), {parameter: name for name, parameter in model.named_parameters()}
    facts: dict[str, object] = {
        "the class of the optimizer": [type(optimizer).__name__ for optimizer in optimizers],
        "the groups of the optimizer": [sorted(names[parameter] for parameter in group["params"]) for group in groups],
    }
    for setting in dict.fromkeys(key for group in groups for key in group if key not in _HOW_TO_COMPUTE):
        facts[f"the optimizer's {setting}"] = [group.get(setting) for group in groups]
    return _digests(facts)


def _of_schedule(task: Task, model: nn.Module) -> Observations:
    """Observe the rates of a run of a fixed length, in which the validation never improves."""
    if not task.scheduler:
        return {}
    rates = list(scheduled_rates(task, model, SCHEDULED_STEPS))
    if len(rates) < SCHEDULED_STEPS:
        return {}
    return {"the schedule": _sketch_of_numbers(rates).observation(least=ROUNDING)}


def scheduled_rates(task: Task, model: nn.Module, steps: int) -> Iterator[float]:
    """Yield the learning rates of the task's scheduler in a run of so many steps, until the scheduler fails."""
    with suppress(Exception):
        schedule = SchedulerValues(task, partial(optimizer_for, task, model), steps, 1)
        for step in range(steps):
            yield rate_of(schedule.at(step))
            schedule.scores.append(1.0)


def _sketch_of_numbers(numbers: list[float]) -> Sketch:
    return Sketch.of([torch.tensor(numbers, dtype=torch.float64, device="cpu")])


def _digests(facts: dict[str, object]) -> Observations:
    return {name: Observation(digest=digest_of(fact)) for name, fact in facts.items()}
