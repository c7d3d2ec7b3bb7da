"""Whether the task of a site is that of the server, apart from its data. The site compares, so nothing of it leaves.

It refuses another model, because the server would save weights that mean something else. Other differences may be
wanted, such as a loss with the site's own class weights, so both sides only name them. A task's code is compared by
what it does with `made_up` samples, and that of a strategy or a scheduler by its digest.
"""

from collections.abc import Iterator
from functools import partial
from math import isclose
from typing import TypedDict, get_args

import torch
from torch import Tensor, nn

from manyhands.learner.optimizers.torch_optimizer import optimizers_for
from manyhands.optim.optimizers import FromTask
from manyhands.plugins.sites import made_up
from manyhands.plugins.sites.checks import SAME_CLASSES
from manyhands.plugins.sites.experiments import without_data
from manyhands.runs.format import TaskPart
from manyhands.tasks.own_parts import is_all_built_in
from manyhands.tasks.samples.classes import are_names
from manyhands.tasks.samples.sources import digest_of
from manyhands.tasks.task import Guess, Task
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.recognition.digest import digest_of_code
from manyhands.trainer.recognition.fingerprint import PYTHON
from manyhands.trainer.recognition.snapshot import CodeSnapshot
from manyhands.utils import observations
from manyhands.utils.measures import ACCURACY, LOSS
from manyhands.utils.observations import Observations, short_digest
from manyhands.utils.pytorch.tensors import statistics_of
from manyhands.utils.user_code.own_code import is_of_package
from manyhands.utils.user_code.reachable import class_or_function_of

TOLERANCE = 1e-4
"""for constant buffers, such as a table of sines, which machines round differently"""
_SETTINGS = ("lr", "momentum", "dampening", "nesterov", "betas", "alpha", "eps", "weight_decay", "amsgrad")
"""those of an optimizer that all versions of torch have"""


class TaskDescription(TypedDict):
    """A task without its data."""

    parameters: dict[str, list[int]]
    """the shape of each trainable tensor, by name"""
    layers: dict[str, str]
    """the class of each layer of torch, by name"""
    frozen: str
    """a digest of the parameters that are not trained, and so never travel"""
    constants: dict[str, list[float]]
    """see `_summary`; for each buffer that may be constant"""
    classes: list[str]
    """empty unless they have names"""
    digests: dict[str, str]
    """of the settings of some `TaskPart`, and of which parts are your own code"""
    step: Observations
    """what the task does with made-up samples; empty if its code is built in, or if it takes none"""


def describe(experiment: Experiment, module: nn.Module) -> TaskDescription:
    """``module``: a new model of the task, with the weights of the run's seed."""
    task, parameters = experiment.task, dict(module.named_parameters())
    layers = {name: type(layer) for name, layer in module.named_modules() if not any(layer.children())}
    return {
        "parameters": {name: list(one.shape) for name, one in parameters.items() if one.requires_grad},
        "layers": {name: kind.__name__ for name, kind in layers.items() if kind.__module__.startswith("torch.nn.")},
        "frozen": digest_of([one for one in parameters.values() if not one.requires_grad]),
        "constants": {name: _summary(one) for name, one in module.named_buffers() if one.layout == torch.strided},
        "classes": list(task.classes) if are_names(task.classes) else [],
        "digests": {name: short_digest(*texts) if texts else "" for name, texts in _texts(experiment, module).items()},
        "step": {} if is_all_built_in(without_data(task)) else made_up.observe(task),
    }


def objection(own: TaskDescription, theirs: TaskDescription, module: nn.Module) -> str:
    """Why a site with this model cannot train that of the server; empty if it can."""
    for name in own["parameters"] | theirs["parameters"]:
        here, there = (one["parameters"].get(name, "missing") for one in (own, theirs))
        if here != there:
            return f"the models differ: '{name:.60}' is {here} at the site, and {there!s:.60} at the server"
    if list(own["parameters"]) != list(theirs["parameters"]):
        return "the models differ: they have their layers in another order"
    for name, kind in own["layers"].items():
        if (other := theirs["layers"].get(name, kind)) != kind:
            return f"the models differ: '{name:.60}' is {kind} at the site, and {other:.60} at the server"
    if own["frozen"] != theirs["frozen"]:
        return "the models differ in their frozen weights, which never travel: load the same on both sides"
    if saved := [name for name in _other_constants(own, theirs, module) if name in module.state_dict()]:
        return f"the models differ in the buffer '{saved[0]:.60}', which never travels: give it the same values"
    if made_up.OUTPUTS in _other_results(own, theirs):
        return "the models differ: they compute other outputs from the same weights and inputs, so use the same code"
    if own["classes"] and theirs["classes"] not in ([], own["classes"]):
        return f"its classes differ from those of the server, or have another order: {SAME_CLASSES}"
    return ""


def differences(own: TaskDescription, theirs: TaskDescription, module: nn.Module) -> list[TaskPart]:
    """What else differs. The server need not know how sites normalise their inputs."""
    here, there = own["digests"], theirs["digests"]
    differs = {name for name in here if here[name] != there.get(name, here[name])}
    if not there.get("normalisation"):
        differs.discard("normalisation")
    if "layers" in differs or _other_constants(own, theirs, module):
        differs.add("model")
    if "python" in differs:  # each version has other instructions
        differs -= {"strategy", "scheduler"}
    if "scheduler" in differs:
        differs.add("optimizer")
    if not (own["step"] and theirs["step"]):
        differs |= {name.removeprefix("own ") for name in differs}
    elif "model" not in differs and made_up.LOSS in _other_results(own, theirs):
        differs.add("loss")
    return [part for part in get_args(TaskPart) if part in differs]


def is_uncompared(own: TaskDescription) -> bool:
    """Whether a task has code of yours that could not be tried."""
    return not own["step"] and any(digest for name, digest in own["digests"].items() if name.startswith("own "))


def in_words(parts: list[TaskPart]) -> str:
    """What follows the name of a site with these differences."""
    return f"differs from the server in its {' and '.join(parts)}"


# ---- buffers


def _summary(buffer: Tensor) -> list[float]:
    """The norm, and a sum that depends on the order of the numbers. A mask may have infinite ones."""
    numbers = (torch.view_as_real(buffer) if buffer.is_complex() else buffer).detach().cpu().flatten().double()
    numbers = numbers.nan_to_num(0.0, 1e9, -1e9)
    return [float(numbers.norm()), float(numbers @ torch.arange(len(numbers), dtype=torch.float64, device="cpu").cos())]


def _other_constants(own: TaskDescription, theirs: TaskDescription, module: nn.Module) -> list[str]:
    """The buffers that differ, except for statistics, which are among the weights."""
    travelling = {id(tensor) for _, _, tensor in statistics_of(module)}
    return [
        name
        for name, here in own["constants"].items()
        if id(module.get_buffer(name)) not in travelling and not _are_close(here, theirs["constants"].get(name, []))
    ]


def _are_close(here: list[float], there: list[float]) -> bool:
    near = partial(isclose, abs_tol=TOLERANCE * here[0])
    return len(here) == len(there) and all(map(near, here, there))


# ---- code and settings


def _other_results(own: TaskDescription, theirs: TaskDescription) -> list[str]:
    return observations.differences(own["step"], theirs["step"])


def _texts(experiment: Experiment, module: nn.Module) -> dict[str, list[str]]:
    task, specification = experiment.task, experiment.specification
    metrics = () if isinstance(task.metrics, Guess) else task.metrics
    steps_itself = isinstance(specification.chosen_optimizer, FromTask) and callable(task.optimizer)

    methods = CodeSnapshot().of_methods(specification).values()

    def own(*parts: object) -> list[str]:
        return ["own" for part in parts if part is not None and not is_of_package(class_or_function_of(part))]

    return {
        "layers": [f"{name}({layer.extra_repr()})" for name, layer in module.named_modules()],
        "optimizer": list(_of_optimizer(task, module)) if steps_itself else [],
        "metrics": sorted({metric.name for metric in metrics} - {ACCURACY.name, LOSS.name}),
        "normalisation": [f"{number:.4g}" for number in (*(task.mean or ()), *(task.std or ()))],
        "own model": own(task.given_model or task.original_model),
        "own loss": own(task.loss, task.step, task.update, task.test_step),
        "strategy": [code.record["digest"] for code in methods if "unknown" not in code.record],
        "scheduler": sorted(digest_of_code("", task.scheduler).record["parts"].values()) if task.scheduler else [],
        "python": [PYTHON],
    }


def _of_optimizer(task: Task, module: nn.Module) -> Iterator[str]:
    for optimizer in optimizers_for(task, module):
        yield f"{type(optimizer).__name__} {task.scheduler_interval} {bool(task.scheduler)}"
        for group in optimizer.param_groups:
            yield f"{len(group['params'])} {[group.get(name) for name in _SETTINGS]}"
