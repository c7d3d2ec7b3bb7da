"""The fingerprint of a run, by which a later command recognises it. ``run.json`` has it under ``source``."""

import json
import sys
from collections.abc import Callable, Hashable, Iterator
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, TypeVar

from torch.nn.parameter import is_lazy

from manyhands import __version__
from manyhands.learner.inspection.model_factory import is_made_once
from manyhands.runs.folder import digest_of_weights
from manyhands.runs.format import CodeRecord, InputRecord
from manyhands.tasks.keras_models import AdaptedModel
from manyhands.tasks.own_parts import sources_of
from manyhands.tasks.registry import hub_revision
from manyhands.tasks.samples.sources import digest_of, is_read_lazily
from manyhands.tasks.task import Task
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.recognition import data, files, options
from manyhands.trainer.recognition.own_parts import definitions, outdated, roots_of
from manyhands.trainer.recognition.snapshot import CodeSnapshot
from manyhands.utils.config.json_files import Json
from manyhands.utils.observations import short_digest
from manyhands.utils.terminal import terminal
from manyhands.utils.user_code.own_files import use_folders_of

T = TypeVar("T")

PYTHON = f"{sys.implementation.name} {sys.version_info.major}.{sys.version_info.minor}"
"""the versions that compile a function to the same instructions"""


class Findings:
    """What the runs of one task share during one call. A later call starts anew: you may have changed anything.

    Make it before the ``task`` is profiled, because that runs its code.
    """

    def __init__(self, task: Task, snapshot: CodeSnapshot | None = None) -> None:
        self.snapshot = snapshot or CodeSnapshot()
        self.code = self.snapshot.of_task(task)
        self.loaded: dict[Fingerprint, Experiment] = {}
        """at most one experiment with a model that was loaded. Clear this to free its memory"""
        self._known: dict[Hashable, Any] = {}

    def once(self, key: Hashable, find: Callable[[], T]) -> T:
        if key not in self._known:
            self._known[key] = find()
        found: T = self._known[key]
        return found

    def warn(self, warning: str) -> None:
        """Print a warning once, also for a quiet call."""
        self.once(warning, partial(terminal.warn, [warning], always=True))


class Fingerprint:
    """The fingerprint of a run of today.

    ``prepare_again`` makes the experiment anew. With it, a model that was loaded need not stay in memory.
    """

    def __init__(
        self,
        experiment: Experiment,
        findings: Findings | None = None,
        prepare_again: Callable[[], Experiment] | None = None,
    ) -> None:
        run, task, model = experiment.specification, experiment.task, experiment.architecture.meta_module
        self.specification, self.findings = run, findings or Findings(task)
        self.options: Json = json.loads(json.dumps(run.to_json()))
        """the specification as ``run.json`` has it"""
        self.task = replace(task, model=task.original_model)
        """without a model that was loaded"""
        self._parts = self.findings.code | self.findings.snapshot.of_methods(run)
        if self.findings.code:
            self._parts |= self.findings.snapshot.of_layers(model, self.findings.code)
        self._prepare = prepare_again if prepare_again and is_made_once(task) else lambda: experiment
        self._roots = roots_of(experiment)

        of_data = run.samples, run.test_samples, run.validation, run.augment, run.cluster.clock, task.classes
        self.source: Json = {
            "manyhands": __version__,
            "files": options.task_settings(task),
            "data": self.findings.once(of_data, partial(data.data_digest, task)),
            "division": data.division_digest(experiment),
            "sampling": task.loader.digest if task.loader else "",
            "model": model_digest(str(model), experiment),
            "own": definitions(run),
            "names": options.own_names(experiment),
            "options": options.own_options(run),
            "versions": options.versions(experiment),
            "behaviour": dict(task.profile.loaded_weights) if task.profile else {},
        }
        """the entry ``source`` of ``run.json``"""
        if commit := hub_revision(task):
            self.source["hub_revision"] = commit
        if self._parts:
            lasting = [part for part in self._parts.values() if part.kind != "unnamed layer"]
            origins = [digest for part in lasting for digest in part.origin["parts"].values()]
            roles = {role: part.record for role, part in self._parts.items()}
            optional = [role for role, part in self._parts.items() if part.is_optional]
            origin = short_digest(*sorted(origins))
            self.source["code"] = CodeRecord(python=PYTHON, roles=roles, optional=optional, origin=origin)
            self.source["outdated"] = self.findings.once(self.code, partial(outdated, experiment))

    @cached_property
    def code(self) -> str:
        """A digest of all your code in the run; empty if it has none."""
        digests = [f"{role} {part.record['digest']}" for role, part in self._parts.items()]
        return short_digest(PYTHON, *digests) if digests else ""

    def experiment(self) -> Experiment:
        """Return the experiment. One that loads its model may have to be prepared again."""
        use_folders_of(*self._roots)  # the study may have prepared a task from another folder meanwhile
        if self not in self.findings.loaded:
            self.findings.loaded.clear()
            self.findings.loaded[self] = self._prepare()
        return self.findings.loaded[self]

    @property
    def may_read_files(self) -> bool:
        return bool(self._parts) or any(map(is_read_lazily, sources_of(self.task).values()))

    def expected_files(self) -> list[InputRecord]:
        """See `files.expected`."""
        parts = self._parts.values()
        of_code = {text for part in parts if part.kind != "data" for text in part.texts}
        of_datasets = {text for part in parts if part.kind == "data" for text in part.texts}
        return files.expected(of_code, of_datasets, [code for part in parts for code in part.functions])

    def warn_if_outdated(self) -> None:
        for warning in self.source.get("outdated", ()):
            self.findings.warn(warning)


def model_digest(layers: str, experiment: Experiment) -> str:
    """Return the digest of a model and its given weights. ``layers``: the model as PyTorch prints it."""
    model = experiment.architecture.meta_module
    settings = [model.settings()] if isinstance(model, AdaptedModel) else []
    return short_digest(layers, *_given_weights(experiment), *settings)


def _given_weights(experiment: Experiment) -> Iterator[str]:
    if (given := experiment.task.given_model) is not None:
        yield digest_of([tensor for tensor in given.state_dict().values() if not is_lazy(tensor)])
    if pretrained := experiment.specification.pretrained:
        yield digest_of_weights(Path(pretrained))
