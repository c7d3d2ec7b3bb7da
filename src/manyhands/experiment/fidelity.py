"""Where a run could not train as the user's own loop does: what is refused, and what gets a warning."""

import torch

from manyhands.errors import UserError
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
