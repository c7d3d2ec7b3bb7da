"""Tasks from a built-in dataset and a built-in model, such as ``mnist/cnn``.

The core looks up their names here, also for ``--help``. So torch is imported only when a task or a model is made.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.plugins.zoo.datasets.catalogue import CARDS, TEXTS, Card
from manyhands.plugins.zoo.models import FOR_TABLES, MODEL_NAMES, TEXT, build, text_option
from manyhands.tasks.names import parse_name
from manyhands.tasks.plugins import Zoo
from manyhands.tasks.recipes import recipe_of
from manyhands.utils.config.values import read
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch import nn

    from manyhands.tasks.task import Samples, Task


class BuiltInZoo(Zoo):
    """The datasets of the catalogue, and the models that `build` makes."""

    image_datasets = CARDS.keys()
    text_datasets = TEXTS.keys()
    image_models = MODEL_NAMES
    text_models = TEXT.keys()
    table_models = FOR_TABLES

    def build(self, model: str, input_shape: tuple[int, ...], outputs: int) -> nn.Module:
        return build(model, input_shape, outputs)

    def has_images(self, folder: Path) -> bool:
        from manyhands.plugins.zoo.datasets.folders import files_in
        from manyhands.plugins.zoo.datasets.image_folder import SUFFIXES

        return any(file.suffix.lower() in SUFFIXES and len(file.parts) > 1 for file in files_in(folder))


def load_built_in(name: str, data_dir: Path | None) -> Task:
    """Load the task with this name and its data. Missing files are downloaded first."""
    task = outline_built_in(name)  # first, so that a wrong option is reported before anything is downloaded

    from manyhands.plugins.zoo.datasets.registry import home, load
    from manyhands.plugins.zoo.datasets.texts import speakers
    from manyhands.tasks.task import Samples

    card = card_of(name)
    train, test = map(Samples.of, load(card, data_dir))
    groups = speakers(card, home(card, data_dir)) if card.format == "text" else None
    return replace(task, train=train, test=test, groups=groups, has_built_in_data=True)


def augment_built_in(task: Task) -> Task:
    """Add the dataset's usual crops and flips to a task; raises UserError if it has texts."""
    from manyhands.tasks.task import Augmentation

    card, recipe = card_of(task.name), recipe_of(task.name)
    if card.name in TEXTS:
        raise UserError(f"--augment changes images, but {card.name} has texts: remove it")
    padding = recipe.shift if recipe else card.crop_padding
    return replace(task, augmentation=Augmentation(padding, card.flip, reflect=bool(recipe)))


def outline_built_in(name: str) -> Task:
    """The task with this name, with blank samples. Raises UserError if the name or an option is wrong."""
    dataset, model, options = parse_name(name)
    normalise = read("normalise", bool, options.pop("normalise", "true"))

    from manyhands.plugins.zoo.models.text import METRICS
    from manyhands.tasks.next_token import next_character
    from manyhands.tasks.shapes import without_weights
    from manyhands.tasks.task import Task

    card = card_of(name)
    if card.format == "text":
        options.pop("context", None)
    make_model = partial(build, model, card.input_shape, len(card.classes), **options)
    try:
        without_weights(make_model)  # checks the options
    except RuntimeError, OverflowError, TypeError:  # a layer with more numbers than 64 bits can count
        raise UserError(f"task '{name}' has too many parameters: use smaller options") from None
    train, test = _blank(card, card.train_size), _blank(card, card.test_size)
    if dataset in TEXTS:
        metrics = METRICS[card.format]
        return Task(name=name, model=make_model, train=train, test=test, loss=next_character, metrics=metrics)
    mean, std = (card.mean, card.std) if normalise else (None, None)
    return Task(name=name, model=make_model, train=train, test=test, classes=card.classes, mean=mean, std=std)


def card_of(name: str) -> Card:
    """The dataset of a built-in task, in samples of the length that the task wants."""
    dataset, _, options = parse_name(name)
    card = (CARDS | TEXTS)[dataset]
    if card.format != "text" or "context" not in options:
        return card
    from manyhands.plugins.zoo.datasets.texts import in_pieces

    return in_pieces(card, text_option("context", options["context"]))


def _blank(card: Card, size: int) -> Samples:
    """So many samples without content, which are all views of one number."""
    import torch

    from manyhands.tasks.task import Samples

    zero, shape = torch.zeros((), dtype=torch.int64, device="cpu"), (size, *card.input_shape)
    if card.name in TEXTS:
        return Samples(zero.expand(shape), zero.expand(shape))
    return Samples(zero.byte().expand(shape), zero.expand(size))
