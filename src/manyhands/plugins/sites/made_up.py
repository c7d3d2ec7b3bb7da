"""A run on made-up samples, for sites, whose own must not leave them, and for their server, which has none."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import isqrt

import torch
from torch import Tensor, nn

from manyhands.learner.inspection.model_factory import build
from manyhands.plugins.sites.probe import copy_of_loss
from manyhands.tasks.batches import tensors_in
from manyhands.tasks.partition import Iid
from manyhands.tasks.sources import NO_DATA, Samples
from manyhands.tasks.task import Guess, Task
from manyhands.trainer.cluster import Simulated
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.preparation import prepare
from manyhands.trainer.recognition.own_parts import roots_of
from manyhands.utils import seeds
from manyhands.utils.config.reachable import reachable
from manyhands.utils.system import terminal
from manyhands.utils.system.output import quietly
from manyhands.utils.system.tensors import evaluation_mode, trainable

SAMPLES, LENGTH = 16, 8
"""of each part of the data, and of a sequence"""
SIDES = 8, 16, 28, 32, 64, 96, 128, 224
"""of the images that are tried"""
_OF_THE_DATA = ("validation", "collate", "mean", "std", "augmentation", "groups", "test_groups", "validation_groups")


def with_made_up_samples(experiment: Experiment) -> Experiment | None:
    """Return the run as a simulation on inputs that suit the model's first layer; None if the task takes none of them.

    It is the same at every site. So it has made-up values for the weights that travel, and nothing that belongs to the
    data, such as their normalisation.
    """
    run = replace(experiment.specification, cluster=Simulated(), partition=Iid(), seed=0, faults=(), device="cpu")
    run = replace(run, samples=None, test_samples=None, validation=None, augment=False, pretrained="", lora=None)
    run = replace(run, until=None, patience=None, keep="last", precision="fp32", kernels="torch", readers=0)
    unprofiled = dict.fromkeys(("profile", "traits", "loader", "schema", "encoding", *_OF_THE_DATA))
    generators = seeds.generators_among(reachable(*roots_of(experiment)))
    with suppress(Exception), terminal.silenced(), quietly(), seeds.borrowed(generators):
        task = replace(experiment.task, train=NO_DATA, test=NO_DATA, clients=(), classes=Guess(), **unprofiled)  # type: ignore[arg-type]
        task = replace(task, loader_batch_sizes={}, loss=copy_of_loss(task.loss)).with_model(_with_made_up_weights)
        for samples in _candidates(task, max(SAMPLES, run.size * SAMPLES // 4)):
            with suppress(Exception):
                return prepare(run, replace(task, train=samples, test=samples))
    return None


def _with_made_up_weights(model: nn.Module) -> nn.Module:
    for number, parameter in enumerate(trainable(model)):
        spread = (parameter[0].numel() if parameter.dim() > 1 else 2) ** -0.5
        parameter.data = seeds.normal(parameter, "made up", number, std=spread).to(parameter.dtype)
    for layer in model.modules():
        if reset := getattr(layer, "reset_running_stats", None):
            reset()
    return model


def _candidates(task: Task, count: int) -> Iterator[Samples]:
    """Yield the first inputs that the model takes, with each usual form of targets."""
    model = build(task)
    numbers = partial(_uniform, count)
    for inputs in _inputs_for(model, count):
        try:
            with torch.no_grad(), evaluation_mode(model):
                outputs = next(iter(tensors_in(model(inputs[:2]))))
        except Exception:  # the model fails in its own way for inputs of another shape
            continue
        shape = outputs.shape[1:]
        if shape and shape[0] > 1:  # the classes come first, or after the positions of a sequence
            yield Samples(inputs, (numbers(*shape[1:]) * shape[0]).long())
            yield Samples(inputs, (numbers(*shape[:-1]) * shape[-1]).long())
        for targets in (numbers(*shape).round(), numbers().round(), numbers().round().long()):
            yield Samples(inputs, targets)
        return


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
