"""Finds the training options that a run records, but that a strategy of your own has not used.

Any node may apply such an option: the workers step in gossip, and the server in a parameter server. So each node notes
what it uses (`WorkMeter.note_use`), and the run looks at all notes once its model has changed.
"""

from collections.abc import Container, Iterator
from typing import NamedTuple

from manyhands.nodes.duties import OptionError
from manyhands.optim.optimizers import SGD, FromTask
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.specification import Specification, Training, usual_optimizer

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


def check_training_options(experiment: Experiment, used: Container[str]) -> Iterator[str]:
    """Raise OptionError if an option that you have chosen was not ``used``. Yield a warning for any other."""
    strategy = experiment.specification.strategy.name
    for name, value, is_chosen in _options(experiment):
        use = "lr" if name in _OF_THE_RATE else name
        if name in used or use in used:
            continue
        flag = f"--{name.replace('_', '-')}"
        remedy = f"{_CALLS[use]}. If your own code applies it, say so with node.applied({name!r})"
        if is_chosen:
            raise OptionError(f"{strategy} ignores {flag} {value}: remove the option, or {remedy}", option=flag)
        yield f"the run records {flag} {value}, but {strategy} ignores it: {remedy}"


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
