"""The final model of a run or of a site, with all that is needed to apply it."""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from manyhands.learner.inspection.model_factory import build, build_unshared
from manyhands.learner.loss import are_probabilities
from manyhands.learner.precision import FP32
from manyhands.learner.scores.evaluation import Evaluation, evaluate
from manyhands.learner.state import device_of
from manyhands.learner.step import logits_of
from manyhands.plugins.inference.predictions import Predictions
from manyhands.plugins.tabular.model import TableModel
from manyhands.plugins.tabular.stored import stored_table
from manyhands.plugins.zoo import models
from manyhands.plugins.zoo.datasets.hub_images import fitted
from manyhands.plugins.zoo.models import pretrained
from manyhands.runs.folder import RunFolder
from manyhands.runs.model_description import ModelDescription, describe, read_description, read_schema
from manyhands.tasks.keras_models import adapt, is_keras_model
from manyhands.tasks.names import HUB, parse_name
from manyhands.tasks.registry import outline_task, recorded_task
from manyhands.tasks.samples.batches import on_device, targets_of
from manyhands.tasks.samples.classes import as_given
from manyhands.tasks.samples.labels import LabelCoding, has_one_number
from manyhands.tasks.samples.schema import Schema, stored_schema
from manyhands.tasks.samples.spelling import listed
from manyhands.tasks.task import Guess, Samples, Task, Traits
from manyhands.tasks.transformers_library import library
from manyhands.tasks.wrappers import on_one_device, with_names_of
from manyhands.trainer.results.evaluating import final_state
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.keywords import explaining_keywords
from manyhands.utils.errors import UserError
from manyhands.utils.measures import ACCURACY
from manyhands.utils.pytorch.defaults import plain_modes
from manyhands.utils.pytorch.model_context import UNFUSED_ATTENTION
from manyhands.utils.pytorch.tensors import tensor_of
from manyhands.utils.terminal import terminal
from manyhands.utils.user_code.own_code import blaming, file_of
from manyhands.utils.user_code.own_files import loaded

if TYPE_CHECKING:
    from manyhands.plugins.inference.new_data import NewData


@explaining_keywords
@plain_modes()
def load_model(
    folder: Path | str, *, client: str | int | None = None, task: Task | str | None = None, trust: bool = False
) -> "TrainedModel":
    """Load the final model from the folder of a run or of a site, on the CPU and in evaluation mode.

    For a built-in model, the folder is enough. For your own model, also pass its ``task``, or pass ``trust=True`` to
    execute the Python file that the folder refers to. No training data are needed. If clients have their own models,
    ``client`` chooses one by name or number. Raises UserError if the model is missing or does not fit the task.
    """
    path = _with_model(Path(folder).expanduser())
    record = RunFolder(path).read_run() if (path / "run.json").exists() else {}
    given = outline_task(task) if isinstance(task, str) else task
    state = final_state(path, client, task=given, trust=trust)
    description, schema = read_description(path), stored_schema(record)  # schema.json may be edited for another run
    if not schema and description and "table" in description:
        schema = read_schema(path, description["table"])
    built_in = _described(path, description, schema) if description and not given else None
    own = given or built_in or _named(path, record, description, trust)
    module = build(own) if built_in else build_unshared(own)
    module = adapt(own, module)[1] if is_keras_model(module) else on_one_device(module).cpu()
    try:
        module.load_state_dict(with_names_of(module, state))
    except RuntimeError:
        raise UserError(
            f"{path / 'model.safetensors'} does not fit {own.name}: give the task and the schema of its training"
        ) from None
    module.eval()
    divided = (record.get("understood", {}).get("scaling") or {}).get("divided_by_255")
    own = replace(own, scale_inputs=False) if divided is False else own
    return TrainedModel(module, schema or own.schema, path, own, describe(own) | (description or {}))


def _with_model(folder: Path) -> Path:
    """The folder itself, or the only one in it with a model: a site has a folder for each run."""
    if any(os.path.exists(folder / name) for name in ("model.safetensors", "run.json")):
        return folder
    inside = sorted(file.parent for file in folder.glob("*/model.safetensors")) if os.path.isdir(folder) else []
    if len(inside) > 1:
        raise UserError(f"{folder} has several models: choose one of {listed(map(str, inside))}")
    if not inside:
        raise UserError(f"there is no model in {folder}: name the folder of a finished run, or that of a site")
    return inside[0]


def _described(folder: Path, description: ModelDescription, schema: Schema | None) -> Task | None:
    """The task without data; None if the files beside the model do not suffice."""
    name, classes = description["task"], tuple(description["classes"])
    if not description["named"]:
        return None
    model, options = _model_of(description)
    if schema:
        return TableModel(model, schema).task(name, options)
    if model.startswith(HUB):
        config = pretrained.config_of(str(folder))
        head = "Image" if pretrained.takes_images(config) else "Sequence"
        kind = getattr(library(), f"AutoModelFor{head}Classification" if classes else "AutoModelForCausalLM")
        return Task(name=name, model=partial(kind.from_config, config, dtype=torch.float32), classes=classes)
    if not (images := description.get("images")):
        return None
    from manyhands.plugins.zoo.datasets.hub import OF_IMAGES

    options = {key: value for key, value in options.items() if key not in OF_IMAGES}
    mean, std = (tuple(values) if values else None for values in (images["mean"], images["std"]))
    make = partial(models.build, model, tuple(images["shape"]), len(classes), **options)
    return Task(name=name, model=make, classes=classes, mean=mean, std=std)


def _model_of(description: ModelDescription) -> tuple[str, dict[str, str]]:
    """The model and the options in the name of a task whose files may be gone."""
    return parse_name(HUB + description["task"].removeprefix(HUB))[1:] if description["named"] else ("", {})


def _named(folder: Path, record: Json, description: ModelDescription | None, trust: bool) -> Task:
    """The task whose name the folder has."""
    name = description["task"] if description else record.get("specification", {}).get("task", "")
    if not name or (name.startswith("custom/") and not file_of(name)):
        raise UserError(f"{folder} does not have the code of its model: give its task, with --task or task=")
    if (file := file_of(name)) and not trust and not loaded(file):
        raise UserError(f"{folder} uses the code in {file}: read that file, then add --trust to run it")
    stored = (stored_table(record, name) or recorded_task(record, name)) if record else None
    return stored or outline_task(name)


@dataclass(frozen=True, eq=False)
class TrainedModel:
    """What `load_model` returns."""

    module: nn.Module
    """the PyTorch module, with the trained weights, and with the wrappers that the task gives it"""
    schema: Schema | None
    """how the columns of tabular data become inputs; None for other data"""
    folder: Path
    """the folder from which the model was loaded"""
    _task: Task = field(repr=False)
    _description: ModelDescription = field(repr=False)

    @property
    def classes(self) -> tuple[str, ...]:
        """The names of the classes, in the order of the model's outputs."""
        return tuple(self._description["classes"])

    @property
    def _coding(self) -> LabelCoding:
        if "coding" in self._description:
            return LabelCoding(**self._description["coding"])
        return LabelCoding(outputs=len(self.classes))

    @plain_modes()
    def predict(self, data: Any) -> Predictions:
        """Apply the model to a DataFrame, a file of tabular data or a folder of images. Targets are optional.

        Raises UserError if the data do not fit the model.
        """
        new = self._prepared(data)
        outputs = self._outputs(new)
        values, labels, probabilities = outputs.reshape(len(outputs), -1).squeeze(1).numpy(), None, None
        coding = self._coding
        classes = self.classes if self.classes and coding.fits(outputs) else ()
        if classes:
            labels = np.array(classes)[coding.predicted(outputs).numpy()]
            probabilities = _probabilities(coding, outputs).numpy()
            if "coding" not in self._description:
                values = labels
        evaluation = self._evaluation(outputs, new, classes)
        return Predictions(
            values=values,
            labels=labels,
            probabilities=probabilities,
            classes=classes,
            evaluation=evaluation,
            rows=new.rows,
        )

    def _prepared(self, data: Any) -> "NewData":
        from manyhands.plugins.inference import new_data
        from manyhands.plugins.zoo.datasets.fine_tuning import text_batch

        model, options = _model_of(self._description)
        if self.schema and "table" in self._description:
            return new_data.of_table(data, self.schema, self._description["table"], options)
        config: Any = self.module.config if model.startswith(HUB) and self.classes else None
        if config and not pretrained.takes_images(config):
            return new_data.of_texts(data, text_batch(str(self.folder), config, options), self.classes, options)
        return new_data.of_images(data, self._for_images(config), self.classes, options)

    def _for_images(self, config: Any) -> Callable[[list[Any]], Tensor]:
        """What makes a batch from images of Pillow; ``config`` is that of a transformers model."""
        if config:
            processor = pretrained.processor_of(str(self.folder))
            mode = "L" if getattr(config, "num_channels", 3) == 1 else "RGB"
            return lambda images: processor([one.convert(mode) for one in images], return_tensors="pt")["pixel_values"]
        shape = self._description["images"]["shape"] if "images" in self._description else []
        if len(shape) == 3 and shape[0] in (1, 3):
            return lambda images: self._task.prepare(tensor_of(np.stack([fitted(one, *shape) for one in images])))
        dataset = getattr(as_given(self._task.test), "dataset", None)
        if hasattr(dataset, "loader") and (transform := getattr(dataset, "transform", None)):  # as in ImageFolder
            return lambda images: self._task.prepare(torch.stack([transform(one.convert("RGB")) for one in images]))
        raise UserError(
            f"{self._task.name} does not say how a file becomes its inputs: prepare them yourself, and call "
            "manyhands.load_model(FOLDER).module"
        )

    def _outputs(self, new: "NewData") -> Tensor:
        device = device_of(self.module)
        parts, done = [], 0
        with torch.no_grad(), UNFUSED_ATTENTION, terminal.bar("predicting", len(new.rows), "samples") as bar:
            for batch in (on_device(one, device) for one in new.batches):
                with blaming(f"the model of {self._task.name} does not take the samples of {new.rows.file}"):
                    outputs = logits_of(self.module(**batch) if isinstance(batch, Mapping) else self.module(batch))
                    parts.append(outputs.reshape(outputs.shape or 1).float().cpu())
                bar.move(done := done + len(parts[-1]))
        return torch.cat(parts)

    def _evaluation(self, outputs: Tensor, new: "NewData", classes: tuple[str, ...]) -> Evaluation | None:
        """With the loss and the metrics of the task, for which the outputs take the place of the inputs."""
        if classes and "coding" in self._description:
            return self._coded_evaluation(outputs, new)
        labelled = new.labelled & np.isin(new.targets, range(len(classes))).ravel() if classes else new.labelled
        if not labelled.any() or not (classes or self._task.loss):
            return None
        targets = torch.from_numpy(new.targets[labelled])
        samples = Samples(outputs[labelled], targets.long() if classes else targets)  # type: ignore[index]
        scored = Task(
            name=self._task.name,
            model=nn.Identity,
            train=samples,
            test=samples,
            classes=classes,
            loss=self._task.loss,
            metrics=self._task.metrics,
        )
        if classes and are_probabilities(outputs):
            scored = replace(scored, traits=Traits(test_probabilities=True))
        return evaluate(nn.Identity(), scored, samples, FP32)

    def _coded_evaluation(self, outputs: Tensor, new: "NewData") -> Evaluation | None:
        """Evaluate with the targets in the form of the task's own, which its loss and its metrics expect."""
        task, coding, targets = self._task, self._coding, torch.from_numpy(new.targets).flatten()
        true = coding.classes_of(targets)
        if not (labelled := torch.from_numpy(new.labelled).flatten() & (true >= 0) & (true < coding.classes)).any():
            return None
        outputs, targets = outputs[labelled], targets[labelled]
        if task.loss and task.has_data and isinstance(example := targets_of(task.example(2)), Tensor):
            if not has_one_number(example):
                targets = F.one_hot(true[labelled], coding.classes)
            loss, targets = task.loss, targets.reshape(-1, *example.shape[1:]).to(example.dtype)
        else:  # a step needs the real model
            loss = partial(_cross_entropy, coding)
        samples = Samples(outputs, targets)
        metrics = (ACCURACY,) if isinstance(task.metrics, Guess) or not task.metrics else task.metrics
        scored = Task(name=task.name, model=nn.Identity, train=samples, test=samples, loss=loss, metrics=metrics)
        scored = replace(scored, classes=self.classes, traits=Traits(coding=coding))
        return evaluate(nn.Identity(), scored, samples, FP32)


def _cross_entropy(coding: LabelCoding, outputs: Tensor, targets: Tensor) -> Tensor:
    return F.nll_loss(_probabilities(coding, outputs).clamp(min=1e-30).log(), coding.classes_of(targets))


def _probabilities(coding: LabelCoding, outputs: Tensor) -> Tensor:
    if coding.is_binary:
        return coding.probabilities(outputs)
    return outputs if are_probabilities(outputs) else outputs.softmax(1)
