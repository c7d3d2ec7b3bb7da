"""What a task computes with made-up weights and samples, which are the same at all sites and at their server.

The model computes on the processor with plain PyTorch. Other processors still round differently, so it computes a
second time with slightly disturbed weights, which shows how much rounding matters to this model.
"""

from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from math import isqrt

import torch
from torch import Tensor, nn

from manyhands.learner.counting import uncompiled
from manyhands.learner.inspection.model_factory import build
from manyhands.learner.inspection.sketches import ROUNDING, Sketch
from manyhands.learner.loss import loss_of
from manyhands.learner.step import TaskStep
from manyhands.tasks.samples.batches import tensors_in
from manyhands.tasks.task import Task
from manyhands.utils import seeds
from manyhands.utils.observations import Observations
from manyhands.utils.processes.output import quietly
from manyhands.utils.pytorch.defaults import exact_products
from manyhands.utils.pytorch.device import CPU
from manyhands.utils.pytorch.model_context import model_context
from manyhands.utils.pytorch.tensors import trainable

SAMPLES, LENGTH = 16, 8
"""of the batch, and of a sequence"""
SIDES = 8, 16, 28, 32, 64, 96, 128, 224
"""of the images that are tried"""
DISTURBANCE = 4e-6
"""a share of each weight, far above the rounding of float32"""
OUTPUTS, LOSS = "the outputs", "the loss"


@torch.no_grad()
def observe(task: Task) -> Observations:
    """Return the `OUTPUTS` in evaluation mode, and the `LOSS`, as far as the task takes made-up samples."""
    with seeds.seeded(0), quietly(), uncompiled(), exact_products(), model_context(CPU):
        model = _with_made_up_weights(build(task).eval())
        for inputs in _inputs_for(model, SAMPLES):
            with suppress(Exception):  # the model fails in its own way for inputs of another shape
                plain = _results(task, model, inputs)
                disturbed = _results(task, _disturbed(model), inputs)
                change = max(plain[name].change_to(disturbed[name]) for name in plain)
                return {name: sketch.observation(least=ROUNDING, disturbance=change) for name, sketch in plain.items()}
    return {}


def _results(task: Task, model: nn.Module, inputs: Tensor) -> dict[str, Sketch]:
    if inputs.is_floating_point():
        inputs = inputs.to(next(filter(torch.is_floating_point, model.parameters())).dtype)
    outputs = list(tensors_in(model(inputs)))
    results = {OUTPUTS: Sketch.of(outputs)}
    for targets in _targets_for(outputs[0].shape[1:]):
        with suppress(Exception):
            step = TaskStep(task, deepcopy(loss_of(task)))  # a loss may count its calls
            return results | {LOSS: Sketch.of([step(model, (inputs, targets)).loss])}
    return results


def _with_made_up_weights(model: nn.Module) -> nn.Module:
    for number, parameter in enumerate(trainable(model)):
        spread = (parameter[0].numel() if parameter.dim() > 1 else 2) ** -0.5
        parameter.data = seeds.normal(parameter, "made up", number, std=spread).to(parameter.dtype)
    for layer in model.modules():
        if reset := getattr(layer, "reset_running_stats", None):
            reset()
    return model


def _disturbed(model: nn.Module) -> nn.Module:
    for number, parameter in enumerate(filter(torch.is_floating_point, model.parameters())):
        share = max(DISTURBANCE, torch.finfo(parameter.dtype).eps)
        parameter.data = (parameter * (1 + seeds.normal(parameter, "disturbed", number, std=share))).to(parameter.dtype)
    return model


def _targets_for(shape: torch.Size) -> Iterator[Tensor]:
    """Yield each usual form of targets for the outputs of a sample."""
    if shape and shape[0] > 1:  # the classes come first, or after the positions of a sequence
        yield (_uniform(SAMPLES, *shape[1:]) * shape[0]).long()
        yield (_uniform(SAMPLES, *shape[:-1]) * shape[-1]).long()
    yield from (_uniform(SAMPLES, *shape).round(), _uniform(SAMPLES).round(), _uniform(SAMPLES).round().long())


def _inputs_for(model: nn.Module, count: int) -> Iterator[Tensor]:
    first = next(layer for layer in model.modules() if list(layer.parameters(recurse=False)))
    if isinstance(first, nn.Embedding | nn.EmbeddingBag):
        yield (_uniform(count, LENGTH) * first.num_embeddings).long()
    if isinstance(first, nn.modules.conv._ConvNd):
        sides = len(first.kernel_size)
        yield from (
            2 * _uniform(count, first.in_channels, *[side] * sides) - 1 for side in SIDES if side**sides < 2**19
        )
    width = getattr(first, "input_size", None) or next(first.parameters()).shape[-1]
    images = [(channels, isqrt(width // channels), isqrt(width // channels)) for channels in (1, 3)]
    yield from (2 * _uniform(count, *shape) - 1 for shape in [(width,), (LENGTH, width), *images])


def _uniform(*shape: int) -> Tensor:
    return torch.from_numpy(seeds.stream("made up", *shape).random(shape)).float()
