"""What a run cannot do as ``fit`` does. Each function raises UserError, which names it."""

import inspect
from typing import Any

import keras

from manyhands.plugins.keras import parts
from manyhands.plugins.keras.optimizer import has_schedule
from manyhands.tasks.task import Task
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.signatures import signature

LOWEST = (3, 11)
"""the first version of Keras that works, as in pyproject.toml"""


def check_model(model: Any) -> None:
    """An old Keras, and layers that need more than their weights."""
    if tuple(map(int, keras.__version__.split(".")[:2])) < LOWEST:
        raise UserError(f"Keras {keras.__version__} is too old for manyhands: run pip install --upgrade keras")
    if not isinstance(model, keras.Model):
        raise UserError(f"{type(model).__name__} is a layer of Keras, not a model: put it into a keras.Sequential")
    for layer in parts.layers_of(model):
        if problem := _problem_of(layer):
            raise UserError(f"the Keras layer '{layer.name}' {problem}")


def _problem_of(layer: Any) -> str:
    if getattr(layer, "stateful", False):
        return "has stateful=True, but workers get shuffled batches: remove that option"
    if getattr(layer, "synchronized", False):
        return "has synchronized=True, but each worker normalises its own batch: remove that option"
    if isinstance(layer, keras.layers.TorchModuleWrapper) and layer.module.state_dict():
        return "is a TorchModuleWrapper, whose weights workers cannot replace: use layers of Keras"
    if parts.is_rematerialised(layer):
        return "was made in a RematScope, which a run cannot follow: remove the scope"
    if layer.dtype_policy.name not in ("float32", "mixed_bfloat16") and parts.own_weights(layer):
        return f"has the dtype policy {layer.dtype_policy.name}: use float32 or mixed_bfloat16"
    return ""


def check_inputs(model: Any, inputs: Any) -> None:
    """Batches (x, y, sample_weight), which a run would take for two inputs and a target."""
    takes_one = isinstance(model, keras.Sequential) or len(getattr(model, "inputs", ())) == 1
    if takes_one and isinstance(inputs, list) and len(inputs) > 1:
        raise UserError(
            f"the Keras model has one input, but the data have {len(inputs)} before their targets: give (x, y). "
            "In place of sample_weight, give (x, weights, y), and weigh the losses in step="
        )


def check_methods(model: Any) -> None:
    """Methods that change ``fit``, and that a run does not call."""
    for method in ("train_step", "test_step", "compute_metrics"):
        if getattr(getattr(model, method), "__func__", None) is not getattr(keras.Model, method):
            raise UserError(
                f"the Keras model {type(model).__name__} has its own {method}, which a run cannot follow: use "
                "compute_loss or add_loss instead, and give the metrics to compile"
            )


def check_own_loss(task: Task, *, has_regularisers: bool) -> None:
    """A loss that is not the compiled one."""
    if inspect.isfunction(task.loss) and next(iter(signature(task.loss).parameters), "") == "y_true":
        raise UserError("loss= takes the outputs first, unlike a loss of Keras: give this one to model.compile")
    if has_regularisers:
        raise UserError(
            "the Keras model has regularisers or add_loss, which only its compiled loss includes: give the loss to "
            "model.compile, and not to the task"
        )


def check_optimizer(model: Any) -> None:
    """Options that need more than a step with each gradient."""
    optimizer = model.optimizer
    if not parts.is_plain_optimizer(optimizer):
        raise UserError(
            f"a run cannot follow Keras' {type(optimizer).__name__}: compile with a single, plain optimizer"
        )
    if "ScheduleFree" in type(optimizer).__name__:
        raise UserError(f"Keras' {type(optimizer).__name__} has other weights for evaluation: use another optimizer")
    for option in ("use_ema", "loss_scale_factor"):
        if getattr(optimizer, option):
            raise UserError(f"a run cannot follow {option} of the Keras optimizer: remove that option")
    if callable(parts.rate_of(optimizer)) and not has_schedule(model):
        raise UserError("the learning_rate of the Keras optimizer is a function: use a LearningRateSchedule")
