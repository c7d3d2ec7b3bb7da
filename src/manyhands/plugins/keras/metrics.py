"""The metrics of a compiled model, as those of a task."""

import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Self

import keras
from torch import Tensor

from manyhands.plugins.keras import parts
from manyhands.plugins.keras.batches import ClassCoding
from manyhands.plugins.keras.scope import computing_with
from manyhands.tasks.metrics import Metric
from manyhands.utils import seeds
from manyhands.utils.measures import ACCURACY, Measure
from manyhands.utils.pytorch.device import CPU


class CompiledMetrics:
    """All metrics of a model, as one metric of Keras. Another process gets them from a model of its own."""

    def __init__(self, make_model: Callable[[], Any], model: Any = None) -> None:
        self._make_model = make_model
        self._container = None if model is None else parts.new_metrics(model)

    def built(self, outputs: Any, targets: Any) -> Any:
        """The metric of Keras. It needs a batch to find out what a name such as "accuracy" means."""
        with seeds.GLOBAL, keras.device("cpu"):
            if self._container is None:
                with seeds.seeded(0):
                    self._container = parts.new_metrics(self._make_model())
            if not self._container.built:
                self._container.build(targets, outputs)
        return self._container

    def measures(self, outputs: Any, targets: Any, coding: ClassCoding | None) -> tuple[Measure, ...]:
        """The metrics for a task, from a batch."""
        container = self.built(outputs, targets)
        measures: dict[str, Measure] = {}
        for place, (name, metric) in enumerate(zip(_names(container), container.metrics, strict=True)):
            if coding and is_accuracy(metric, coding):
                measures[ACCURACY.name] = ACCURACY
                continue
            accumulator = _MetricAccumulator(self, place, coding)
            measure = Metric(name=name, of=accumulator, share=name == ACCURACY.name)
            if direction := parts.direction_of(metric):
                measure = replace(measure, higher_is_better=direction == "up", has_direction=True)
            measures[name] = measure
        return tuple(measures.values())

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._make_model,)


def _names(container: Any) -> list[str]:
    """The names of ``evaluate``, without the numbers that Keras counts up each time that the model is built."""
    names: list[str] = []
    for output, metric in parts.with_outputs(container):
        name = _unnumbered(metric.name, type(metric))
        if output:
            name = f"{re.sub(r'_[0-9]+$', '', output)}_{name}"
        names.append(name.replace("_", " ").strip())
    return [
        f"{name} {names[:place].count(name)}" if name in names[:place] else name for place, name in enumerate(names)
    ]


def _unnumbered(name: str, kind: type) -> str:
    """``auc`` for the ``auc_3`` of the class AUC. A name such as ``top_5`` is the user's, and stays."""
    stem, _, number = name.rpartition("_")
    return stem if number.isdigit() and stem.replace("_", "") == kind.__name__.lower() else name


def is_accuracy(metric: Any, coding: ClassCoding) -> bool:
    """Whether a metric is the share of samples whose class has the highest of the `ClassCoding.scores`."""
    if coding.labels.is_binary:
        return type(metric) is keras.metrics.BinaryAccuracy and metric.threshold == 0.5
    return type(metric) in (keras.metrics.CategoricalAccuracy, keras.metrics.SparseCategoricalAccuracy)


class _MetricAccumulator:
    """One metric, with the methods of torchmetrics. It takes what `CompiledStep` returns."""

    def __init__(self, metrics: CompiledMetrics, place: int, coding: ClassCoding | None) -> None:
        self._metrics, self._place, self._coding = metrics, place, coding
        self.reset()

    def reset(self) -> None:
        self._container: Any = None
        self._values: list[tuple[Any, Tensor]] = []

    def update(self, outputs: Any, targets: Any) -> None:
        if self._coding:
            outputs, targets = self._coding.keras_outputs(outputs), self._coding.keras_targets(targets)
        else:
            outputs, targets = outputs["keras"], targets["keras"]
        if self._container is None:
            self._start(outputs, targets)
        with computing_with(self._values, CPU):
            self._container.update_state(targets, outputs)

    def _start(self, outputs: Any, targets: Any) -> None:
        self._container = container = self._metrics.built(outputs, targets)
        with seeds.GLOBAL, computing_with((), CPU):  # some metrics make their variables for the first batch
            container.update_state(targets, outputs)
        self._values = [(variable, variable.value.detach().to(CPU, copy=True)) for variable in container.variables]
        with computing_with(self._values, CPU):
            container.reset_state()

    def compute(self) -> Any:
        with computing_with(self._values, CPU):
            return keras.ops.convert_to_tensor(self._container.metrics[self._place].result())
