"""How a table is trained if the user has not said. The usual ten epochs would be ten steps on a small one."""

from dataclasses import replace
from math import ceil

from manyhands.optim.optimizers import SGD
from manyhands.plugins.tabular.model import TableModel
from manyhands.tasks.task import Task
from manyhands.trainer.specification import DEFAULT_EPOCHS, Specification
from manyhands.utils.system.terminal import warn

STEPS = {"logistic": 4000, "mlp": 500}
"""of SGD without momentum, by model; the larger one would go on to learn its rows by heart"""
MOST_EPOCHS = 200
LARGE_BATCH, MOMENTUM = 128, 0.9
"""steps on so many samples have little noise, so this momentum can make each as long as ten"""


def with_table_defaults(specification: Specification, task: Task) -> Specification:
    """The specification with enough steps for a built-in model of a table, if its workers average their gradients.

    It stays as it is if it has a length, an optimizer or a learning rate, as that of every stored run has. A folder
    of sites only gets advice: it must train as real sites do, which agree to a job before the server knows their sizes.
    """
    model, strategy = task.original_model, specification.strategy
    if specification.epochs or specification.rounds or specification.lr or specification.optimizer or task.optimizer:
        return specification
    if not (
        isinstance(model, TableModel) and task.has_data and strategy.averages_gradients and strategy.unit == "epoch"
    ):
        return specification
    if not model.schema.normalise or (task.encoding and task.encoding.earlier):
        return specification
    is_large = specification.size * specification.samples_per_step >= LARGE_BATCH
    momentum = MOMENTUM if is_large and specification.lr_scaling == "none" else 0.0
    epochs = ceil(STEPS[model.name] * (1 - momentum) / specification.steps_per_epoch(len(task.train)))
    if epochs <= DEFAULT_EPOCHS * (1 - momentum):
        return specification
    epochs, optimizer = min(max(epochs, DEFAULT_EPOCHS), MOST_EPOCHS), SGD(momentum=momentum)
    if task.clients:
        warn([f"the default training is short for these tables: try --epochs {epochs} --optimizer {optimizer}"])
        return specification
    return replace(specification, epochs=epochs, optimizer=optimizer)
