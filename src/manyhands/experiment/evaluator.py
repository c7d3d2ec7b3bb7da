"""Evaluates a run at the end of an epoch or round: the run's model, and in federated methods also its clients.

Every test sample belongs to one client (`DataSplit.test`), so a single pass over the test set gives the accuracy
at each client. The clients' own weights are tested on their own samples.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from threading import Lock
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from manyhands.experiment.experiment import Experiment
from manyhands.experiment.recorder import Clients, RunProgress
from manyhands.experiment.runtime import Runtime
from manyhands.nodes.node import Node
from manyhands.strategies import Strategy
from manyhands.system.tensors import evaluation_mode
from manyhands.tasks.batches import is_flat
from manyhands.tasks.images import are_images, picture
from manyhands.tasks.task import Metric, Task
from manyhands.training.evaluation import ByClient, Evaluation
from manyhands.training.learner import Learner

AT_ONCE = 100
"""samples in a part of the test set: few, to show progress with large models; a fixed number, so that any number of
threads gives the same sum"""
CONFUSED = 10
"""pairs of classes of which the report shows mistakes"""
EXAMPLES = 3
"""mistakes to show of each pair"""


def part_size(task: Task) -> int:
    """Samples in a part of the test set. A metric such as the AUC needs them all."""
    return len(task.test) if any(isinstance(one, Metric) and one.whole for one in task.metrics) else AT_ONCE


class AtClient(NamedTuple):
    """The evaluation of one client."""

    train_loss: float | None
    """mean over the samples it trained on since the last evaluation; None if it did not train"""
    own: Evaluation | None
    """of its weights after its local steps, on its test samples; None if it lacks one of them"""
    given: Evaluation | None
    """of the run's weights combined with its personal ones, on its test samples; None if it has no personal weights"""

    def state(self) -> list[Any]:
        """Plain values for JSON."""
        return [self.train_loss, *(found.state() if found else None for found in (self.own, self.given))]

    @classmethod
    def from_state(cls, state: Sequence[Any]) -> "AtClient":
        """The inverse of ``state``."""
        return cls(state[0], *(Evaluation.from_state(found) if found else None for found in state[1:]))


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

    def on_test_set(self, weights: Tensor, place: int = 0, sharing: int = 1) -> list[Callable[[Learner], Evaluation]]:
        """One evaluation of the run's weights for each part of the test set; none if clients have personal weights.

        If several processes share the work, only the parts of the process at this ``place`` among them.
        """
        if self.personal is not None:
            return []
        task = self.runtime.task
        size = part_size(task)
        parts = task.test.parts(size)
        owners: list[np.ndarray | None] = [None] * len(parts)
        if self.by_client:
            owners = [*np.split(self._owners, range(size, len(self._owners), size))]
        clients = self.experiment.specification.size if self.by_client else 0
        samples, self._tested = len(self.experiment.task.test), (0, len(self.experiment.task.test))

        def evaluate(learner: Learner, part: int) -> Evaluation:
            found = learner.evaluate(weights, parts[part], owners[part], clients, first=part * size)
            if task.validation is not None and not part:
                found = replace(found, validation=learner.evaluate(weights, task.validation))
            with self._counting:
                self._tested = min(samples, self._tested[0] + sharing * len(parts[part])), samples
            return found

        return [partial(evaluate, part=part) for part in range(place, len(parts), sharing)]

    def kept(
        self, learner: Learner, best: Tensor | None, last: Tensor, evaluation: Evaluation
    ) -> tuple[Tensor, Evaluation]:
        """The weights that the run saves, and their evaluation: the ``best`` ones if there are any, or the last."""
        if best is None or best.equal(last.cpu()):
            return last, evaluation
        best = best.to(last.device)
        return best, Evaluation.merge([job(learner) for job in self.on_test_set(best)])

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
        """The clients that trained since the last evaluation; all clients if they have personal weights."""
        workers = [node for node in nodes if node.role == "worker"] if self.by_client else []
        return [node for node in workers if self.personal is not None or node.account.loss_samples]

    def at_client(self, learner: Learner, node: Node, weights: Tensor | None) -> AtClient:
        """Evaluate a client. ``weights``: the run's weights, needed only if clients have personal ones."""
        own = given = None
        if self.tests_at(node):
            task = self.runtime.task
            samples = task.test.select(self.experiment.split.test[node.rank])
            if self._has_own(node):
                own = learner.evaluate(node.weights, samples, measured=False)
            if self.personal is not None:
                assert weights is not None
                given = learner.evaluate(mixed := self.given(node, weights, self.personal), samples)
                if task.validation is not None and len(places := self.experiment.split.validation[node.rank]):
                    given = replace(given, validation=learner.evaluate(mixed, task.validation.select(places)))
        return AtClient(node.account.mean_loss, own, given)

    def tests_at(self, node: Node) -> bool:
        """Whether a client has a model to test, which takes time; many clients only have a training loss."""
        return bool(len(self.experiment.split.test[node.rank])) and (self.personal is not None or self._has_own(node))

    def _has_own(self, node: Node) -> bool:
        """Whether a client has weights from its own local steps."""
        meant = (
            self._strategy.steps_locally and not self._strategy.evaluates_while_training
        )  # there it may have begun new steps
        return bool(node.account.loss_samples) and node.holds_weights and meant

    def given(self, node: Node, weights: Tensor, mask: Tensor) -> Tensor:
        """The run's weights combined with the personal weights of a client."""
        kept, mixed = node.state.get("personal"), weights.clone()
        mixed[mask] = node.initial_weights[mask] if kept is None else kept
        return mixed

    def sum_up(
        self, on_test_set: Sequence[Evaluation], at_clients: Mapping[int, AtClient]
    ) -> tuple[Evaluation, Clients | None]:
        """The run's evaluation and that of its clients, from the parts of the test set and the clients by rank."""
        metrics = self.experiment.task.metrics  # parts from other processes come without them
        if not self.by_client:
            return Evaluation.merge(on_test_set).measuring(metrics), None
        if self.personal is None:
            evaluation = Evaluation.merge(on_test_set).measuring(metrics)
            given = evaluation.by_client
        else:
            found = {rank: client.given for rank, client in sorted(at_clients.items()) if client.given}
            evaluation = Evaluation.merge(list(found.values())).measuring(metrics)
            given = ByClient.gather(found, self.experiment.specification.size)
        assert given is not None
        trained = {rank: client.train_loss for rank, client in at_clients.items() if client.train_loss is not None}
        own = {rank: client.own for rank, client in at_clients.items() if client.own}
        return evaluation, Clients(
            loss_sums=given.loss_sums,
            right=given.right,
            samples=given.samples,
            trained=trained,
            own={rank: (client.loss_of_samples, client.right) for rank, client in own.items()},
            has_classes=bool(evaluation.confusion.size),
        )
