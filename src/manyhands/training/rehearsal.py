"""Trains a model for a few steps as a plain loop would, to find out what its state is and how it behaves.

Then it checks what a run promises: a worker that gets only the vector of weights goes on in the same way, and a new
model that loads what the run saves gives the same outputs.
"""

import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands import seeds
from manyhands.config.own_code import in_one_line
from manyhands.errors import UserError
from manyhands.system.tensors import CALLED, MARKS, evaluation_mode, statistics_of, trainable
from manyhands.tasks.batches import leaves, tensors_in
from manyhands.tasks.task import Task
from manyhands.training.adoption import quietly
from manyhands.training.loss import loss_of
from manyhands.training.specimen import EXAMPLES
from manyhands.training.state import ModelState, checksum, untrained
from manyhands.training.step import TaskStep, logits_of
from manyhands.training.traits import changes_in_code, codes_of, may_branch

STEPS, FEW_STEPS = 32, 2
"""of a small model, which may change a buffer only now and then, and of a large one"""
FEW_PARAMETERS = 200_000
"""parameters of such a small model"""
NUDGE = 0.003
"""by which a step moves each parameter: enough for an average of the weights to follow"""
_GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)


@dataclass
class _Seen:
    """What has happened in any of the steps."""

    draws: bool = False
    unused: bool = False
    irregular: bool = False
    """gradients that are sparse, or come from a backward pass of their own"""
    dense: list[str] = field(default_factory=list)
    """the names of the dense layers, in the order of their last calls"""


def rehearse(task: Task, module: nn.Module, saved_as: Task) -> Task:
    """The task with its traits, and with models whose statistics are marked. ``module`` is one of them, and is used up.

    ``saved_as``: the task whose models load what a run saves. Raises UserError, which names the tensor, if workers
    could not exchange the state of the model, or a run could not save it.
    """
    assert task.traits
    with seeds.seeded(0):
        fresh = task.model()
    _check_savable(task, fresh)
    small = sum(map(Tensor.numel, module.parameters())) <= FEW_PARAMETERS and task.traits.evaluation_batch >= 500
    seen, step = _Seen(), TaskStep(task, loss_of(task))
    before = {path: checksum(getattr(*place)) for path, place in untrained(fresh).items()}
    changed: set[str] = set()
    for number in range(STEPS if small else FEW_STEPS):
        with _dense_calls(module, seen.dense) if number == 0 else nullcontext():
            _train(step, module, number, seen)
        now = {path: checksum(getattr(*place)) for path, place in untrained(module).items()}
        changed |= {path for path in before if now.get(path) != before[path]}
    marks = _marks(task, fresh, module, changed)
    touches, differentiates, sums = _touches_gradients(step, module), _differentiates(step, module), _sums(step, module)
    notes = _check_promise(step, mark(module, marks), mark(fresh, marks), saved_as)
    branches = may_branch([*codes_of(module), task.step, task.loss]) or task.step is not None
    exact = all(parameter.dtype == torch.float32 for parameter in trainable(module))
    norms = all(
        isinstance(layer, nn.modules.batchnorm._NormBase) or hasattr(layer, "adapter")
        for layer, _, _ in statistics_of(module)
    )
    usual = task.traits.direct and exact and norms and not (seen.unused or seen.irregular or touches or sums)
    traits = replace(
        task.traits,
        draws=seen.draws or branches,
        regular=usual and not seen.draws,
        only_draws=usual and seen.draws,
        overlaps=exact and not (seen.irregular or touches),
        touches_gradients=touches,
        differentiates=differentiates,
        sums=sums or task.traits.sums,
        known=False,
    )
    marked = partial(mark, marks=marks, called=seen.dense)
    return replace(task, traits=traits, notes=(*task.notes, *notes)).with_model(marked)


def _check_savable(task: Task, module: nn.Module) -> None:
    for name, value in module.state_dict().items():
        if not isinstance(value, Tensor) or value.layout != torch.strided:
            kind = "sparse" if isinstance(value, Tensor) else f"a {type(value).__name__}"
            raise UserError(
                f"'{name}' in the state_dict of {task.name} is {kind}, but a run saves only dense tensors: make it "
                "one, or a buffer with persistent=False"
            )


def _train(step: TaskStep, module: nn.Module, number: int, seen: _Seen) -> None:
    """One step."""
    task, parameters = step.task, trainable(module)
    batch = task.example(EXAMPLES if number % 2 else 2)
    with seeds.seeded(number):
        before = _generators()
        try:
            loss = step(module, batch, look=False).loss
            nodes = list(_graph(loss)) if number < FEW_STEPS else []
            loss.backward()  # type: ignore[no-untyped-call]
        except UserError:
            raise
        except Exception as error:
            raise UserError(f"step {number + 1} of a trial of {task.name} fails: {in_one_line(error)}") from error
        seen.draws |= _generators() != before
    seen.irregular |= any("Checkpoint" in type(node).__name__ for node in nodes)
    others = {node.variable for node in nodes if isinstance(getattr(node, "variable", None), nn.Parameter)}
    _check_others(task, others - set(parameters))
    with torch.no_grad():
        for parameter in parameters:
            seen.unused |= parameter.grad is None
            if parameter.grad is not None:
                seen.irregular |= parameter.grad.is_sparse
                parameter.sub_(parameter.grad.to_dense().nan_to_num().sign(), alpha=NUDGE)
                parameter.grad = None


def _check_others(task: Task, others: set[nn.Parameter]) -> None:
    """Raise UserError if the loss depends on these parameters outside the model, and they are meant to be trained."""
    if not others:
        return
    original = task.original_model() if task.given_model is None else task.given_model
    if not others.isdisjoint(original.parameters()):
        raise UserError(
            f"the loss of {task.name} uses the parameters of your own module, but workers train copies of it: use the "
            "model that step=lambda model, batch: … is given"
        )
    if task.step:
        raise UserError(
            f"the step of {task.name} uses a parameter of shape {list(others.pop().shape)} that is not in the model "
            "that it is given: make it a part of the model, or freeze it with requires_grad_(False)"
        )


@contextmanager
def _dense_calls(module: nn.Module, called: list[str]) -> Iterator[None]:
    """Add the name of each dense layer that computes to a list."""
    with ExitStack() as hooks:
        for name, layer in module.named_modules():
            if isinstance(layer, nn.Linear):
                hooks.enter_context(layer.register_forward_pre_hook(partial(_note, called, name)))
        yield


def _note(called: list[str], name: str, *_: Any) -> None:
    called.append(name)


def _touches_gradients(step: TaskStep, module: nn.Module) -> bool:
    """Whether a step replaces or changes the gradients of the parameters before its loss is returned."""
    gradients = {parameter: torch.ones_like(parameter) for parameter in trainable(module)}
    for parameter, gradient in gradients.items():
        parameter.grad = gradient
    with seeds.seeded(0):
        step(module, step.task.example(2), look=False)
    touches = any(parameter.grad is not gradient or gradient._version for parameter, gradient in gradients.items())
    module.zero_grad()
    return touches


def _differentiates(step: TaskStep, module: nn.Module) -> bool:
    """Whether a step in evaluation mode fails without gradients; it has not failed with them."""
    try:
        with seeds.seeded(0), torch.no_grad(), evaluation_mode(module):
            step(module, step.task.example(2), look=False)
    except RuntimeError:
        return True
    return False


def _sums(step: TaskStep, module: nn.Module) -> bool:
    """Whether the loss of four copies of some samples is four times theirs. A contrastive loss grows less than that."""
    task = step.task
    assert task.traits
    if task.traits.per_sample or task.traits.evaluation_batch < 4 * EXAMPLES or task.acting:
        return False
    places, losses = np.arange(EXAMPLES) % len(task.train), []
    for copies in (1, 4):
        batch = task.unpack(task.train.read(np.tile(places, copies), 0))
        with seeds.seeded(0), evaluation_mode(module), suppress(Exception):  # it may need samples that differ
            losses.append(float(step(module, batch, look=False).loss.detach()))
    module.zero_grad()
    return len(losses) == 2 and losses[0] != 0 and 3.2 < losses[1] / losses[0] < 5


def _generators() -> object:
    """The state of the global ones."""
    _, key, place, *_ = np.random.get_state()
    return torch.default_generator.get_state().numpy().tobytes(), np.asarray(key).tobytes(), place, random.getstate()


def _graph(loss: Tensor) -> Iterator[Any]:
    """The nodes of the backward pass."""
    seen, left = set(), [loss.grad_fn]
    while left:
        if (node := left.pop()) is not None and node not in seen:
            seen.add(node)
            left += [following for following, _ in node.next_functions]
            yield node


def _marks(task: Task, fresh: nn.Module, trained: nn.Module, changed: set[str]) -> dict[str, bool]:
    """For each buffer and frozen parameter, by its name, whether it is one of the statistics."""
    places, after = untrained(fresh), untrained(trained)
    if unknown := [name for name in task.statistics if not any(fnmatchcase(path, name) for path in places)]:
        raise UserError(f"statistics=: the model of {task.name} has no buffer or frozen parameter '{unknown[0]}'")
    marks = {}
    for path, (layer, name) in places.items():
        tensor, saved = getattr(layer, name), name not in layer._non_persistent_buffers_set
        if path not in after or getattr(*after[path]).shape != tensor.shape:
            if saved:
                raise UserError(f"the buffer '{path}' of {task.name} changes its shape, so workers cannot average it")
            marks[path] = False  # a cache
            continue
        corrected = name == "weight" and name in layer._buffers and hasattr(layer, "adapter")  # by the server
        written = saved and name in layer._buffers and changes_in_code(layer, name) and bool(tensor.isfinite().all())
        marks[path] = path in changed or corrected or written or any(fnmatchcase(path, one) for one in task.statistics)
    return marks


def mark(module: nn.Module, marks: Mapping[str, bool], called: Sequence[str] = ()) -> nn.Module:
    """Note in a model which tensors it changes itself, and the order in which its dense layers compute."""
    dense = [name for name, layer in module.named_modules() if isinstance(layer, nn.Linear)]
    if called and dense[-1] != called[-1]:  # the last layer is not the one that was made last
        for place, name in enumerate(called, 1):
            vars(module.get_submodule(name))[CALLED] = place
    for path, (layer, name) in untrained(module).items():
        if path in marks:
            vars(layer).setdefault(MARKS, {})[name] = marks[path]
    return module


def marks_of(module: nn.Module) -> tuple[dict[str, bool], list[str]]:
    """What `mark` has noted in a model."""
    marks = {path: vars(layer).get(MARKS, {}).get(name) for path, (layer, name) in untrained(module).items()}
    places = {name: vars(layer)[CALLED] for name, layer in module.named_modules() if CALLED in vars(layer)}
    return {path: one for path, one in marks.items() if one is not None}, sorted(places, key=places.__getitem__)


def unmark(module: nn.Module) -> nn.Module:
    """The model with all its buffers of real numbers as statistics, as in the checkpoints of version 0.1.0."""
    for layer in module.modules():
        vars(layer).pop(MARKS, None)
        vars(layer).pop(CALLED, None)
    return module


def _check_promise(step: TaskStep, trained: nn.Module, fresh: nn.Module, saved_as: Task) -> list[str]:
    """Raise UserError unless other models behave like the trained one after they have got its state; returns notes."""
    name = step.task.name
    if own := [path for path, value in _attributes(trained).items() if isinstance(value, _GENERATORS)]:
        return [f"the model has a random generator of its own, '{own[0]}', so the same seed does not give the same run"]
    ModelState(fresh).bind(ModelState(trained).read())
    with seeds.seeded(1), quietly():
        loaded = saved_as.model()
    start, second = _attributes(fresh), _attributes(loaded)
    counted = [
        path
        for path, now in _attributes(trained).items()
        if type(now) is type(start.get(path)) is int
        and now != start[path] == second.get(path, start[path])  # what differs between new models is an identifier
    ]
    try:
        loaded.load_state_dict(fresh.state_dict())
    except RuntimeError as error:
        raise UserError(f"a new model of {name} cannot load what a run saves: {' '.join(str(error).split())}") from None
    # Merged adapters round differently.
    tolerance = 1e-3 if all(one.dtype == torch.float32 for one in trained.parameters()) else 0.1
    with evaluation_mode(trained), evaluation_mode(loaded):
        if not _agree(step, trained, loaded, tolerance):
            raise UserError(
                f"a new model of {name} gives other outputs after it has loaded what a run saves: "
                f"{_culprit(trained, loaded)}"
            )
    if not _agree(step, trained, fresh, 1e-5):
        raise UserError(f"workers could not exchange all that the model of {name} learns: {_culprit(trained, fresh)}")
    return [
        f"the model counts in '{path}', which is neither saved nor kept for each worker: make it a buffer"
        for path in counted[:1]
    ]


def _agree(step: TaskStep, one: nn.Module, other: nn.Module, tolerance: float) -> bool:
    """Whether two models give the same outputs and loss."""
    found = []
    for module in (one, other):
        batch = step.task.example(2)
        try:
            with seeds.seeded(0):
                outcome = step(module, batch)
        except Exception as error:
            mode = "training" if module.training else "evaluation"
            raise UserError(f"a step of {step.task.name} fails in {mode} mode: {in_one_line(error)}") from error
        found.append(
            [tensor.detach().float().nan_to_num() for tensor in tensors_in([outcome.loss, logits_of(outcome.outputs)])]
        )
    return all(
        a.shape == b.shape and (a - b).norm() <= tolerance * (1e-3 + a.norm()) for a, b in zip(*found, strict=True)
    )


def _attributes(module: nn.Module) -> dict[str, Any]:
    """All that a model has besides its ``state_dict``, by name."""
    usual, found = vars(nn.Module()).keys() | {MARKS, CALLED}, dict[str, Any]()
    for path, layer in module.named_modules():
        own = {name: value for name, value in vars(layer).items() if name not in usual}
        own |= {name: one for name, one in layer._buffers.items() if name in layer._non_persistent_buffers_set}
        found |= {f"{path}.{name}".lstrip("."): value for name, value in own.items()}
    return found


def _culprit(trained: nn.Module, other: nn.Module) -> str:
    """Which state the other model lacks, and what to do about it."""

    def content(value: Any) -> list[Any]:
        parts = [
            torch.as_tensor(leaf) if isinstance(leaf, np.ndarray) and leaf.dtype != object else leaf
            for _, leaf in leaves(value)
        ]
        return [
            checksum(part) if isinstance(part, Tensor) else part
            for part in parts
            if isinstance(part, Tensor | int | float)
        ]

    ours, theirs = _attributes(trained), _attributes(other)
    if different := [name for name, value in ours.items() if content(value) != content(theirs.get(name))]:
        return f"'{different[0]}' is not in its state_dict; make it a buffer, with register_buffer and persistent=True"
    if late := sorted(untrained(trained).keys() - untrained(other).keys()):
        return f"the buffer '{late[0]}' gets its first value in training; give it one in __init__"
    return "it has state that is neither a parameter nor a buffer, or random numbers that torch's seed does not fix"
