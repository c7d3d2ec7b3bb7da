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

To add a type of data, write a function that makes a `Task` from a name, and add a row for it to `KINDS`. A plug-in is
imported only when one of its tasks is loaded. Listing and parsing names does not import torch.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING

from manyhands.tasks import names
from manyhands.tasks.plugins import zoo
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import is_of_package

if TYPE_CHECKING:
    from manyhands.tasks.task import Task


KINDS: dict[Callable[[str], bool], str] = {
    names.is_fine_tuning: "manyhands.plugins.zoo.datasets.fine_tuning:load_fine_tuning_task",
    names.is_table: "manyhands.plugins.tabular.task:load_table_task",
    names.names_data: "manyhands.plugins.zoo.datasets.hub:load_hub_task",  # also a folder of images or texts
    names.is_own_code: "manyhands.tasks.own_task:load_own_task",
    names.acts: "manyhands.plugins.rl.task:load_environment_task",
}
"""for each form of a name, its function ``load(name, data_dir)``. The first that matches counts"""
LOAD_BUILT_IN = "manyhands.plugins.zoo.datasets.built_in:load_built_in"
"""for all other names; it also reports unknown ones"""
OUTLINE_BUILT_IN = "manyhands.plugins.zoo.datasets.built_in:outline_built_in"
AUGMENT_BUILT_IN = "manyhands.plugins.zoo.datasets.built_in:augment_built_in"


def load_task(name: str, data_dir: Path | str | None = None, augment: bool = False) -> Task:
    """Load the task with this name and its data. Missing files are downloaded first.

    `augment` adds the usual crops and flips of training images, unless the task has its own augmentation. Raises
    UserError if the name, an option of the model or the data are wrong.
    """
    load = _loader_of(name)
    task = _make(load, name, None if data_dir is None else Path(data_dir))
    if not augment or task.augmentation is not None:
        return task
    return _make(AUGMENT_BUILT_IN, task) if load == LOAD_BUILT_IN else with_usual_augmentation(task)


def with_usual_augmentation(task: Task) -> Task:
    """The task with the crops and flips of ``--augment``. Raises UserError unless its inputs are images."""
    from manyhands.tasks.samples.augmentation import Augmentation
    from manyhands.tasks.samples.batches import is_flat

    if task.acting:
        raise UserError(f"--augment changes images, but the workers of {task.name} make their own data")
    batch = task.train.example(1)
    if not is_flat(batch):
        raise UserError(
            f"--augment needs items (image, target), unlike those of {task.name}: remove it, or change the images in "
            "your Dataset"
        )
    shape = tuple(batch[0].shape[1:])
    if not (augmentation := Augmentation.for_images(shape)):
        raise UserError(
            f"--augment needs images [C, H, W] or [H, W, C], but the inputs of {task.name} are {list(shape)}: "
            "remove it, or give the task a function as augmentation="
        )
    dataset, _, model = task.name.partition(":")[0].partition("/")
    if dataset in zoo().image_datasets and model in zoo().image_models:  # these know whether a flip keeps the class
        task = _make(AUGMENT_BUILT_IN, task)
    return replace(task, augmentation=task.augmentation or augmentation, has_usual_augmentation=True)


def hub_revision(task: Task) -> str | None:
    """The commit from which a task ``DATA/hf:MODEL`` loads a model of the hub; None for any other model."""
    make_model = task.original_model
    return getattr(make_model, "revision", None) if is_of_package(type(make_model)) else None


def recorded_task(record: Json, name: str, data_dir: Path | None = None) -> Task | None:
    """The task with this name, with the commit of its model that the run of a ``run.json`` began with.

    None unless it is that run's task, and has a model of the hub.
    """
    commit = (record.get("source") or {}).get("hub_revision")
    if not commit or name != record["specification"].get("task"):
        return None
    dataset, model, options = names.parse_name(name)
    pinned = ",".join(f"{option}={value}" for option, value in (options | {"revision": commit}).items())
    return replace(load_task(f"{dataset}/{model}:{pinned}", data_dir), name=name)


def outline_task(name: str) -> Task:
    """The task with this name, with as many samples as it has, but all of them empty; reads and downloads no data.

    This is enough to predict how long training takes. Your own tasks are returned as they are. Raises UserError if
    the name or an option of the model is wrong.
    """
    load = _loader_of(name)
    return _make(OUTLINE_BUILT_IN, name) if load == LOAD_BUILT_IN else _make(load, name, None)


def _loader_of(name: str) -> str:
    """Find the function that loads a task; raises UserError if its name has a path that does not exist."""
    if names.names_data(name):
        names.check_data_path(name)
    return next((load for matches, load in KINDS.items() if matches(name)), LOAD_BUILT_IN)


def _make(function: str, *arguments: object) -> Task:
    task: Task = resolve_name(function)(*arguments)
    return task
