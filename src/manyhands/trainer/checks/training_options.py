"""Finds the training options that a run records, but that a strategy of your own does not seem to use.

Any node may apply such an option: the workers step in gossip, and the server in a parameter server. So each node notes
what it uses (`WorkMeter.note_use`), and the run looks at all notes once its model has changed. Your code may
apply an option by hand, which no node sees. So this is only ever a warning.
"""

from collections.abc import Container, Iterator
from typing import NamedTuple

from manyhands.optim.optimizers import SGD, FromTask
from manyhands.runs.format import UNUSED_OPTION
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification, Training, usual_optimizer

_CALLS = {
    "optimizer": "step with node.step, node.train or the optimizer of local_step",
    "lr": "step with node.lr, or with the rate in the param_groups of local_step's optimizer",
    "loss": "compute with node.gradient, node.train or local.task_loss",
    "precision": "compute with node.gradient or node.train",
    "loss_mean": "average with node.mean_gradient",
    "wire": "average with node.mean_gradient",
}
"""what a strategy can do to use an option"""
_OF_THE_RATE = ("lr", "schedule", "warm_up", "lr_scaling")


class _Option(NamedTuple):
    name: str
    value: object
    is_chosen: bool
    """false if the task or the strategy has brought it, so that you cannot remove it"""


def unused_option_warnings(experiment: Experiment, used: Container[str] = ()) -> Iterator[str]:
    """Yield a warning for each training option that was not ``used``."""
    strategy = experiment.specification.strategy.name
    for name, value, is_chosen in _options(experiment):
        use = "lr" if name in _OF_THE_RATE else name
        if name in used or use in used:
            continue
        remedy = _CALLS[use].capitalize()
        if is_chosen:
            remedy = f"Remove the option, or {_CALLS[use]}"
        yield (
            f"{UNUSED_OPTION}{strategy} seems to ignore --{name.replace('_', '-')} {value}. {remedy}. If your own code "
            f"applies it, call node.applied({name!r}) in any method that has the node"
        )


def _options(experiment: Experiment) -> Iterator[_Option]:
    """Yield the options by which a run differs from plain SGD in float32 with the usual rate."""
    spec = experiment.specification
    plain, optimizer = Training(), spec.chosen_optimizer
    usual = Specification(task=spec.task)  # a model can have its own defaults
    is_of_task = isinstance(optimizer, FromTask)
    if optimizer != SGD():
        defaults = usual_optimizer(spec.task, spec.strategy, spec.mesh), FromTask()
        yield _Option("optimizer", optimizer, optimizer not in defaults)
    if spec.chosen_lr != optimizer.default_lr:
        yield _Option("lr", spec.chosen_lr, not is_of_task and spec.chosen_lr != usual.chosen_lr)
    names = ["schedule", "warm_up", "lr_scaling", "loss"]
    if spec.precision in ("bf16", "fp16"):
        names.append("precision")
    if spec.size > 1:
        names.append("wire")
        if spec.strategy.sends_gradients and experiment.task.traits and experiment.task.traits.weighs:
            names.append("loss_mean")
    for name in names:
        if (value := getattr(spec, name)) != getattr(plain, name):
            yield _Option(name, value, value != getattr(usual, name))
