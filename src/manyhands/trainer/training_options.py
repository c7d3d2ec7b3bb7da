"""Finds the training options that a run records, but that a strategy of your own has not used.

Any node may apply such an option: the workers step in gossip, and the server in a parameter server. So each node notes
what it uses (`WorkMeter.note_use`), and the run looks at all notes once its model has changed.
"""

from collections.abc import Container, Iterator

from manyhands.optim.optimizers import SGD
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.specification import Training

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


def ignored_options(experiment: Experiment, used: Container[str]) -> Iterator[str]:
    """Yield a warning for each option that was not ``used``.

    That is no error, because a strategy may do the same in its own way, such as Adam's steps by hand.
    """
    strategy = experiment.specification.strategy.name
    for name, value in _options(experiment):
        use = "lr" if name in _OF_THE_RATE else name
        if name not in used and use not in used:
            yield (
                f"the run records --{name.replace('_', '-')} {value}, but {strategy} ignores it: {_CALLS[use]}. If "
                f"your own code applies it, say so with node.applied({name!r})"
            )


def _options(experiment: Experiment) -> Iterator[tuple[str, object]]:
    """Yield the options by which a run differs from plain SGD in float32 with the usual rate, and their values."""
    spec = experiment.specification
    plain, optimizer = Training(), spec.chosen_optimizer
    if optimizer != SGD():
        yield "optimizer", optimizer
    if spec.chosen_lr != optimizer.default_lr:
        yield "lr", spec.chosen_lr
    names = ["schedule", "warm_up", "lr_scaling", "loss"]
    if spec.precision in ("bf16", "fp16"):
        names.append("precision")
    if spec.size > 1:
        names.append("wire")
        if spec.strategy.sends_gradients and experiment.task.traits and experiment.task.traits.weighs:
            names.append("loss_mean")
    for name in names:
        if (value := getattr(spec, name)) != getattr(plain, name):
            yield name, value
