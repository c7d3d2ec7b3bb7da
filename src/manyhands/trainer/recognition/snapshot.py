"""The digests of your code from before a call has run any of it.

Training can change what the code holds, such as a counter or a random generator. So a call also takes the digests at
its end. While the code is still in that state, later calls for the same folder take it for the state from before, and
a repeated cell trains nothing. This knowledge ends with the process: in a new one, that state would be your edit.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, fields, replace
from functools import cached_property, partial
from inspect import getattr_static
from pathlib import Path
from typing import Literal, NamedTuple

from torch import Tensor, nn

from manyhands.runs.format import DigestRecord
from manyhands.tasks.own_parts import data_with_code, is_all_built_in, parts_with_code
from manyhands.tasks.samples.sources import Columns
from manyhands.tasks.shapes import copy_of
from manyhands.tasks.task import Metric, Task
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.recognition import files
from manyhands.trainer.recognition.digest import Digest, digest_of_code
from manyhands.trainer.recognition.own_parts import own_methods
from manyhands.utils.config.values import Value, family_of
from manyhands.utils.measures import Measure
from manyhands.utils.pytorch.tensors import training_mode
from manyhands.utils.user_code.own_code import is_yours, without_addresses

_earlier: dict[str, dict[Path | None, DigestRecord]] = {}
"""for the digest of a state that calls have left: the one from before them, by their folder, the oldest first"""


@dataclass(frozen=True)
class OwnPart(Digest):
    """A part of a run with code of yours, such as its loss."""

    origin: DigestRecord
    """its digest from before any call of this process has changed it"""
    kind: Literal["code", "data", "metric", "unnamed layer"] = "code"

    @property
    def is_optional(self) -> bool:
        """Whether a later call may lack it: you may drop a metric, and code names a layer once it has imported it."""
        return self.kind in ("metric", "unnamed layer")


class _Taken(NamedTuple):
    part: OwnPart
    state: str
    """the digest that it really had"""
    digest: Callable[[], Digest]


class CodeSnapshot:
    """Takes the digest of each object once, when it is first asked for it. ``out`` is the folder of the call."""

    def __init__(self, out: Path | None = None) -> None:
        self._out = out and out.resolve()
        self._taken: dict[int, _Taken] = {}

    def of_task(self, task: Task) -> dict[str, OwnPart]:
        """Return the parts of a task by their roles; none if all its code is built in."""
        if is_all_built_in(task):
            return {}
        roots = parts_with_code(task) | ({"the environment": task.acting} if task.acting else {})
        parts, of_data = {}, data_with_code(task)
        for role, root in roots.items():
            if isinstance(root, Metric):
                parts[role] = replace(self._take(role, root, _itself), kind="metric")
            elif not isinstance(root, Columns | Measure):
                part = self._take(role, root, _in_training_mode if root is task.original_model else _itself)
                parts[role] = replace(part, kind="data") if role in of_data else part
        return parts

    def of_methods(self, specification: Specification) -> dict[str, OwnPart]:
        """Return the classes of yours that train a run, and what their objects hold besides their options."""
        parts: dict[str, OwnPart] = {}
        for value in own_methods(specification):
            role = f"the {family_of(type(value)).title}"
            while role in parts:
                role = f"another {role.removeprefix('the ')}"
            parts[role] = self._take(role, type(value), _itself)
            parts[f"an attribute of {role}"] = self._take(f"an attribute of {role}", value, _held_by)
        return parts

    def of_layers(self, model: nn.Module, code: dict[str, OwnPart]) -> dict[str, OwnPart]:
        """Return what a model shows beyond the ``code`` of its task, which may get it from a registry or a file."""
        kinds = [kind for kind in dict.fromkeys(map(type, model.modules())) if is_yours(kind.__module__)]
        names = {kind.__name__ for kind in kinds}
        layers = re.sub(r"\w+", lambda word: "" if word[0] in names else word[0], without_addresses(str(model)))
        layers = re.sub(r"(affine=(\w+)), bias=\2", r"\1", layers)  # only newer versions of PyTorch print this default
        record = digest_of_code("a layer of the model", layers).record
        parts = {"a layer of the model": OwnPart(record, set(), [], [], record)}
        named = [kind for part in code.values() for kind in part.classes]
        for number, kind in enumerate(kind for kind in kinds if kind not in named):
            part = replace(self._take(kind.__qualname__, kind, _itself), kind="unnamed layer")
            parts[f"a layer that your code does not name ({number + 1})"] = part
        return parts

    def _take(self, role: str, root: object, content_of: Callable[..., object]) -> OwnPart:
        if id(root) not in self._taken:
            files.listen()
            now = (digest := partial(_digest, role, root, content_of))()
            earlier = _earlier.get(state := now.record["digest"], {})
            record, origin = earlier.get(self._out, now.record), next(iter(earlier.values()), now.record)
            self._taken[id(root)] = _Taken(
                OwnPart(record, now.texts, now.functions, now.classes, origin), state, digest
            )
        return self._taken[id(root)].part

    @contextmanager
    def running(self, *specifications: Specification) -> Iterator[None]:
        """Take the digests of these runs' methods. After the block, note the state in which it has left all code."""
        for specification in specifications:
            self.of_methods(specification)
        try:
            yield
        finally:
            for part, before, digest in self._taken.values():
                if (after := digest().record["digest"]) != before:
                    _earlier[after] = _earlier.get(before, {}) | {self._out: part.record}


def _digest(role: str, root: object, content_of: Callable[..., object]) -> Digest:
    return digest_of_code(role, content_of(root))


def _itself(root: object) -> object:
    return root


def _held_by(value: Value) -> dict[str, object]:
    """Return the attributes that a specification does not show."""
    idle = {option.name for option in fields(value) if not option.compare or _is_shown(getattr(value, option.name))}
    idle |= {name for name in vars(value) if isinstance(getattr_static(type(value), name, None), cached_property)}
    return {name: vars(value)[name] for name in sorted(vars(value).keys() - idle)}


def _is_shown(option: object) -> bool:
    if isinstance(option, tuple):
        return all(map(_is_shown, option))
    return isinstance(option, int | float | Value | None)


def _in_training_mode(make: object) -> object:
    """A run puts its copy of a given model into training mode, so ``model.eval()`` is no edit."""
    if isinstance(make, partial) and make.func is copy_of and not make.args[0].training:
        return partial(copy_of, training_mode(copy_of(make.args[0], _sharing)))
    return make


def _sharing(tensor: Tensor) -> Tensor:
    return nn.Parameter(tensor.data, tensor.requires_grad) if type(tensor) is nn.Parameter else tensor
