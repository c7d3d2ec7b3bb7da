"""How a table is trained if the user has not said.

The usual ten epochs would be ten steps on a small table. And plain SGD diverges in a regression if columns are
correlated or have a few huge values, because the gradient of a squared error has no limit.
"""

from dataclasses import replace
from math import ceil

from manyhands.optim.optimizers import SGD
from manyhands.optim.schedule import Linear
from manyhands.plugins.tabular.model import TableModel
from manyhands.tasks.samples.schema import BY_PEOPLE
from manyhands.tasks.task import Task
from manyhands.trainer.options.specification import DEFAULT_EPOCHS, Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.record_privacy import record_privacy
from manyhands.utils.terminal.terminal import warn

STEPS = {"logistic": 4000, "mlp": 500}
"""of SGD without momentum, by model; the larger one would go on to learn its rows by heart"""
MOST_EPOCHS = 200
LARGE_BATCH, MOMENTUM = 128, 0.9
"""steps on so many samples have little noise, so this momentum can make each as long as ten"""
CLIP_NORM = 1.0
"""inputs and amounts are scaled, so the gradient of an ordinary batch is about this long"""


def with_table_defaults(specification: Specification, task: Task) -> Specification:
    """The specification with clipped gradients and enough steps for a built-in model of a table.

    It stays as it is if it has an optimizer or a learning rate, as that of every stored run has.
    """
    model = task.original_model
    if not isinstance(model, TableModel) or specification.lr or specification.optimizer or task.optimizer:
        return specification
    if task.encoding and task.encoding.earlier:
        return specification
    assert task.schema
    is_earlier = task.schema.format < BY_PEOPLE
    longer, strategy = specification, specification.strategy
    if (strategy.averages_gradients and strategy.unit == "epoch") or (strategy.name == "single" and not is_earlier):
        longer = _with_enough_steps(specification, task, model, decays=not (is_earlier or task.schema.classes))
    longer = longer if is_earlier else with_clipping(longer)
    if not task.clients:
        return longer

    # A folder must train as real sites do, which agree to a job before the server knows their sizes.
    if longer.epochs != specification.epochs:
        options = f"--epochs {longer.epochs} --optimizer {longer.optimizer}"
        if longer.schedule != specification.schedule:
            options += f" --schedule {longer.schedule}"
        warn([f"the default training is short for these tables: try {options}"])
    return specification if is_earlier else with_clipping(specification)


def with_clipping(specification: Specification) -> Specification:
    """The specification whose SGD clips its gradients, unless DP-SGD does that, or no node has a whole gradient.

    This does not depend on the target, because a server of sites must choose before it knows whether that has classes.
    """
    optimizer = specification.chosen_optimizer
    if not isinstance(optimizer, SGD) or traits_of(specification.strategy).sharded or record_privacy(specification):
        return specification
    return replace(specification, optimizer=replace(optimizer, clip_norm=CLIP_NORM))


def _with_enough_steps(specification: Specification, task: Task, model: TableModel, *, decays: bool) -> Specification:
    """The specification with a length and a momentum, unless it has a length.

    If the learning rate ``decays``, the noise of small batches fades at the end, so they can have momentum too.
    """
    if specification.epochs or specification.rounds or not (task.has_data and model.schema.normalise):
        return specification
    steps_per_epoch, is_scaled = specification.steps_per_epoch(len(task.train)), specification.lr_scaling != "none"
    has_default_schedule = specification.schedule is Specification().schedule  # a stated one is another object
    if decays and has_default_schedule and not (is_scaled or traits_of(specification.strategy).sharded):
        workers = 1 if specification.total_batch else specification.size
        steps = STEPS[model.name] / min(workers, 10)  # more workers would make the run much slower
        epochs = min(max(ceil(steps / steps_per_epoch), DEFAULT_EPOCHS), MOST_EPOCHS)
        return replace(specification, epochs=epochs, optimizer=SGD(momentum=MOMENTUM), schedule=Linear())

    is_large = specification.joint_batch >= LARGE_BATCH
    momentum = MOMENTUM if is_large and not is_scaled else 0.0
    epochs = ceil(STEPS[model.name] * (1 - momentum) / steps_per_epoch)
    if epochs <= DEFAULT_EPOCHS * (1 - momentum):
        return specification
    epochs = min(max(epochs, DEFAULT_EPOCHS), MOST_EPOCHS)
    return replace(specification, epochs=epochs, optimizer=SGD(momentum=momentum))
