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
from dataclasses import dataclass, replace
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING

from manyhands.tasks import names
from manyhands.tasks.plugins import zoo
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.own_code import is_of_package
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from manyhands.tasks.task import Task


@dataclass(frozen=True, kw_only=True)
class TaskKind:
    """One form of a task's name, and the functions that make its tasks. Each is given as ``"module:function"``."""

    matches: Callable[[str], bool]
    """whether a name has this form"""
    load: str
    """``load(name, data_dir)`` returns the task with its data"""
    outline: str | None = None
    """``outline(name)`` returns the task with blank samples; default: the task is loaded"""
    augment: str | None = None
    """``augment(task)`` returns the task with its usual augmentation; default: `with_usual_augmentation`"""


AUGMENT_BUILT_IN = "manyhands.plugins.zoo.datasets.built_in:augment_built_in"
KINDS = (
    TaskKind(  # reviews.csv/hf:distilbert/distilgpt2
        matches=names.is_fine_tuning,
        load="manyhands.plugins.zoo.datasets.fine_tuning:load_fine_tuning_task",
    ),
    TaskKind(  # patients.csv/mlp
        matches=names.is_table,
        load="manyhands.plugins.tabular.task:load_table_task",
    ),
    TaskKind(  # hf:ylecun/mnist/lenet5, or a folder of images or texts
        matches=names.names_data,
        load="manyhands.plugins.zoo.datasets.hub:load_hub_task",
    ),
    TaskKind(  # mine.py:task
        matches=names.is_own_code,
        load="manyhands.tasks.own_task:load_own_task",
    ),
    TaskKind(  # cartpole/mlp
        matches=names.acts,
        load="manyhands.plugins.rl.task:load_environment_task",
    ),
    TaskKind(  # mnist/cnn; it also reports unknown names
        matches=lambda name: True,
        load="manyhands.plugins.zoo.datasets.built_in:load_built_in",
        outline="manyhands.plugins.zoo.datasets.built_in:outline_built_in",
        augment=AUGMENT_BUILT_IN,
    ),
)
"""the first kind that matches a name loads it"""


def load_task(name: str, data_dir: Path | str | None = None, augment: bool = False) -> Task:
    """Load the task with this name and its data. Missing files are downloaded first.

    `augment` adds the usual crops and flips of training images, unless the task has its own augmentation. Raises
    UserError if the name, an option of the model or the data are wrong.
    """
    kind = _kind_of(name)
    task = _make(kind.load, name, None if data_dir is None else Path(data_dir))
    if not augment or task.augmentation is not None:
        return task
    return _make(kind.augment, task) if kind.augment else with_usual_augmentation(task)


def with_usual_augmentation(task: Task) -> Task:
    """The task with the crops and flips of ``--augment``. Raises UserError unless its inputs are images."""
    from manyhands.tasks.augmentation import Augmentation
    from manyhands.tasks.batches import is_flat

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
    kind = _kind_of(name)
    return _make(kind.outline, name) if kind.outline else _make(kind.load, name, None)


def _kind_of(name: str) -> TaskKind:
    """Find the kind of a task; raises UserError if its name has a path that does not exist."""
    if names.names_data(name):
        names.check_data_path(name)
    return next(kind for kind in KINDS if kind.matches(name))


def _make(function: str, *arguments: object) -> Task:
    task: Task = resolve_name(function)(*arguments)
    return task
