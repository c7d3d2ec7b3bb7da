"""Where a run could not train as the user's own loop does: what is refused, and what gets a warning."""

import torch

from manyhands.errors import UserError
from manyhands.experiment.experiment import Experiment
from manyhands.experiment.specification import Specification
from manyhands.optim.optimizers import FromTask
from manyhands.strategies import AllReduce
from manyhands.tasks.batches import is_flat
from manyhands.tasks.task import Task


def check_own_update(spec: Specification, task: Task) -> None:
    """Raise UserError if the task or the strategy takes whole steps, and the run needs their gradients."""
    strategy = spec.strategy
    if not (task.update or strategy.own_step):
        return
    own = f"update= of {task.name}" if task.update else f"the local step of {strategy.name}"
    if task.update and strategy.own_step:
        raise UserError(f"{strategy.name} has its own local step or loss, which would replace {own}: remove one")
    if task.acting:
        raise UserError(f"{own} needs a dataset, but the workers of {task.name} make their own data")
    alone = spec.size == 1 and isinstance(strategy, AllReduce)
    if (strategy.sends_gradients or strategy.averages_gradients) and not alone:
        raise UserError(
            f"{strategy.name} exchanges gradients, but {own} takes whole steps: use single, or a strategy that "
            "exchanges weights, such as local-sgd, gossip or fedavg"
        )
    if spec.mesh and spec.mesh.of(spec.size).holders > 1:
        raise UserError(f"{own} needs the whole model at each worker: remove --mesh")
    if spec.accumulate > 1:
        raise UserError(f"{own} takes a step for each batch: replace --accumulate by a larger --batch-size")
    if task.update and callable(task.optimizer) and not isinstance(spec.optimizer, FromTask | None):
        raise UserError(f"{own} is written for the task's optimizer: remove --optimizer {spec.optimizer}")
    if task.update and task.has_data and not (task.step or task.mean) and task.scale_inputs is None:
        batch = task.train.example(2)
        if is_flat(batch) and batch[0].dtype == torch.uint8:
            raise UserError(
                f"the inputs for {own} are uint8: give the task scale_inputs=True to get them from 0 to 1, or "
                "test_step= if your code scales them"
            )


def check_drawing(experiment: Experiment) -> None:
    """Raise UserError if workers would have nothing to draw."""
    spec, drawings = experiment.specification, experiment.drawings
    if spec.drop_last and experiment.task.acting:
        raise UserError(f"--drop-last needs a dataset, but the workers of {experiment.task.name} make their own data")
    if not any(one.kept for one in drawings):
        raise UserError(
            f"drop_last leaves no batch of {drawings[0].batch_size} samples, because no worker has more than "
            f"{max(one.length for one in drawings)}: lower --batch-size"
        )
    for rank, drawing in enumerate(drawings):
        if drawing.chances is not None and not drawing.chances.any():
            raise UserError(f"the sampler gives all samples of worker {rank} the weight 0: remove them from the data")


def check_synced_norms(experiment: Experiment) -> None:
    """Raise UserError if the model has SyncBatchNorm, and the workers do not compute each batch together."""
    spec, traits = experiment.specification, experiment.task.traits
    if not experiment.synced_norms:
        return
    layer = f"'{next(iter(experiment.synced_norms))}' is a SyncBatchNorm"
    instead = "or replace it by nn.GroupNorm, or by batch norm for each worker, such as nn.BatchNorm2d"
    if not isinstance(spec.strategy, AllReduce):
        raise UserError(f"{layer}, which {spec.strategy.name} cannot synchronise: use all-reduce, {instead}")
    uneven = (traits and traits.weighs) or min(one.kept for one in experiment.drawings) < spec.samples_per_step
    obstacles = {
        "--mesh": experiment.placement.divided,
        "--accumulate": spec.accumulate > 1 and uneven,
        "update=": experiment.task.update,
    }
    if option := next((option for option, applies in obstacles.items() if applies), None):
        raise UserError(f"{layer}, which cannot be synchronised here with {option}: remove that, {instead}")
