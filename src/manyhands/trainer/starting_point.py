"""What a run starts with and what it draws at random, for those who repeat a run with a loop of their own."""

from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from manyhands.nodes.node import Node
from manyhands.tasks.sampler import Batch, TurnSampler
from manyhands.tasks.shapes import copy_of
from manyhands.tasks.task import Task
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.preparation import prepare
from manyhands.trainer.runtime import Runtime
from manyhands.updates.replay import draw_places


class StartingPoint:
    """Gives you a run's initial model, and the same batches and random choices that the run would use.

    Use it to check a strategy against a plain loop of your own, which then starts with the same weights and sees the
    same batches. The folder ``references`` has examples.

    Raises UserError if the specification is impossible.
    """

    def __init__(self, specification: Specification, task: Task | None = None, data_dir: Path | None = None) -> None:
        self.specification = specification
        self._experiment = prepare(specification, task, data_dir)
        self._runtime = Runtime(self._experiment)
        learner = self._runtime.make_learner()
        self._node = cache(self._runtime.make_nodes(learner))
        self.model: nn.Module = copy_of(learner.module)  # nodes that have a part of it take this from the learner's
        """the model, with the run's initial weights. In reinforcement learning, workers act with its current weights"""
        self.workers = len(self._experiment.workers)
        self.samples = self._experiment.split.sizes
        """how many training samples each worker holds"""
        acting = self._experiment.task.acting
        self.algorithm = acting.algorithm if acting else None
        """how workers learn that make their own data"""

    def batch(self, worker: int, drawn: int | None = None, acted: int | None = None) -> Any:
        """A worker's next batch, as it is passed to the task's ``step``. This is often a pair of inputs and targets.

        If the workers share the steps of an epoch, give ``drawn``: the number of batches that all of them have drawn so
        far. If a worker's last rollout was stopped early, give ``acted``: the number of samples that it collected in
        each environment.
        """
        node = self._node(worker)
        if acted is not None and isinstance(node.batch_source.sampler, TurnSampler):
            node.batch_source.sampler.taken = acted
            node.batch_source.sampler.actor.act(self._copy(), node.batch_source.sampler.drawn, range(acted))
        return self._load(node.next_batch(None if drawn is None else drawn // self.workers), worker)

    def one_pass(self, worker: int) -> list[Any]:
        """The batches of a client's next pass over its own samples."""
        return [self._load(batch, worker) for batch in self._node(worker).local_batches(epochs=1)]

    def all_samples(self, worker: int) -> Any:
        """A worker's training samples as one unaugmented batch, as `Node.loss` sees them. It draws nothing."""
        task = self._runtime.task
        return task.unpack(task.train.read(self._experiment.split.train[worker], 0), None)

    def lr(self, number: float) -> float:
        """The learning rate in step ``number``, counted from 0. For strategies with rounds, ``number`` is the round."""
        plan = self._experiment.plan
        steps = 1 if self.specification.strategy.unit == "round" else plan.steps_per_epoch
        return plan.lr_at((number // steps + number % steps / steps) / plan.total)

    def choose(self, size: int, *purpose: str | int, shares: Sequence[float] | None = None) -> list[int]:
        """Draw ``size`` workers like `Node.choose`. For a round's clients, call ``choose(size, "cohort", round)``."""
        node: Node = self._node(0)
        return node.choose(node.workers, size, *purpose, shares=shares)

    def draw(self, size: int, shares: Tensor, *purpose: str | int) -> Tensor:
        """Draw ``size`` places in proportion to their ``shares``, as the replay buffer of a run does."""
        return draw_places(self._node(0), size, shares, *purpose)

    def _load(self, batch: Batch, worker: int) -> Any:
        if batch.actor:
            return batch.actor.data(self._copy(), batch)
        task, seed = self._runtime.task, self._experiment.training_seed
        generator = batch.generator(seed, worker)
        return task.unpack(task.train.read(batch.indices, batch.seed(seed, worker, "data")), generator)

    def _copy(self) -> nn.Module:
        """The model as it is now, in the precision in which workers act."""
        return copy_of(self.model).float()
