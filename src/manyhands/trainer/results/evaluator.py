"""Evaluates a run at the end of an epoch or round: the run's model, and in federated methods also its clients.

Every test sample belongs to one client (`DataSplit.test`), so a single pass over the test set gives the accuracy
at each client. The clients' own weights are tested on their own samples.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import pairwise
from math import ceil, isfinite, nan
from threading import Lock
from typing import Any, Literal, NamedTuple

import numpy as np
from torch import Tensor

from manyhands.learner.learner import Learner
from manyhands.learner.scores.evaluation import ByClient, Evaluation
from manyhands.learner.scores.metric_state import MetricStates, whole_metrics
from manyhands.nodes.node import Node
from manyhands.strategies import Strategy
from manyhands.tasks.metrics import Metric
from manyhands.tasks.samples.batches import is_flat
from manyhands.tasks.samples.images import are_images, picture
from manyhands.tasks.samples.sources import Source
from manyhands.trainer.callback import RunProgress
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.results.recorder import Clients, RecordedModel
from manyhands.trainer.runtime import Runtime
from manyhands.utils.pytorch.tensors import evaluation_mode

CONFUSED = 10
"""pairs of classes of which the report shows mistakes"""
EXAMPLES = 3
"""mistakes to show of each pair"""
PERSONAL = "state/personal"
"""among the saved tensors of a client: its own weights, once it has trained"""

Job = Callable[[Learner], Any]
Compute = Callable[[Sequence[Job]], Sequence[Any]]
"""gives the result of each job, with any learners of the run"""
Data = Literal["test", "validation"]


class AtClient(NamedTuple):
    """The evaluation of one client."""

    train_loss: float | None
    """mean over the samples it trained on since the last evaluation; None if it did not train"""
    own: Evaluation | None
    """of its weights after its local steps, on its test samples; None if it lacks one of them"""

    def state(self) -> list[Any]:
        """Plain values for JSON."""
        return [self.train_loss, self.own.state() if self.own else None]

    @classmethod
    def from_state(cls, state: Sequence[Any]) -> "AtClient":
        """Read a client's results from the plain values that `state` returns."""
        return cls(state[0], Evaluation.from_state(state[1]) if state[1] else None)


@dataclass(eq=False)
class Evaluator:
    """Makes the evaluations of one experiment, with any of its learners."""

    runtime: Runtime
    _tested: tuple[int, int] = (0, 0)
    """how many test samples the evaluation under way, or the last one, has seen, and of how many"""
    _counting: Lock = field(default_factory=Lock)

    @property
    def experiment(self) -> Experiment:
        return self.runtime.experiment

    def progress(self, training: float) -> RunProgress:
        """How far the run is; ``training``: the share of the training that is done."""
        return RunProgress(training, *self._tested)

    @property
    def by_client(self) -> bool:
        """Whether clients are evaluated one by one: in strategies with rounds."""
        return self._strategy.unit == "round"

    @property
    def _strategy(self) -> Strategy:
        return self.experiment.specification.strategy

    @cached_property
    def personal(self) -> Tensor | None:
        """Which weights are personal, that is, stay with each client: bool [P]; None if the strategy has none."""
        mask = self._strategy.personal(self.experiment.layout)
        return None if mask is None else mask.to(self.runtime.device)

    @cached_property
    def _owners(self) -> np.ndarray:
        """The client that each test sample belongs to, int64 [m]."""
        parts = self.experiment.split.test
        owners = np.empty(len(self.experiment.task.test), np.int64)
        owners[np.concatenate(parts)] = np.repeat(np.arange(len(parts)), [len(part) for part in parts])
        return owners

    def _samples(self, data: Data) -> Source:
        samples: Source = getattr(self.runtime.task, data)
        return samples

    def _parts(self, data: Data) -> list[range]:
        """The positions of the samples that are evaluated together. With the user's batch size, the batches in them are
        those of a DataLoader over all samples, or over those of each client."""
        task, count, at_once = self.runtime.task, len(self._samples(data)), self.runtime.tested_at_once
        ends, size = [count], count if data == "validation" or whole_metrics(task) else at_once
        if batch := task.batch_size_of(data):
            size = batch * ceil(at_once / batch)
            if task.clients and (groups := getattr(task, f"{data}_groups")) is not None:
                ends = [*(np.flatnonzero(np.diff(groups)) + 1).tolist(), count]
        return [range(at, min(at + size, end)) for start, end in pairwise([0, *ends]) for at in range(start, end, size)]

    def _on_parts(
        self, learner: Learner, weights: Tensor, data: Data, parts: Sequence[range], done: Callable[[range], None]
    ) -> Evaluation:
        task, found = self.runtime.task, []
        metric_states, clients = MetricStates(task, learner.device), self.experiment.specification.size
        for part in parts:
            owners = self._owners[part.start : part.stop] if self.by_client and data == "test" else None
            samples, batch = self._samples(data).between(part.start, part.stop), task.batch_size_of(data)
            found.append(
                learner.evaluate(
                    weights, samples, owners, clients, part.start, batch=batch, metric_states=metric_states
                )
            )
            done(part)
        return Evaluation.merge(found).finished(metric_states)

    def on_all(
        self, learner: Learner, weights: Tensor, data: Data, progress: Callable[[float], None] = lambda share: None
    ) -> Evaluation:
        """The evaluation of these weights on all samples; ``progress`` is called with the share that is done."""
        parts = self._parts(data)
        return self._on_parts(learner, weights, data, parts, lambda part: progress(part.stop / parts[-1].stop))

    def on_test_set(self, weights: Tensor, place: int = 0, sharing: int = 1) -> list[Callable[[Learner], Evaluation]]:
        """Jobs whose results merge into the evaluation of the run's weights; none if clients have personal weights.

        If several processes share the work, only the jobs of the process at this ``place`` among them.
        """
        if self.personal is not None:
            return []
        task, parts = self.runtime.task, self._parts("test")
        samples, self._tested = len(task.test), (0, len(task.test))

        def count(part: range) -> None:
            with self._counting:
                self._tested = min(samples, self._tested[0] + sharing * len(part)), samples

        def evaluate(learner: Learner, parts: Sequence[range]) -> Evaluation:
            found = self._on_parts(learner, weights, "test", parts, count)
            if task.validation is None or parts[0].start:
                return found
            return replace(found, validation=self.on_all(learner, weights, "validation"))

        jobs = [parts] if whole_metrics(task) else [[part] for part in parts]
        return [partial(evaluate, parts=own) for own in jobs[place::sharing]]

    def on_own_samples(
        self, weights_of: Callable[[int], Tensor], ranks: Iterable[int], data: Data, compute: Compute
    ) -> Evaluation:
        """The evaluation of all samples of these clients, each with the weights of its client."""
        task, places = self.runtime.task, getattr(self.experiment.split, data)
        metric_states, tested = MetricStates(task, self.runtime.device), [rank for rank in ranks if len(places[rank])]

        def evaluate(learner: Learner, rank: int) -> Evaluation:
            samples = self._samples(data).select(places[rank])
            return learner.evaluate(
                weights_of(rank), samples, batch=task.batch_size_of(data), metric_states=metric_states
            )

        jobs = [partial(evaluate, rank=rank) for rank in tested]
        # Metric states take one client after the other.
        found = [compute([job])[0] for job in jobs] if whole_metrics(task) else compute(jobs)
        by_client = ByClient.gather(dict(zip(tested, found, strict=True)), len(places))
        return replace(Evaluation.merge(found).finished(metric_states), by_client=by_client)

    def of_model(self, model: RecordedModel, initial: Tensor, compute: Compute) -> Evaluation:
        """Evaluate a model on the test and validation data. ``initial``: the weights with which the run began."""
        if self.personal is None:
            return Evaluation.merge(compute(self.on_test_set(model.weights)))

        def weights_of(rank: int) -> Tensor:
            return self.with_own(model.weights, model.personal.get(rank), initial)

        on = partial(self.on_own_samples, weights_of, range(self.experiment.specification.size), compute=compute)
        return replace(on("test"), validation=None if self.runtime.task.validation is None else on("validation"))

    def on_training_set(self, model: RecordedModel, initial: Tensor, compute: Compute) -> list[Evaluation | None]:
        """The evaluation of a model on each worker's training samples; None for a worker that has none."""
        task, parts = self.runtime.task, self.experiment.split.train

        def evaluate(learner: Learner, rank: int) -> Evaluation | None:
            if not len(parts[rank]):
                return None
            weights = self.with_own(model.weights, model.personal.get(rank), initial)
            samples = task.train.select(parts[rank])
            return learner.evaluate(weights, samples, measured=False, batch=task.batch_size_of("test"))

        return list(compute([partial(evaluate, rank=rank) for rank in range(len(parts))]))

    def with_own(self, weights: Tensor, own: Tensor | None, initial: Tensor) -> Tensor:
        """The run's weights combined with the personal ones of a client, or with the initial ones in their place."""
        if (mask := self.personal) is None:
            return weights
        mixed = weights.clone()
        mixed[mask] = initial[mask] if own is None else own.to(mixed.device)
        return mixed

    def confused(self, evaluation: Evaluation) -> list[dict[str, Any]]:
        """The most frequent mistakes: ``{"true", "predicted", "count", "images"}``, with the classes as numbers.

        The images are the first test samples with this mistake, as PNG in base64. Empty if the inputs are not images.
        """
        test = self.runtime.task.test

        def image(place: int) -> Tensor | None:
            batch = test.read(np.array([place]), 0)
            return batch[0][0] if is_flat(batch) and are_images(batch[0]) else None

        if evaluation.mistakes is None or image(0) is None:
            return []
        return [
            {
                "true": true,
                "predicted": predicted,
                "count": count,
                "images": [
                    picture(one)
                    for one in map(image, evaluation.examples(true, predicted, EXAMPLES))
                    if one is not None
                ],
            }
            for true, predicted, count in evaluation.most_confused(CONFUSED)
        ]

    def episode(self, learner: Learner, weights: Tensor) -> dict[str, Any] | None:
        """The first test episode with the run's weights, see `Acting.film`; None if there is no such thing."""
        acting = self.experiment.task.acting
        if not acting or self.personal is not None:
            return None
        learner.bind(weights)
        with evaluation_mode(learner.module):
            return acting.film(learner.module)

    def clients_to_evaluate(self, nodes: Iterable[Node]) -> list[Node]:
        """The clients that trained since the last evaluation."""
        return [node for node in nodes if node.role == "worker" and node.account.loss_samples] if self.by_client else []

    def at_client(self, learner: Learner, node: Node) -> AtClient:
        """Evaluate the weights that a client has after its local steps."""
        if not self.tests_at(node):
            return AtClient(node.account.mean_loss, None)
        samples = self.runtime.task.test.select(self.experiment.split.test[node.rank])
        return AtClient(node.account.mean_loss, learner.evaluate(node.weights, samples, measured=False))

    def tests_at(self, node: Node) -> bool:
        """Whether a client has a model to test, which takes time; many clients only have a training loss."""
        return bool(len(self.experiment.split.test[node.rank])) and self._has_own(node)

    def _has_own(self, node: Node) -> bool:
        """Whether a client has weights from its own local steps."""
        meant = (
            traits_of(self._strategy).steps_locally and not self._strategy.evaluates_while_training
        )  # there it may have begun new steps
        return bool(node.account.loss_samples) and node.storage.holds_weights and meant

    def at_site(self, learner: Learner, weights: Tensor, data: Data, rank: int) -> Evaluation:
        """The evaluation of a site's samples, whose outputs may not leave it. What they do not define is NaN."""
        task, samples = self.runtime.task, self._samples(data).select(getattr(self.experiment.split, data)[rank])
        metric_states = MetricStates(task, learner.device, of_site=True)
        return learner.evaluate(weights, samples, batch=task.batch_size_of(data), metric_states=metric_states).finished(
            metric_states
        )

    def metric_by_client(self, learner: Learner, model: RecordedModel) -> dict[str, list[float | None]]:
        """Measure the task's first metric on each client's test samples. Returns the values by rank, under its name.

        A value is None if the samples do not define it. The result is empty for the accuracy and the loss, which each
        evaluation has by client, and for real sites, which measure their own.
        """
        task = self.experiment.task
        metric = task.metrics[0]
        if not (self.by_client and task.has_data and isinstance(metric, Metric)):
            return {}

        def measure(rank: int) -> float:
            weights = self.with_own(model.weights, model.personal.get(rank), learner.initial_weights)
            return self.at_site(learner, weights, "test", rank).value(metric)

        values = [measure(rank) if len(places) else nan for rank, places in enumerate(self.experiment.split.test)]
        return {metric.name: [value if isfinite(value) else None for value in values]}

    def sum_up(
        self, on_test_set: Sequence[Evaluation], at_clients: Mapping[int, AtClient]
    ) -> tuple[Evaluation, Clients | None]:
        """The run's evaluation and that of its clients, from the parts of the test set and the clients by rank."""
        metrics = self.experiment.task.metrics  # parts from other processes come without them
        evaluation = Evaluation.merge(on_test_set).measuring(metrics)
        if not self.by_client:
            return evaluation, None
        given = evaluation.by_client
        assert given is not None
        trained = {rank: client.train_loss for rank, client in at_clients.items() if client.train_loss is not None}
        own = {rank: client.own for rank, client in at_clients.items() if client.own}
        return evaluation, Clients(
            loss_sums=given.loss_of_samples,
            right=given.right,
            samples=given.samples,
            classified=given.classified,
            trained=trained,
            own={rank: (client.loss_of_samples, client.right) for rank, client in own.items()},
        )
