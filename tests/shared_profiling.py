"""Tests share the examination of a task, which takes longer than most of their trainings.

An examination is shared only if it must give the same result again: the task has the same code and the same numbers,
and no test has patched the package in between. Tasks with code of a test are always examined. A test of the examination
itself asks for the fixture ``own_profiling``.
"""

import hashlib
import io
import operator
import os
import pickle
import sys
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

import pytest
import torch

from manyhands.learner.inspection.model_factory import ModelFactory
from manyhands.learner.inspection.profiling import profile_task
from manyhands.tasks.samples.sources import Indices, Samples, Source
from manyhands.tasks.samples.subsets import look_shuffled
from manyhands.tasks.task import Task
from manyhands.utils.pytorch.paging import is_paging

OUR_CODE = ("manyhands", "toys", "scenarios")
"""packages and modules whose models remember nothing outside themselves"""
STATELESS: tuple[str, ...] = ()
"""modules of tests whose functions and classes remember nothing either; a test may patch this"""
LIBRARIES = ("torch", "numpy", "builtins", "functools")
PATCHED_IN_TORCH = (torch, torch.cuda, torch.backends.mps, torch.accelerator, torch.nn.functional)
MOST_BYTES = 16_000_000
"""of one tensor in a task that is shared"""
MOST_TASKS = 32


class NotShared(Exception):
    """The task has a part that might behave differently next time."""


class Fingerprinter(pickle.Pickler):
    """Writes a task with the digests of its tensors, and with the identities of its functions and classes."""

    def persistent_id(self, part: Any) -> Any:
        if isinstance(part, torch.nn.Module):
            raise NotShared  # the test may look at this very module afterwards
        if isinstance(part, torch.Tensor):
            return str(part.dtype), tuple(part.shape), part.stride(), part.storage_offset(), _digest_of_memory(part)
        if isinstance(part, type | FunctionType | BuiltinFunctionType):
            package = (part.__module__ or "").partition(".")[0]
            is_stateless = package in OUR_CODE + LIBRARIES or part.__module__ in STATELESS
            if not is_stateless or "<" in part.__qualname__:  # lambdas and inner functions
                raise NotShared
            return id(part)
        return None

    def reducer_override(self, part: Any) -> Any:
        """Leaves out what a run makes a task remember, such as the digest of its samples: it is still the same task."""
        if (kind := type(part)) not in (Task, Samples):
            return NotImplemented
        remembered = {name for name in vars(part) if isinstance(getattr(kind, name, None), cached_property)}
        return kind, (), {name: value for name, value in vars(part).items() if name not in remembered}


def _digest_of_memory(tensor: torch.Tensor) -> int:
    """Python's own hash has 64 bits, and is several times as fast as SHA-1 on older processors."""
    is_plain = type(tensor) is torch.Tensor and tensor.is_cpu and tensor.layout is torch.strided
    if not is_plain or tensor.untyped_storage().nbytes() > MOST_BYTES:
        raise NotShared
    memory = torch.empty(0, dtype=torch.uint8, device="cpu").set_(tensor.untyped_storage())
    return hash(memory.numpy().tobytes())


def fingerprint(task: Task, factory: ModelFactory) -> bytes | None:
    """Bytes that are equal only for equal tasks; None if the task's examination cannot be shared."""
    is_in_memory = all(isinstance(part, Samples | None) for part in (task.train, task.validation, task.test))
    if not is_in_memory or _acts_elsewhere(task) or factory.loads or is_paging():
        return None
    return _written(task, factory.task)


def _written(*parts: object) -> bytes | None:
    written = io.BytesIO()
    try:
        Fingerprinter(written).dump(parts)
    except NotShared, pickle.PicklingError, TypeError:
        return None
    return written.getvalue()


def _acts_elsewhere(task: Task) -> bool:
    """Whether workers act in an environment that is not built in. One of Gymnasium is only a name for foreign code."""
    environment = getattr(task.acting, "environment", None)
    return bool(task.acting) and type(environment).__module__ != "manyhands.plugins.rl.environments"


class Definitions:
    """The functions, classes and constants in our modules, in their classes and in parts of torch, at one moment."""

    def __init__(self) -> None:
        self._modules = _our_modules()
        values = [value for module in self._modules for value in vars(module).copy().values()]
        classes = {value for value in values if issubclass(type(value), type)}
        entries = [
            (namespace, name, value)
            for namespace in map(vars, [*self._modules, *classes, *PATCHED_IN_TORCH])
            for name, value in namespace.copy().items()  # another thread may be importing
            if _is_definition(name, value)
        ]
        self._namespaces, self._names, self._values = zip(*entries, strict=True)

    def are_unchanged(self) -> bool:
        try:
            return all(map(operator.is_, map(operator.getitem, self._namespaces, self._names), self._values))
        except KeyError:
            return False

    def are_complete(self) -> bool:
        """Whether no more of our modules have been imported since."""
        return self._modules == _our_modules()


def _our_modules() -> list[ModuleType]:
    return [module for name, module in list(sys.modules.items()) if module and name.startswith(OUR_CODE)]


def _is_definition(name: str, value: object) -> bool:
    """Whether a name is no variable, which the package itself may change during a run."""
    return name.isupper() or callable(value) or issubclass(type(value), ModuleType | property)


@dataclass(frozen=True)
class Profiling:
    """What `profile_task` was given, the definitions that it ran with, and what it returned."""

    task: Task
    factory: ModelFactory
    definitions: Definitions
    profiled: Task


class SharedProfiling:
    """Stands in for `profile_task`, and remembers its latest results."""

    def __init__(self) -> None:
        self._known: dict[tuple[object, ...], Profiling] = {}
        self._lock = threading.Lock()  # sites of one test are threads
        self._definitions: Definitions | None = None

    def __call__(self, task: Task, factory: ModelFactory, **options: Any) -> Task:
        content = fingerprint(task, factory)
        if content is None:
            return profile_task(task, factory, **options)
        variables = frozenset(item for item in os.environ.items() if item[0] != "PYTEST_CURRENT_TEST")
        key = content, frozenset(options.items()), variables, torch.get_default_dtype(), torch.get_default_device()

        with self._lock:
            known = self._known.pop(key, None)
        # The result holds the samples of the first task, which its test may have changed since.
        if not (known and known.definitions.are_unchanged() and fingerprint(known.task, known.factory) == content):
            profiled = profile_task(task, factory, **options)
            known = Profiling(task, factory, self._current_definitions(), profiled)
        with self._lock:
            self._known[key] = known
            if len(self._known) > MOST_TASKS:
                del self._known[next(iter(self._known))]
        return known.profiled

    def _current_definitions(self) -> Definitions:
        """To list them takes as long as a small examination, so the last list serves while it is right."""
        if not (self._definitions and self._definitions.are_unchanged() and self._definitions.are_complete()):
            self._definitions = Definitions()
        return self._definitions


_shuffled: dict[bytes, bool] = {}


def look_shuffled_once(samples: Source, count: int, clients: Indices, kinds: Sequence[Indices]) -> bool:
    """Stands in for `look_shuffled`, which most tests ask about the same embedded digits."""
    if type(samples) is not Samples or (content := _written(samples, count, clients, kinds)) is None:
        return look_shuffled(samples, count, clients, kinds)
    if (key := hashlib.sha1(content).digest()) not in _shuffled:
        _shuffled[key] = look_shuffled(samples, count, clients, kinds)
    return _shuffled[key]


@pytest.fixture(scope="session", autouse=True)
def profiling_is_shared() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("manyhands.trainer.preparation.profile_task", SharedProfiling())
        patch.setattr("manyhands.tasks.task.look_shuffled", look_shuffled_once)
        yield


@pytest.fixture
def own_profiling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each run of the test examines its task, as it does for a user."""
    monkeypatch.setattr("manyhands.trainer.preparation.profile_task", profile_task)
