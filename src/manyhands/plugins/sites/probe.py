"""Observes what a task does with a fixed batch and seed, so that a site can compare it with that of the server.

The model computes on the processor with plain PyTorch, whatever device and kernels the run has. Other processors and
threads still round differently. So a second copy takes the same steps with slightly disturbed weights, which shows how
much rounding matters to this model.

The probe's copies of the model and the loss share their weights, in which it flips one bit and then
restores it. It also puts all random generators back. What fails here is left out.
"""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from copy import copy
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.learner.counting import uncompiled
from manyhands.learner.evaluation_step import EvaluationStep
from manyhands.learner.inspection.model_factory import build
from manyhands.learner.inspection.sketches import ROUNDING, Sketch
from manyhands.learner.loss import OwnLoss, loss_of
from manyhands.learner.metric_state import MetricState
from manyhands.learner.scheduler import SchedulerValues, rate_of
from manyhands.learner.step import StepOutput, TaskStep, outputs_of
from manyhands.learner.torch_optimizer import optimizer_for
from manyhands.tasks.batches import on_device, tensors_in
from manyhands.tasks.layers.dropout import Dropout
from manyhands.tasks.metrics import Metric
from manyhands.tasks.own_parts import parts_with_code
from manyhands.tasks.profile import EXAMPLES
from manyhands.tasks.shapes import copy_of
from manyhands.tasks.sources import Source, digest_of
from manyhands.tasks.task import Task
from manyhands.utils import seeds
from manyhands.utils.config.reachable import reachable
from manyhands.utils.observations import Observation, Observations
from manyhands.utils.system.defaults import exact_products
from manyhands.utils.system.device import CPU
from manyhands.utils.system.tensors import evaluation_mode, trainable

GRADIENT, GRADIENT_OF_OTHER_BITS = 1e-3, 0.1
"""the same for the gradient. If the forward pass has other bits, a ReLU or a maximum may switch, and then it jumps"""
SCHEDULED_STEPS = 1000
_DISTURBED_BIT = {torch.float32: (torch.int32, 32), torch.bfloat16: (torch.int16, 1), torch.float16: (torch.int16, 1)}
"""for each type of weights, an integer type of its size, and a bit that changes a number by more than rounding does"""


def observe_step(task: Task) -> Observations:
    """Take one step of a profiled task, and evaluate it."""
    model = build(task)
    plain = _Trial(task, _copy_to_probe(task, model), is_disturbed=False)
    disturbed = _Trial(task, _copy_to_probe(task, model), is_disturbed=True)
    observations: Observations = {}
    for compare in (_of_evaluation, _of_training):
        with suppress(Exception):
            observations |= compare(plain, disturbed)
    with plain.leaving_no_trace():
        rates = list(_scheduled_rates(task, plain.model)) if task.scheduler else []
    return observations | {"the rates": _sketch_of_numbers(rates).observation(least=1e-6)}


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
        step = kind(task, loss_of(task) if task.loss is None else OwnLoss(copy_of_loss(task.loss)))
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


def copy_of_loss(loss: Any) -> Any:
    """Return a copy if there can be one, because a loss may count its calls."""
    with suppress(Exception):
        return copy_of(loss, _sharing_weights) if isinstance(loss, nn.Module) else copy(loss)
    return loss


def dropout_mask() -> str:
    """Return the digest of a mask. For the same seed, PyTorch draws another one if it is built without MKL."""
    with seeds.seeded(0):
        return digest_of(torch.empty(64, dtype=torch.float32, device="cpu").bernoulli_(0.5))


# ---- the observations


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


def _scheduled_rates(task: Task, model: nn.Module) -> Iterator[float]:
    """Yield the learning rates of a long run in which the validation never improves, until the scheduler fails."""
    with suppress(Exception):
        schedule = SchedulerValues(task, partial(optimizer_for, task, model), SCHEDULED_STEPS, 1)
        for step in range(SCHEDULED_STEPS):
            yield rate_of(schedule.at(step))
            schedule.scores.append(1.0)


def _sketch_of_numbers(numbers: list[float]) -> Sketch:
    return Sketch.of([torch.tensor(numbers, dtype=torch.float64, device="cpu")])
