"""Tasks by name.

- ``DATASET/MODEL[:OPTIONS]`` is a built-in task, e.g. ``mnist/cnn`` or ``cifar10/resnet18:norm=group,width=32``. The
  options are those of the model. Every task also takes ``normalise=false``, which leaves pixels from 0 to 1 instead of
  scaling them to mean 0 and standard deviation 1 over the training set. For ``shakespeare``, ``context=256`` is the
  number of characters in a sample.
- ``cartpole/mlp[:OPTIONS]`` and ``gym:NAME/mlp`` are environments in which the workers act. Options are those of the
  algorithm, such as ``algorithm=a2c,gamma=0.9``, the ``copies`` of the environment and the ``width`` of the model.
- ``hf:NAME/MODEL[:OPTIONS]`` has a data set of the Hugging Face hub, or from a folder in the same format, e.g.
  ``hf:ylecun/mnist/lenet5``. The options ``inputs``, ``targets`` and ``groups`` name its columns, ``config``, ``train``
  and ``test`` its parts.
- ``hf:NAME/hf:MODEL[:OPTIONS]`` fine-tunes a transformers model, from the hub or from a folder. The data can also be
  a CSV or JSON Lines file or a folder of images, and these need no prefix: ``reviews.csv/hf:distilbert/distilgpt2``.
- ``FILE.csv/MODEL[:OPTIONS]`` is a table, e.g. ``patients.csv/mlp:targets=diagnosis,groups=hospital``. In place of
  the file, a folder can have one table for each site.
- ``FILE.py:NAME`` is your own task: the file defines NAME as a `Task` or as a function that returns one.

Listing and parsing names does not import torch.
"""

from __future__ import annotations

import os
import re
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.config.own_code import DRIVE, errors_name_the_line, file_of, run_file
from manyhands.config.values import read
from manyhands.errors import UserError
from manyhands.tasks.datasets.catalogue import CARDS, TEXTS, Card
from manyhands.tasks.datasets.folders import files_in
from manyhands.tasks.models import FOR_TABLES, MODEL_NAMES, TEXT, text_option
from manyhands.tasks.recipes import RECIPES, Recipe
from manyhands.tasks.tables.files import COMPRESSIONS, SUFFIXES, files_of, has_suffix, split_name, tables_in

if TYPE_CHECKING:
    from manyhands.tasks.task import Task

ENVIRONMENT_NAMES = ("cartpole", "acrobot", "gridworld")
"""the built-in ones; ``gym:NAME`` is one of Gymnasium"""
GYM, HUB = "gym:", "hf:"
NO_TABLE = "table"
"""in place of a file, for a server of sites that has no data: ``table/logistic``"""
_TABLE = rf"(?:{'|'.join(map(re.escape, (*SUFFIXES, '.json', '.txt', '.dat', *COMPRESSIONS)))})"
OWN_DATA = re.compile(rf"{DRIVE}[^:]+(/hf:.*|{_TABLE}/[\w-]+(:.*)?)", re.IGNORECASE | re.DOTALL)
"""names of tasks that mean the same with and without ``hf:`` in front"""
_OF_COLUMNS = ("targets", "inputs", "groups", "skip", "categories", "numbers")
_BEFORE_OPTIONS = re.compile(rf"^({DRIVE}[^:]*):?(.*)", re.DOTALL)
_PRETRAINED = re.compile(rf"({DRIVE}[^:]*)/(hf:{DRIVE}[^:]+):?(.*)", re.DOTALL)
"""the data, the model and the options"""


def load_task(name: str, data_dir: Path | None = None, augment: bool = False) -> Task:
    """The task with this name, with its data in memory; downloads missing files first.

    `augment` adds the dataset's usual crops and flips of training images; your own task defines its augmentation
    itself. Raises UserError if the name, an option of the model or the data are wrong.
    """
    if acts(name):
        if augment:
            raise UserError(f"--augment changes images, but the workers of {name} make their own data")
        return outline_task(name)
    if own := _own_task(name, data_dir):
        if augment and own.augmentation is None:
            raise UserError(f"--augment: task '{name}' has no augmentation: define one in the task")
        return own
    task = outline_task(name)  # first, so that a wrong option is reported before anything is downloaded

    from manyhands.tasks.datasets.registry import home, load
    from manyhands.tasks.datasets.texts import speakers
    from manyhands.tasks.task import Augmentation, Samples

    card = card_of(name)
    train, test = map(Samples.of, load(card, data_dir))
    if card.name in TEXTS:
        if augment:
            raise UserError(f"--augment changes images, but {card.name} has texts")
        groups = speakers(card, home(card, data_dir)) if card.format == "text" else None
        return replace(task, train=train, test=test, groups=groups)
    recipe = recipe_of(name)
    augmentation = Augmentation(recipe.shift if recipe else card.crop_padding, card.flip, reflect=bool(recipe))
    return replace(task, train=train, test=test, augmentation=augmentation if augment else None)


def recipe_of(name: str) -> Recipe | None:
    """The defaults that the model of a task brings; None if it has none, or if the name is wrong."""
    if not any(f"/{model}" in str(name) for model in RECIPES):
        return None
    try:
        dataset, model, _ = parse_name(name)
    except UserError:
        return None
    recipe = RECIPES.get(model)
    return replace(recipe, augment=False) if recipe and dataset not in CARDS else recipe  # only cards know their flips


def card_of(name: str) -> Card:
    """The dataset of a built-in task, in samples of the length that the task wants."""
    dataset, _, options = parse_name(name)
    card = (CARDS | TEXTS)[dataset]
    if card.format != "text" or "context" not in options:
        return card
    from manyhands.tasks.datasets.texts import in_pieces

    return in_pieces(card, text_option("context", options["context"]))


def outline_task(name: str) -> Task:
    """The task with this name, with as many samples as it has, but all of them empty; reads and downloads no data.

    This is enough to predict how long training takes. Your own tasks are returned as they are. Raises UserError if
    the name or an option of the model is wrong.
    """
    if own := _own_task(name):
        return own
    dataset, model, options = parse_name(name)
    if acts(name):
        from manyhands.tasks.acting.task import named_task

        return named_task(name, dataset, model, options)
    normalise = read("normalise", bool, options.pop("normalise", "true"))

    import torch

    from manyhands.tasks.models import build
    from manyhands.tasks.models.shapes import without_weights
    from manyhands.tasks.task import Samples, Task

    card = card_of(name)
    if card.format == "text":
        options.pop("context", None)
    make = partial(build, model, card.input_shape, len(card.classes), **options)
    try:
        without_weights(make)  # checks the options
    except (RuntimeError, OverflowError, TypeError):  # a layer with more numbers than 64 bits can count
        raise UserError(f"task '{name}' has too many parameters: use smaller options") from None

    if dataset in TEXTS:
        from manyhands.tasks.models.text import METRICS, next_character

        def blank(size: int) -> Samples:  # views of one character
            inputs = torch.zeros((), dtype=torch.int64).expand(size, *card.input_shape)
            return Samples(inputs, inputs)

        return Task(
            name=name,
            model=make,
            train=blank(card.train_size),
            test=blank(card.test_size),
            loss=next_character,
            metrics=METRICS[card.format],
        )

    def empty(size: int) -> Samples:  # views of one pixel and one label
        inputs = torch.zeros((), dtype=torch.uint8).expand(size, *card.input_shape)
        return Samples(inputs, torch.zeros((), dtype=torch.int64).expand(size))

    return Task(
        name=name,
        model=make,
        train=empty(card.train_size),
        test=empty(card.test_size),
        classes=card.classes,
        mean=card.mean if normalise else None,
        std=card.std if normalise else None,
    )


def _own_task(name: str, data_dir: Path | None = None) -> Task | None:
    """The task ``FILE.py:NAME``, or one with data from the hub or your files; None if the name has another form."""
    if names_data(name):
        return _data_task(name, data_dir)
    path, wanted = file_of(name), name.rpartition(":")[2]
    if not path:
        return None
    from manyhands.tasks.task import Task

    found = getattr(run_file(path, "--task takes DATASET/MODEL or FILE.py:NAME"), wanted, None)
    with errors_name_the_line(path):
        task = found() if callable(found) else found
    if not isinstance(task, Task):
        raise UserError(
            f"task '{name}': {path} must define {wanted or 'a name'} as a Task or a function that returns one"
        )
    return replace(task, name=name)


def names_data(name: str) -> bool:
    """Whether a task has data of the hub or of your files. A built-in data set comes before a folder of its name."""
    if name.startswith(HUB) or OWN_DATA.fullmatch(name):
        return True
    dataset, _, model = _BEFORE_OPTIONS.findall(name)[0][0].rpartition("/")
    if acts(name) or dataset in (*CARDS, *TEXTS) or model not in (*MODEL_NAMES, *TEXT):
        return False
    return dataset == NO_TABLE or os.path.exists(os.path.expanduser(dataset))


def is_table(name: str) -> bool:
    """Whether a task has a built-in model and a table, a folder of tables, or `NO_TABLE`."""
    if not names_data(name):
        return False
    dataset, model, options = parse_name(name)
    path = Path(os.path.expanduser(dataset := dataset.removeprefix(HUB)))
    if model.startswith(HUB) or not dataset:
        return False
    if not os.path.isdir(path):
        is_local = os.path.exists(path) or not name.startswith(HUB)
        return has_suffix(path) or (is_local and model in FOR_TABLES)
    if model not in TEXT and files_of(dataset, options.get("test")):
        return True
    if model not in FOR_TABLES or not (tables := tables_in(path)):
        return False
    from manyhands.tasks.datasets.image_folder import SUFFIXES as IMAGES
    from manyhands.tasks.tables.readers import has_only_cells

    has_images = any(file.suffix.lower() in IMAGES and len(file.parts) > 1 for file in files_in(path))
    return not has_images and all(split_name(file)[0].lower() != "metadata" and has_only_cells(file) for file in tables)


def _data_task(name: str, data_dir: Path | None) -> Task:
    dataset, model, options = parse_name(name)
    dataset = dataset.removeprefix(HUB)
    if not dataset:
        raise UserError(f"task '{name}': write hf:NAME/MODEL, such as hf:ylecun/mnist/lenet5")
    if dataset != NO_TABLE or not is_table(name):
        _check_path(dataset, may_be_on_hub=name.startswith(HUB))
    if model.startswith(HUB):
        from manyhands.tasks.datasets.fine_tuning import fine_tuning_task

        return fine_tuning_task(name, dataset, model.removeprefix(HUB), options, data_dir)
    if is_table(name):
        from manyhands.tasks.tables.task import table_task

        return table_task(name)
    from manyhands.tasks.datasets.hub import hub_task

    return hub_task(name, dataset, model, options, data_dir)


def _check_path(dataset: str, may_be_on_hub: bool) -> None:
    """Raise UserError if data must be on this machine, and are not. The name of a file is never sent to the hub."""
    if os.path.exists(os.path.expanduser(dataset)):
        return
    if re.search(rf"{_TABLE}$", dataset, re.IGNORECASE):
        raise UserError(f"there is no file or folder {dataset}: check the path")
    if not may_be_on_hub:
        raise UserError(f"there is no file or folder {dataset}: check the path, or write hf:NAME for data of the hub")


def parse_name(name: str) -> tuple[str, str, dict[str, str]]:
    """Dataset, model and options of a built-in task; raises UserError with the known names if one is unknown."""
    prefix = next((prefix for prefix in (GYM, HUB) if name.startswith(prefix)), HUB * names_data(name))
    left, rest = _BEFORE_OPTIONS.findall(name.removeprefix(prefix))[0]
    dataset, _, model = left.rpartition("/") if prefix else left.partition("/")
    if pretrained := prefix == HUB and _PRETRAINED.fullmatch(name.removeprefix(HUB)):
        dataset, model, rest = pretrained.groups()
    images, texts = dataset in CARDS or prefix == HUB, dataset in TEXTS or prefix == HUB
    if not (acts(name) or pretrained or (images and model in MODEL_NAMES) or (texts and model in TEXT)):
        raise UserError(
            f"unknown task '{name}': write DATASET/MODEL, where DATASET is one of {', '.join(CARDS)} and MODEL "
            f"is one of {', '.join(MODEL_NAMES)}; or one of {', '.join(TEXTS)} with one of {', '.join(TEXT)}; "
            f"or one of {', '.join(ENVIRONMENT_NAMES)} with mlp; "
            "for a data set of the Hugging Face hub write hf:NAME/MODEL; for a model of the hub, DATA/hf:MODEL; "
            "for a table, FILE.csv/mlp; for your own task write FILE.py:NAME"
        )
    return prefix + dataset, model, parse_options(rest, f"task '{name}'")


def parse_options(text: str, owner: str) -> dict[str, str]:
    """The options in ``a=1,b=2``. The name of a column can have commas: ``targets=weight, kg``."""
    options: dict[str, str] = {}
    for part in filter(None, text.split(",")):
        if "=" not in part and (last := next(reversed(options), "")) in _OF_COLUMNS:
            options[last] += f",{part}"
            continue
        option, equals, value = part.partition("=")
        if not equals or option in options:
            raise UserError(f"{owner}: write each option once, as OPTION=VALUE, not '{part}'")
        options[option] = value
    return options


def acts(name: str) -> bool:
    """Whether the workers of a built-in task act in an environment."""
    return name.startswith(GYM) or (name.partition("/")[0] in ENVIRONMENT_NAMES and not OWN_DATA.fullmatch(name))


def plain_name(name: str) -> str:
    """The name of a task in a form that is safe in file names."""
    return re.sub(r"[^\w.=-]+", "-", name)
