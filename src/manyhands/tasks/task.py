"""A task: data, a model, a loss and metrics."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any, Literal

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from manyhands.optim.optimizers import Optimizer
from manyhands.tasks.keras_models import as_function, is_keras_model, is_of_keras, with_outputs_first
from manyhands.tasks.metrics import Metric, PerSample, as_measures
from manyhands.tasks.partition.features import check_groups, match_groups
from manyhands.tasks.plugins import tabular
from manyhands.tasks.profile import LossFit, Profile, Traits
from manyhands.tasks.rollouts import Acting
from manyhands.tasks.samples.augmentation import Augmentation, OwnAugmentation, augmented, read_augmentation
from manyhands.tasks.samples.batches import Collate, are_classes, is_flat, map_tensors
from manyhands.tasks.samples.classes import align
from manyhands.tasks.samples.data import Conversion, DataPart, ItemStream
from manyhands.tasks.samples.frames import Tables, has_frame
from manyhands.tasks.samples.labels import LabelCoding, are_distributions, has_one_number
from manyhands.tasks.samples.loaders import Loaders
from manyhands.tasks.samples.pairs import read_pairs
from manyhands.tasks.samples.schema import Encoding, Schema
from manyhands.tasks.samples.sources import NO_DATA, Indices, Items, NoData, Samples, Source
from manyhands.tasks.samples.subsets import first_of_each, fixed_draw, look_shuffled, read_for_subset
from manyhands.tasks.shapes import copy_of, takes_inputs, without_weights
from manyhands.tasks.wrappers import inner_model
from manyhands.utils import seeds
from manyhands.utils.config.keywords import explaining_keywords
from manyhands.utils.errors import UserError
from manyhands.utils.measures import ACCURACY, LOSS, Measure
from manyhands.utils.user_code.own_code import blaming

__all__ = ["Augmentation", "Metric", "PerSample", "Samples", "Task", "Traits"]

Adjustment = Literal["classes", "labels", "pairs", "kept wrappers"]


class Guess(tuple[Any, ...]):
    """Classes or metrics that the user has not chosen. Profiling replaces them when it has seen the model."""


def _changed(build: Callable[[], nn.Module], change: Callable[[nn.Module], nn.Module]) -> nn.Module:
    return change(build())


def _like(optimizer: Any, original: nn.Module, model: nn.Module) -> Any:
    """The optimizer of a model, for a copy of this model."""
    copies = dict(inner_model(model).named_parameters())
    originals = inner_model(original).named_parameters()
    replacements = {id(parameter): copies[name] for name, parameter in originals if name in copies}
    return deepcopy(optimizer, replacements)


@explaining_keywords
@dataclass(frozen=True, kw_only=True, eq=False)
class Task:
    """A model and its data, e.g. ``Task(model=net, train=(x, y), test=dataset)``.

    The data can be tensors or arrays, in a tuple ``(inputs, …, targets)`` or in a dict. You can also use a DataFrame, a
    torch or Hugging Face Dataset, a DataLoader, or any sequence. To give each client its own data, pass a list or dict
    of datasets. Raises UserError if the parts do not fit each other.
    """

    model: Callable[[], nn.Module]
    """a module or a Keras model, or a class or function that makes one. The run trains a copy of it"""
    train: Source = NO_DATA
    """the training data. The server of ``--cluster sites`` needs none"""
    test: Source = NO_DATA
    """the test data, on which the run reports its results"""
    validation: Source | None = None
    """the data that ``--until``, ``--patience``, ``--keep best`` and tuning use"""
    collate: Collate | None = None
    """makes a batch from a list of items; default: that of the DataLoader, or torch's"""
    step: Callable[[Any, Any], Any] | None = None
    """``step(model, batch)`` returns the loss of a batch. By default, the run calls ``loss(model(*inputs), targets)``,
    or ``model(**batch)`` for a dict, or the ``training_step`` of a LightningModule"""
    test_step: Callable[[Any, Any], Any] | None = None
    """``test_step(model, batch)`` evaluates a batch of test or validation data. It returns what ``step`` would return,
    or just ``{"outputs": …, "targets": …}``. Default: the training step, in evaluation mode"""
    test_batch_size: int | None = None
    """the batch size of evaluations; default: that of the test or validation DataLoader, or else at most 500"""
    update: Callable[[Any, Any, Any], Any] | None = None
    """``update(model, optimizer, batch)`` runs the backward passes and optimizer steps of one iteration, and returns
    the loss. It needs one worker, or a strategy that exchanges only weights"""
    name: str = ""
    """the task's name in reports; default: ``custom/`` and the model's name"""
    classes: tuple[str, ...] = ()
    """the names of the classes, in the order of the model's outputs; default: those in the data, or the class numbers.
    A model with a single output can have two classes, no and yes.
    If a dataset names its classes, as an ``ImageFolder`` does, its targets are renumbered to match this order"""
    loss: Callable[[Any, Any], Tensor] | None = None
    """compares outputs with targets, and returns one number for the batch or for each sample; default: the loss that
    the model returns, or the cross-entropy"""
    reduction: Literal["mean", "sum"] | None = None
    """whether your loss or step returns the ``mean`` or the ``sum`` over a batch. By default, the run finds this out by
    calling your function. If it is neither, ``mean`` allows a run to average the losses of a batch's parts"""
    metrics: tuple[Measure, ...] = ()
    """the metrics to compute. Each is a torchmetrics object, a `Metric`, or a function that takes all outputs and
    targets. Reports and ``--until`` use the first metric. Default: the accuracy if there are classes, otherwise the
    loss"""
    optimizer: Optimizer | Callable[[Any], Any] | None = None
    """a function that takes the model and returns a ``torch.optim`` optimizer or a list of them. You can also give a
    built-in optimizer. Default: the optimizer of a LightningModule, or else that of the strategy"""
    scheduler: Callable[..., Any] | None = None
    """a function that makes a scheduler of torch or timm for the optimizer, also for that of a Keras model. It can take
    the scheduler's total number of steps as a second argument"""
    scheduler_interval: Literal["step", "epoch"] = "step"
    """when the scheduler steps: after each step of the optimizer, or after each epoch or round"""
    statistics: tuple[str, ...] = ()
    """the names of buffers and frozen parameters that the model itself updates, with ``*`` as a wildcard. The run
    detects such tensors if they change in the first steps. So you need to list only those that start to change later"""
    scale_inputs: bool | None = None
    """whether to divide the first input by 255 if its type is uint8. By default, the input is divided unless the model
    does its own scaling. Your own ``step`` gets the unscaled input, unless the task has ``mean`` or ``augmentation``.
    The step of a Keras model gets it with ``augmentation`` too"""
    mean: tuple[float, ...] | None = None
    """the mean of each channel (dimension 1 of a batch), which is subtracted from the first input after scaling"""
    std: tuple[float, ...] | None = None
    """the standard deviation of each channel, by which the first input is then divided"""
    augmentation: Callable[..., Any] | None = None
    """changes the training inputs at random: an `Augmentation`, or a function or module that takes a batch and returns
    one of the same shape. If the model has several inputs, only the first is changed"""
    groups: Any = None
    """the natural group of each training sample, as integers or names [n], for the partition ``groups``"""
    test_groups: Any = None
    """the natural group of each test sample; the partition `groups` then tests each worker on its own groups"""
    schema: Schema | None = None
    """for tabular data: a `Schema` that describes the columns, or the path of a ``schema.json``; by default, it is
    inferred from the training data"""
    acting: Acting | None = None
    """for reinforcement learning: how the workers collect rollouts. The training samples are then empty, and the test
    samples are the seeds of episodes (`manyhands.acting_task`)"""
    public: bool = False
    """whether the data need no protection. Differential privacy then draws its noise from the seed, so that a
    simulation can be repeated. The built-in datasets are public"""
    version: int | str = ""
    """change this to train stored runs again after a change outside your code and its files, such as one in a
    database. A strategy of your own can have a ``version`` too"""

    # The task and the preparation of a run fill these in.
    clients: tuple[str, ...] = field(default=(), repr=False)
    """the names of the clients, if each has its own dataset; `groups` then has their numbers"""
    corrected: tuple[Adjustment, ...] = field(default=(), repr=False)
    """``classes``: the numbers of classes were changed. ``labels``: the targets count as labels, although they are no
    plain class numbers. ``pairs``: the loss gets other classes than the outputs and labels show. ``kept wrappers``: the
    model trains with its wrappers, and is saved without them"""
    has_built_in_data: bool = field(default=False, repr=False)
    shows_wrappers: bool = field(default=True, repr=False)
    """false if workers divide the model, so that even your code gets it without the wrapper of ``torch.compile``"""
    wrapper_prefix: str = field(default="", repr=False)
    """what the wrappers of the given model put before its names, if the saved names lack that"""
    pretrained_checksum: int = field(default=0, repr=False)
    """a number that identifies the weights of ``--pretrained``, once the model loads them"""
    study_target: float | None = field(default=None, repr=False)
    """the target of the study that trains the task, which may decide its default metric"""
    has_usual_augmentation: bool = field(default=False, repr=False)
    """whether ``--augment`` has added the ``augmentation``"""
    offers_groups: bool = field(default=False, repr=False)
    """whether the groups are folders that nobody has asked for; they then matter only to the partition ``groups``"""
    validation_groups: Any = field(default=None, repr=False)
    loader_batch_sizes: Mapping[str, int] = field(default_factory=dict, repr=False)
    """the batch size of each part of the data that came with a DataLoader, by the name of the part"""
    encoding: Encoding | None = field(default=None, repr=False)
    loader: Loaders | None = field(default=None, repr=False)
    """the settings of the DataLoader, if the training data came with one"""
    notes: tuple[str, ...] = field(default=(), repr=False)
    """what a run does differently from the user's own loop, a line each"""
    profile: Profile | None = field(default=None, repr=False)
    """what profiling, a trial of the model before the training, has observed"""
    traits: Traits | None = field(default=None, repr=False)
    """the traits in ``profile``, or what is known without one: the server of sites has no samples to profile"""

    def __post_init__(self) -> None:
        if self.profile:
            self._set(traits=self.profile.traits)
        self._take_code()
        self._take_values()
        classes = () if isinstance(self.classes, Guess) else self.classes
        tables = Tables.of(self.schema, self.encoding, None if self.step else self.model)
        classes = classes or tables.classes
        given = {"train": None, "test": None} | self.parts
        conversion = Conversion(
            self.collate, self.step is not None, tables=tables, takes_inputs=partial(takes_inputs, self.model)
        )
        data = conversion.all(given, classes, self._listed(given))
        self._set(schema=data["train"].tables.schema, encoding=data["train"].tables.encoding)
        if not (isinstance(self.train, Source) and self.loader and self.loader.fit(self.train)):
            self._set(loader=data["train"].loader)
        self._set(**{name: part.source for name, part in data.items()})
        self._set(notes=(*self.notes, *(note for part in data.values() for note in part.notes)))
        named = data["train"].classes
        if not all(isinstance(part, Source) for part in given.values()):  # otherwise this is a copy of a task
            named = self._align_classes(classes, named)
            self._set(has_built_in_data=False)
        if data["train"].tables.columns or has_frame(given["test"]):
            frames = tabular().frame_converter(data["train"].tables)
            self._set(notes=frames.with_leakage(self.notes, self.parts))
            if data["train"].tables.columns:
                saved = frames.without_rare_words(self.train)
                self._set(schema=saved.schema, encoding=saved.encoding)
        self._take_groups(data)
        self._take_batch_sizes(data)
        if self.traits is None:
            self._guess(classes, named)
        self._check_metrics()
        self._check_inputs()

    def _set(self, **values: Any) -> None:
        for name, value in values.items():
            object.__setattr__(self, name, value)

    def _take_code(self) -> None:
        """Check the model, the step and the optimizer. Objects become functions that copy them."""
        model: Any = self.model
        optimizer: Any = self.optimizer
        label = str(getattr(model, "__name__", type(model).__name__)).lower()
        self._set(name=self.name or f"custom/{label}")
        if is_of_keras(optimizer):
            raise UserError("optimizer= takes no optimizer of Keras: give it to model.compile")
        if is_of_keras(self.scheduler):
            raise UserError(
                "scheduler= takes no schedule or callback of Keras: give a LearningRateSchedule to the optimizer in "
                "model.compile"
            )
        if is_keras_model(model):
            self._set(model=(model := as_function(model)))
        elif isinstance(model, nn.Module):
            self._set(model=partial(copy_of, model))
        optimizers = optimizer if isinstance(optimizer, list | tuple) and optimizer else [optimizer]
        if all(isinstance(given, torch.optim.Optimizer) for given in optimizers):
            _check_can_be_copied(optimizers, model)
            self._set(optimizer=partial(_like, optimizer, model))
        forms = {
            "model": "a module, or a function that makes one",
            "collate": "a function of a list of items",
            "step": "a function of (model, batch)",
            "test_step": "a function of (model, batch)",
            "update": "a function of (model, optimizer, batch)",
            "loss": "a function of (outputs, targets)",
            "optimizer": "a function such as lambda model: torch.optim.Adam(model.parameters())",
            "scheduler": "a function such as lambda optimizer: StepLR(optimizer, 10)",
        }
        for name, form in forms.items():
            value = getattr(self, name)
            allowed = (value is None and name != "model") or isinstance(value, Optimizer)
            is_class = isinstance(value, type) and name in ("loss", "optimizer")
            if not allowed and (is_class or not callable(value)):
                advice = f": write {value.__name__}()" if is_class and name == "loss" else ""
                raise UserError(f"{name}= must be {form}, not {value if is_class else type(value).__name__}{advice}")
        self._set(loss=with_outputs_first(self.loss), augmentation=read_augmentation(self.augmentation))
        if self.step and self.loss is not None:
            raise UserError("give step= or loss=, not both: the step computes the loss itself")
        if self.update and self.loss is None:  # then batches stay as they are read, and the step only evaluates
            self._set(step=self.step or self.test_step)
        if self.scheduler and not callable(self.optimizer) and not is_keras_model(self._outline()):
            raise UserError(f"scheduler= needs optimizer= with {forms['optimizer']}")
        if self.scheduler_interval not in ("step", "epoch"):
            raise UserError(f"scheduler_interval must be 'step' or 'epoch', not {self.scheduler_interval!r}")
        if self.reduction not in (None, "mean", "sum"):
            raise UserError(f"reduction must be 'mean' or 'sum', not {self.reduction!r:.60}")
        if not isinstance(self.scale_inputs, bool | None):
            raise UserError(f"scale_inputs must be True or False, not {self.scale_inputs!r:.60}")
        if isinstance(self.loss, nn.Module) and any(weight.requires_grad for weight in self.loss.parameters()):
            raise UserError(
                "the loss has trainable parameters, which workers would not share: make it a part of the model and "
                "call it in step=, or freeze it with requires_grad_(False)"
            )

    def _outline(self) -> nn.Module:
        """A model that shows of which kind it is. It may have no weights."""
        with blaming(f"the model of {self.name} cannot be made"):
            return inner_model(without_weights(self.model))

    def _take_values(self) -> None:
        """Expand short forms: one value stands for a tuple of one, and a number of classes for their numbers."""
        given: dict[str, Any] = vars(self)
        if not isinstance(classes := given["classes"], Guess):
            self._set(classes=tuple(map(str, range(classes) if isinstance(classes, int) else classes)))
        self._set(**{name: (given[name],) for name in ("mean", "std") if isinstance(given[name], int | float)})
        statistics = given["statistics"]
        self._set(name=str(self.name), statistics=(statistics,) if isinstance(statistics, str) else tuple(statistics))

    def _listed(self, given: Mapping[str, Any]) -> tuple[str, ...]:
        """The parts of the data that are lists with a pair of tensors for each client."""
        is_usual = self.loss in (None, F.cross_entropy) or isinstance(self.loss, nn.CrossEntropyLoss)
        pairs = read_pairs(given, self.model, collates=bool(self.collate), classifies=is_usual and not self.step)
        self._set(notes=(*self.notes, *pairs.notes))
        return pairs.of_clients

    def _align_classes(self, chosen: Sequence[str], trained: tuple[str, ...] = ()) -> tuple[str, ...]:
        """Give each class one number in all data, and return their names. ``trained``: those of the training data."""
        classes, changed, notes = align(self.parts, chosen)
        self._set(**changed, notes=tuple(dict.fromkeys((*self.notes, *notes))))
        if changed:
            self._set(corrected=(*self.corrected, "classes"))
        return classes or trained

    def _take_groups(self, data: Mapping[str, DataPart]) -> None:
        """Number the groups of the samples. If each client has its own dataset, the clients are the groups."""
        if clients := data["train"].clients:
            if self.groups is not None and not self.clients:
                raise UserError("with one dataset for each client, the clients are the groups: remove groups=")
            self._set(clients=tuple(clients))
        numbers = {client: number for number, client in enumerate(self.clients)}
        for name, part in data.items():
            if unknown := [client for client in part.clients if client not in numbers]:
                raise UserError(f"{name}= has a dataset for the client '{unknown[0]}', but train= has none")
            if part.clients:
                groups = np.repeat([numbers[client] for client in part.clients], list(part.clients.values()))
                self._set(**{"groups" if name == "train" else f"{name}_groups": groups})
        if self.test_groups is not None:
            self._set(test_groups=match_groups(self.groups, self.test_groups, len(self.test)))
            if self.offers_groups and self.test_groups.max() < 0:  # one test folder for all is divided by class
                self._set(test_groups=None)
        if self.groups is not None:
            self._set(groups=check_groups(self.groups, len(self.train), "the task"))

    def _take_batch_sizes(self, data: Mapping[str, DataPart]) -> None:
        if (size := self.test_batch_size) is not None and (type(size) is not int or size < 1):
            raise UserError(f"test_batch_size must be a whole number from 1, not {size!r:.60}")
        sizes = {name: part.batch_size for name, part in data.items() if part.batch_size}
        self._set(loader_batch_sizes={**self.loader_batch_sizes, **sizes})

    def batch_size_of(self, part: Literal["test", "validation"]) -> int | None:
        """The batch size for the test or the validation data, if the user has chosen one."""
        return self.test_batch_size or self.loader_batch_sizes.get(part) or self.loader_batch_sizes.get("test")

    def _guess(self, chosen: tuple[str, ...], listed: tuple[str, ...]) -> None:
        """Fill in the classes and metrics, as far as the data show them."""
        classes = chosen or Guess(listed or (() if isinstance(self.train, Samples) else self.classes))
        tensors = {name: part for name, part in self.parts.items() if isinstance(part, Samples)}
        if "train" in tensors and self.loss is None and self.step is None:
            classes = self._classes_in({"train": tensors["train"]} if self.test_step else tensors, classes)
        metrics = () if isinstance(self.metrics, Guess) else as_measures(self.metrics)
        has_default_loss = self.loss is None and self.step is None
        may_classify = has_default_loss and not tensors  # only profiling will see the targets
        usual = ACCURACY if classes or may_classify else LOSS
        self._set(classes=classes, metrics=metrics or Guess([usual]))

    def _classes_in(self, tensors: Mapping[str, Samples], classes: tuple[str, ...]) -> tuple[str, ...]:
        """The classes for the cross-entropy; raises UserError if that is the loss, and the targets do not suit it."""
        targets = tensors["train"].targets
        if targets.is_floating_point():
            problem = (
                f"targets must be classes, whole numbers of shape [n], not {targets.dtype} of {list(targets.shape)}; "
                "for other targets, give the task a loss"
            )
            if targets.dim() == 1 and targets.equal(targets.round()):
                problem += ". If they are classes, convert them with .long()"
            elif has_one_number(targets) and targets.eq(targets.bool()).all():
                problem += ". For yes or no, that is nn.BCEWithLogitsLoss()"
            elif are_distributions(targets):
                problem += ". For one-hot or soft labels, that is nn.CrossEntropyLoss()"
        elif not are_classes(targets):
            return classes  # one for each pixel or token
        else:
            bottom = int(min(part.targets.min() for part in tensors.values()))
            top = int(max(part.targets.max() for part in tensors.values()))
            count = max(len(classes), top + 1) if isinstance(classes, Guess) else len(classes)
            if bottom >= 0 and top < count:
                named = len(classes) == count and not all(map(str.isdigit, classes))
                return classes if named or not isinstance(classes, Guess) else Guess(map(str, range(count)))
            problem = f"targets must be from 0 to {count - 1}, one for each class, not {bottom if bottom < 0 else top}"
        module = self._outline()
        brings_loss = hasattr(module, "training_step") or hasattr(module, "config") or is_keras_model(module)
        if not brings_loss:
            if self.update and "loss" in problem:
                problem += " or test_step=, with which it is evaluated"
            raise UserError(problem)
        return Guess()

    @property
    def parts(self) -> dict[str, Source]:
        """The data that the task has, by the names train, validation and test."""
        parts = {"train": self.train, "validation": self.validation, "test": self.test}
        return {name: part for name, part in parts.items() if part is not None}

    def _check_metrics(self) -> None:
        for metric in self.metrics:
            if not isinstance(metric, Metric) and metric not in (ACCURACY, LOSS):
                raise UserError(f"metrics must be ACCURACY, LOSS or a Metric, not {metric!r:.60}")
            if not metric.name.isprintable() or metric.name != metric.name.strip() or not metric.name:
                raise UserError(f"the name of a metric must be words such as 'largest error', not {metric.name!r:.60}")
            if metric.key == ACCURACY.key and not metric.share:
                raise UserError("a metric called 'accuracy' must be a share from 0 to 1, with share=True")
        keys = Counter(metric.key for metric in self.metrics if metric != LOSS) + Counter([LOSS.key])
        if twice := [key for key, count in keys.items() if count > 1]:
            raise UserError(f"two metrics are called '{twice[0].removeprefix('test_')}'")

    def _check_inputs(self) -> None:
        if isinstance(self.train, NoData) != isinstance(self.test, NoData):
            raise UserError("a task needs both train= and test=")
        if not self.has_data:
            return
        for name, part in self.parts.items():
            if isinstance(part, Samples) and isinstance(self.train, Samples) and not (self.acting or self.test_step):
                _check_alike(self.train, part, name)
        if (self.mean is None) != (self.std is None):
            raise UserError("give both mean and std, or neither")
        if self.augmentation is not None:
            shape = list(self.input_shape)  # raises UserError if the batches have no first input
            if isinstance(self.augmentation, Augmentation) and len(shape) != 3:
                raise UserError(f"augmentation needs images [C, H, W], not inputs of shape {shape}")
            if type(self.augmentation) is Augmentation:
                self._set(augmentation=self.augmentation.for_layout_of(self.input_shape))
        if self.mean is not None and self.std is not None:
            channels = self.input_shape[0] if self.input_shape else 0
            if not len(self.mean) == len(self.std) == channels:
                raise UserError(
                    f"mean and std need one number per channel, {channels} in all, "
                    f"not {len(self.mean)} and {len(self.std)}"
                )
            if not all(std > 0 for std in self.std):
                raise UserError(f"std must be above 0, not {self.std}")

    @property
    def has_data(self) -> bool:
        return not isinstance(self.train, NoData)

    @property
    def has_public_data(self) -> bool:
        return self.public or self.has_built_in_data

    @property
    def given_model(self) -> nn.Module | None:
        """The module that the task was given and makes copies of; None if it was given a function."""
        make = self.original_model
        return make.args[0] if isinstance(make, partial) and make.func is copy_of else None

    @property
    def original_model(self) -> Callable[[], nn.Module]:
        """The function that makes the model, without the changes of `with_model`."""
        make = self.model
        while isinstance(make, partial) and hasattr(make, "__wrapped__"):
            make = make.__wrapped__
        return make

    def name_in_model(self, name: str) -> str:
        """Return the name that the run's model has for a layer or tensor, which you may name with or without prefix."""
        plain = name.removeprefix(self.wrapper_prefix)
        return self.wrapper_prefix + plain if "kept wrappers" in self.corrected else plain

    def saved_part(self, model: nn.Module) -> nn.Module:
        """Return the part of the run's model whose ``state_dict`` the run saves: that inside any wrappers."""
        return inner_model(model) if self.wrapper_prefix else model

    def _repr_pretty_(self, printer: Any, cycle: bool) -> None:
        """What a notebook shows, instead of all the samples."""
        printer.text(f"<Task: {self.name}>")

    # ---- other tasks from this one

    def first(self, count: int) -> "Task":
        """A copy of the task with the first ``count`` training samples, or all if there are fewer.

        If each client has its own dataset, each keeps the same share of it.
        """
        if self.clients:
            places = first_of_each(self.groups, count)
            return self._with_train(self.train.select(places), places)
        train = self.train.first(count)
        return self._with_train(train, np.arange(len(train)))

    def subset(self, count: int) -> "Task":
        """A copy of the task with ``count`` training samples that stand for all, the same in every run."""
        if (places := self._drawn(self.train, self.groups, count)) is None:
            return self.first(count)
        return self._with_train(self.train.select(places), places)

    def test_subset(self, count: int) -> "Task":
        """A copy of the task with ``count`` test samples that stand for all, the same in every run."""
        if (places := self._drawn(self.test, self.test_groups, count)) is None:
            return self.first_tests(count)
        return self._with_test(self.test.select(places), places)

    def _drawn(self, samples: Source, groups: Indices | None, count: int) -> Indices | None:
        """The positions of a subset of some samples; None if it is their first ones."""
        if self.acting:
            return None
        are_clients = bool(self.clients) and groups is not None
        clients = groups if groups is not None and are_clients else np.zeros(len(samples), np.int64)
        kinds = [kind for kind in (samples.labels(), None if are_clients else groups) if kind is not None]
        return None if look_shuffled(samples, count, clients, kinds) else fixed_draw(count, clients, kinds)

    def _with_train(self, train: Source, places: Indices, **changes: Any) -> "Task":
        """A copy of the task with some of its training samples, which were at these positions."""
        groups, encoding = None if self.groups is None else self.groups[places], self.encoding
        if encoding and self._people is not None:
            encoding = replace(encoding, people=self._people[places])
        return replace(self, train=train, groups=groups, loader=self.loader_of(places), encoding=encoding, **changes)

    def _with_test(self, test: Source, places: Indices | slice) -> "Task":
        """A copy of the task with some of its test samples, which were at these positions."""
        return replace(self, test=test, test_groups=None if self.test_groups is None else self.test_groups[places])

    @property
    def _people(self) -> Indices | None:
        """The person of each training sample, if the samples are still those of a table that names people."""
        people = self.encoding.people if self.encoding else None
        return people if people is not None and len(people) == len(self.train) else None

    def loader_of(self, places: Indices) -> Loaders | None:
        """The settings of the DataLoaders for only the training samples at these positions; None if there are none."""
        return self.loader.select(places) if self.loader else None

    def first_tests(self, count: int) -> "Task":
        """A copy of the task with the first ``count`` test samples, or all if there are fewer."""
        if self.clients and self.test_groups is not None:
            places = first_of_each(self.test_groups, count)
            return self._with_test(self.test.select(places), places)
        return self._with_test(self.test.first(count), slice(count))

    def without_streams(self, samples: int | None, test_samples: int | None) -> "Task":
        """A copy of the task whose IterableDatasets have been read: to their end, or enough for these subsets."""
        limits = {"train": samples, "validation": test_samples, "test": test_samples}
        streams = {name: part for name, part in self.parts.items() if isinstance(part, ItemStream)}
        read: dict[str, Any] = {
            name: read_for_subset(stream, limit, name) if (limit := limits[name]) else stream.first(len(stream))
            for name, stream in streams.items()
        }
        notes = [
            f"the IterableDataset of {name}= was read once: its {len(part):,} samples stay the same in every epoch"
            for name, part in read.items()
        ]
        return replace(self, **read, notes=(*self.notes, *notes)) if read else self

    def without_open_files(self, holds: Callable[[Source], bool]) -> "Task":
        """A copy of the task in which the Datasets that other processes cannot get have been read into memory."""
        stuck = {name: part for name, part in self.parts.items() if isinstance(part, Items) and holds(part)}
        read: dict[str, Any] = {name: part.listed() for name, part in stuck.items()}
        notes = [
            f"the Dataset of {name}= cannot be sent to other processes, so it was read once, with any random "
            "transforms, and is kept in memory; to keep it lazy, leave its open files out in __getstate__"
            for name in read
        ]
        return replace(self, **read, notes=(*self.notes, *notes)) if read else self

    def with_validation(self, share: float) -> "Task":
        """A copy of the task with a fraction of its training samples as validation data, the same in every run.

        The rows of a person in a table stay together, unless that person is a whole group. Each group keeps at least
        one training sample. Raises UserError if that leaves none for one of the two.
        """
        rows = np.arange(len(self.train))
        groups = np.zeros_like(rows) if self.groups is None or self.offers_groups else self.groups
        owners, units = rows, "training samples"
        if self._people is not None and len(np.unique(self._people)) > len(np.unique(groups)):
            owners, units = np.unique(self._people, return_inverse=True)[1], "people"
        order = seeds.stream("validation").permutation(owners.max(initial=-1) + 1)
        shuffled = order.argsort()[owners].argsort(kind="stable")
        firsts_of_groups = shuffled[np.unique(groups[shuffled], return_index=True)[1]]
        free = order[~np.isin(order, owners[firsts_of_groups])]
        if not 0 < (count := round(share * len(order))) <= len(free):
            advice = f"use a {'smaller' if count else 'larger'} share" if len(free) else "remove it"
            raise UserError(
                f"--validation {share:g} cannot be split off the {len(order)} {units} of {self.name}: {advice}"
            )
        is_held = np.isin(owners, free[:count])
        held, kept = rows[is_held], rows[~is_held]
        split: dict[str, Any] = {} if self.groups is None else {"validation_groups": self.groups[held]}
        source = self.train.for_evaluation(self.test) if isinstance(self.train, Items) else self.train
        if isinstance(source, Items) and source.is_random:
            split["notes"] = (
                *self.notes,
                "the validation data have the random transforms of train=; validation= avoids this",
            )
        return self._with_train(self.train.select(kept), kept, validation=source.select(held), **split)

    def with_classes(self, classes: Sequence[str]) -> "Task":
        """The task with these classes, in this order.

        The task is returned unchanged if you have given it ``classes``, or if its Datasets name no classes. The same
        holds if they name a class that is not among these.
        """
        own = align(self.parts, ()).classes
        if not (isinstance(self.classes, Guess) and own and set(own) <= set(classes)):
            return self
        task = replace(self, classes=tuple(classes))
        task._align_classes(classes)
        return task

    def with_model(self, change: Callable[[nn.Module], nn.Module]) -> "Task":
        """A copy of the task that passes each new model through ``change``, and uses what that returns."""
        return self.made_by(partial(_changed, self.model, change))

    def made_by(self, make: Callable[[], nn.Module]) -> "Task":
        """A copy of the task whose models come from ``make``, which builds on its own function."""
        model = partial(make)
        model.__wrapped__ = self.model  # type: ignore[attr-defined]  # this is the code that counts for a run
        return replace(self, model=model)

    def to(self, device: torch.device) -> "Task":
        """A copy of the task with its loss, and the samples that it has in memory, on ``device``."""
        moved: dict[str, Any] = {name: part.to(device) for name, part in self.parts.items()}
        if isinstance(self.loss, nn.Module) and device.type != "cpu":  # it may have class weights
            moved["loss"] = copy_of(self.loss).to(device)
        if isinstance(self.augmentation, OwnAugmentation):
            moved["augmentation"] = self.augmentation.to(device)
        return replace(self, **moved)

    # ---- samples, and batches as the model takes them

    @property
    def input_shape(self) -> tuple[int, ...]:
        """The shape of one input, the first if there are several: (C, H, W) for images."""
        if isinstance(self.train, Samples):
            return tuple(self.train.inputs.shape[1:])
        if not is_flat(batch := self.train.example(2)):
            raise UserError("mean, std and augmentation need items (input, target): change other items in the Dataset")
        return tuple(batch[0].shape[1:])

    @property
    def epoch_length(self) -> int:
        """The number of training samples, or of steps in environments, in an epoch."""
        if not self.acting:
            return len(self.train)
        return len(self.train) * self.acting.algorithm.length // self.acting.algorithm.passes

    @property
    def coding(self) -> LabelCoding:
        """How targets and outputs stand for the task's classes."""
        return (self.traits and self.traits.coding) or LabelCoding(outputs=len(self.classes))

    @property
    def loss_fit(self) -> LossFit:
        """What the trial step has shown about the loss."""
        return self.traits.loss_fit if self.traits else LossFit()

    def known_labels(self, samples: Source, *, read: bool = False) -> Indices | None:
        """The classes of the samples, int64 [n]; None if they have none, or are unknown unless it may ``read``."""
        numbers = samples.labels(read=read)
        if "labels" not in self.corrected or not self.classes:
            return numbers
        targets = samples.all_targets(read=read) if numbers is None else torch.from_numpy(numbers)
        return None if targets is None else self.coding.classes_of(targets).cpu().numpy()

    def labels(self, samples: Source, *, needed: bool = False) -> Indices:
        """The classes of the samples, int64 [n], for partitions; all 0 if the task has none.

        If a Dataset does not list them, they are all 0 as well, unless they are ``needed``: then all items are read.
        """
        labels = self.known_labels(samples, read=needed) if self.classes else None
        if labels is None and needed and self.classes:
            raise UserError(
                f"the partition needs the classes of {self.name}: make them the last part of each item, or call them "
                "'label'"
            )
        return np.zeros(len(samples), np.int64) if labels is None else labels

    def example(self, count: int) -> Any:
        """A batch of the first training samples, as the model and the loss take it."""
        return self.unpack(self.train.example(count))

    def test_example(self, most: int) -> Any:
        """A batch of the first test samples, as the model and the loss take it; no larger than a test batch."""
        return self.unpack(self.test.example(min(most, self.batch_size_of("test") or most)))

    def prepared(self, limit: int) -> Tensor | None:
        """All training inputs as `prepare` returns them; None if they are not in memory, or above ``limit`` bytes."""
        if not isinstance(self.train, Samples) or self.step:
            return None
        inputs = self.train.inputs
        if self.mean is None and self.prepare(inputs[:0]).dtype == inputs.dtype:
            return inputs
        if 4 * inputs.numel() > limit:
            return None
        whole = torch.empty(inputs.shape, dtype=torch.float32, device=inputs.device)
        for start in range(0, len(inputs), 1000):  # in parts, to keep temporary tensors small
            part = slice(start, start + 1000)
            whole[part] = self.prepare(inputs[part])
        return whole

    def unpack(self, samples: Any, generator: torch.Generator | None = None) -> Any:
        """What the model and the loss take, from samples or from a batch that was read; augmented with a ``generator``.

        Of inputs and targets, this is the prepared inputs, any extra ones, and last the targets. Real numbers become
        float32. A step of your own gets its batch as it was read, unless the task `prepares_inputs`.
        """
        batch = samples
        if isinstance(samples, Samples):
            batch = *samples.all_inputs, samples.targets
        elif isinstance(samples, Source):
            return self.unpack(samples.read(np.arange(len(samples)), 0), generator)
        elif self.step is None:
            batch = map_tensors(lambda tensor: tensor.float() if tensor.is_floating_point() else tensor, batch)
            if is_flat(batch) and not batch[-1].is_floating_point():
                batch = *batch[:-1], batch[-1].long()
        if not is_flat(batch):
            return batch
        if generator and self.augmentation:
            return self.augment(batch[0], generator), *batch[1:]
        return (self.prepare(batch[0]), *batch[1:]) if self.prepares_inputs else batch

    @property
    def prepares_inputs(self) -> bool:
        """Whether batches of tensors go through `prepare`."""
        has_own_augmentation = self.augmentation is not None and not self.has_usual_augmentation
        return not self.step or has_own_augmentation or bool(self.scale_inputs) or self.mean is not None

    def augment(self, inputs: Tensor, generator: torch.Generator) -> Tensor:
        """Change a batch of training inputs at random, and `prepare` it if the task does that."""
        assert self.augmentation
        if isinstance(self.augmentation, OwnAugmentation):  # if it made floats of bytes, nothing would scale them
            return self._normalised(augmented(self.augmentation, self._scaled(inputs), generator))
        changed = augmented(self.augmentation, inputs, generator)
        return self.prepare(changed) if self.prepares_inputs else changed

    def prepare(self, inputs: Tensor) -> Tensor:
        """Prepare a batch of inputs for the model, as a run does: scale uint8 to float32 from 0 to 1, and normalise."""
        return self._normalised(self._scaled(inputs))

    def _scaled(self, inputs: Tensor) -> Tensor:
        if inputs.dtype != torch.uint8:
            return inputs
        if not (self.traits.scales_bytes if self.traits else self.scale_inputs is False):
            return inputs.float() / 255
        return inputs.float() if self.traits and not self.traits.takes_bytes else inputs

    def _normalised(self, inputs: Tensor) -> Tensor:
        if self.mean is None or self.std is None:
            return inputs
        shape = (-1,) + (1,) * (inputs.dim() - 2)
        mean, std = self._scaling.to(inputs.device).unbind()
        return (inputs - mean.view(shape)).div_(std.view(shape))

    @cached_property
    def _scaling(self) -> Tensor:
        """``mean`` and ``std`` on the device of the samples, float32 [2, C]."""
        device = self.train.inputs.device if isinstance(self.train, Samples) else "cpu"
        return torch.tensor([self.mean, self.std], dtype=torch.float32, device=device)


def learning_by(task: Task, algorithm: str) -> Task:
    """Give a task of reinforcement learning the algorithm with this name. If it has that already, its options stay.

    Raises UserError if the user has chosen another one.
    """
    assert task.acting
    if task.acting.algorithm.name == algorithm:
        return task
    acting = task.acting.with_algorithm(algorithm, task.name)
    train = acting.blank_samples(task.epoch_length)
    return replace(task, train=train, loss=acting.algorithm.loss, optimizer=acting.algorithm.optimizer, acting=acting)


def _check_can_be_copied(optimizers: Sequence[torch.optim.Optimizer], model: object) -> None:
    """Raise UserError unless these optimizers of torch can be copied along with the model."""
    attributes = [value for optimizer in optimizers for value in vars(optimizer).values()]
    if any(isinstance(value, torch.optim.Optimizer) for value in attributes):
        raise UserError("an optimizer that wraps another cannot be copied: write optimizer=lambda model: …")
    parameters = set(model.parameters()) if isinstance(model, nn.Module) else set()
    if not all(parameters.issuperset(group["params"]) for optimizer in optimizers for group in optimizer.param_groups):
        raise UserError("the optimizer has parameters of another model: write optimizer=lambda model: …")


def _check_alike(train: Samples, other: Samples, name: str) -> None:
    """Raise UserError if samples differ from the training samples in type or shape."""
    for what in ("targets", "inputs"):
        tensors = [[part.targets] if what == "targets" else part.all_inputs for part in (train, other)]
        kinds = [", ".join(f"{tensor.dtype} {list(tensor.shape[1:])}" for tensor in part) for part in tensors]
        if kinds[0] != kinds[1]:
            raise UserError(f"training and {name} {what} differ in type or shape: {kinds[0]} and {kinds[1]}")
