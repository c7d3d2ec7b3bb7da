"""Checks what a run promises about the state of a model.

A worker that gets only the vector of weights goes on in the same way, and a new model that loads what the run saves
gives the same outputs.
"""

from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.learner.inspection.watch import GENERATORS
from manyhands.learner.scores.evaluation_step import EvaluationStep
from manyhands.learner.state import ModelState, checksum, mark, marks_of, untrained
from manyhands.learner.step import TaskStep, logits_of
from manyhands.tasks.profile import FEW
from manyhands.tasks.samples.batches import leaves, tensors_in
from manyhands.tasks.task import Task
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import CALLED, MARKS, evaluation_mode, tensor_of
from manyhands.utils.user_code.own_code import in_one_line, is_yours


class SavingCheck:
    """Made with a new model, before it is trained. Raises UserError, which names the tensor, if a check fails."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        self._model, self._start, self._names = model, _attributes(model), set[str]()
        for name, value in model.state_dict().items():
            self._names.add(name)
            if not isinstance(value, Tensor) or value.layout != torch.strided:
                kind = "sparse" if isinstance(value, Tensor) else f"a {type(value).__name__}"
                raise UserError(
                    f"'{name}' in the state_dict of {task.name} is {kind}, but a run saves only dense tensors: make "
                    "it one, or a buffer with persistent=False"
                )

    def finish(self, step: TaskStep, loaded: nn.Module) -> list[str]:
        """Compare the trained and marked model with a new one of another seed, which gets its state; returns notes."""
        name, trained, now = step.task.name, self._model, _attributes(self._model)
        if own := [path for path, value in now.items() if isinstance(value, GENERATORS)]:
            return [
                f"the model has a random generator of its own, '{own[0]}', so the same seed does not give the same run"
            ]
        start, second = self._start, _attributes(loaded)
        counted = [
            path
            for path, value in now.items()
            if type(value) is type(start.get(path)) is int
            and value != start[path] == second.get(path, start[path])  # what differs in new models is an identifier
            and is_yours(type(trained.get_submodule(path.rpartition(".")[0])).__module__)  # you cannot edit a library
        ]
        try:
            loaded.load_state_dict({key: value for key, value in trained.state_dict().items() if key in self._names})
        except RuntimeError as error:
            reason = " ".join(str(error).split())
            raise UserError(f"a new model of {name} cannot load what a run saves: {reason}") from None
        # Merged adapters round differently.
        tolerance = 1e-3 if all(one.dtype == torch.float32 for one in trained.parameters()) else 0.1
        with evaluation_mode(trained), evaluation_mode(loaded):
            if not _agree(EvaluationStep(step.task, step.loss), trained, loaded, tolerance):
                raise UserError(
                    f"a new model of {name} gives other outputs after it has loaded what a run saves: "
                    f"{_culprit(trained, loaded)}"
                )
        if not _agree(step, trained, loaded, 1e-5):  # a worker has the same seed, and also gets what is not saved
            self._check_worker(step)
        return [
            f"the model counts in '{path}', which is neither saved nor kept for each worker: make it a buffer"
            for path in counted[:1]
        ]

    def _check_worker(self, step: TaskStep) -> None:
        with seeds.seeded(0):
            other = mark(step.task.model(), *marks_of(self._model))
        ModelState(other, step.task.traits).bind(ModelState(self._model).read())
        if not _agree(step, self._model, other, 1e-5):
            raise UserError(
                f"workers could not exchange all that the model of {step.task.name} learns: "
                f"{_culprit(self._model, other)}"
            )


def _agree(step: TaskStep, one: nn.Module, other: nn.Module, tolerance: float) -> bool:
    """Whether two models give the same outputs and loss."""
    found = []
    for module in (one, other):
        batch = step.example(FEW) if isinstance(step, EvaluationStep) else step.task.example(FEW)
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
            tensor_of(leaf) if isinstance(leaf, np.ndarray) and leaf.dtype != object else leaf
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
