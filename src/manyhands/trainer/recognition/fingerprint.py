"""The fingerprint of a run, by which a later command recognises it. ``run.json`` has it under ``source``."""

import json
from collections.abc import Callable, Hashable, Iterator
from dataclasses import fields, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, TypeVar

from torch.nn.parameter import is_lazy

from manyhands import __version__
from manyhands._compat.revisions import REVISIONS, revisions_of
from manyhands.learner.inspection.model_factory import is_made_once
from manyhands.runs.folder import digest_of_weights
from manyhands.runs.format import MiniatureRecord, RehearsalRecord
from manyhands.tasks.keras_models import AdaptedModel
from manyhands.tasks.own_parts import is_all_built_in, sources_of
from manyhands.tasks.registry import hub_revision
from manyhands.tasks.sources import digest_of, is_read_lazily
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.recognition import data, options
from manyhands.trainer.recognition.made_up import with_made_up_samples
from manyhands.trainer.recognition.miniature import sizes_for
from manyhands.trainer.recognition.own_parts import definitions, has_own_code, outdated, own_methods, roots_of
from manyhands.trainer.recognition.rehearsal import Rehearsal, machine_of, observe_schedule
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.own_files import use_folders_of
from manyhands.utils.observations import Observation, Observations, short_digest
from manyhands.utils.system import terminal

T = TypeVar("T")

_NOT_REHEARSED = ("seed", "epochs", "rounds", "cluster", "partition", "until", "patience", "keep", "device", "kernels")
"""options that a miniature of a given size does not depend on"""


class Findings:
    """What the runs of one task share during one call. A later call starts anew: you may have changed anything."""

    def __init__(self) -> None:
        self._known: dict[Hashable, Any] = {}
        self.loaded: dict[Fingerprint, Experiment] = {}
        """at most one experiment with a model that was loaded. Clear this to free its memory"""

    def once(self, key: Hashable, find: Callable[[], T]) -> T:
        if key not in self._known:
            self._known[key] = find()
        found: T = self._known[key]
        return found

    def warn(self, warning: str) -> None:
        """Print a warning once, also for a quiet call."""
        self.once(warning, partial(terminal.warn, [warning], always=True))


class Fingerprint:
    """The fingerprint of a run of today. Its costly parts are made when they are first needed.

    ``prepare_again`` makes the experiment anew, with a new profile. With it, a model that was loaded need not stay in
    memory. A run that no later call will continue need not have its code ``rehearsed``.
    """

    def __init__(
        self,
        experiment: Experiment,
        prepare_again: Callable[[], Experiment] | None = None,
        findings: Findings | None = None,
        *,
        rehearsed: bool = True,
    ) -> None:
        run, task, model = experiment.specification, experiment.task, experiment.architecture.meta_module
        self.specification, self.findings = run, findings or Findings()
        self.options: Json = json.loads(json.dumps(run.to_json()))
        """the specification as ``run.json`` has it"""
        self.prepare_again = prepare_again or (lambda: experiment)
        self._roots = roots_of(experiment)
        self._experiment = None if prepare_again and is_made_once(task) else experiment
        self.task = replace(task, model=task.original_model)
        """without a model that was loaded"""
        self.has_own_code, self._has_data = rehearsed and has_own_code(experiment), task.has_data
        self._of_data = run.samples, run.test_samples, run.validation, run.augment, run.cluster.clock, task.classes

        self.plain: Json = {
            "manyhands": __version__,
            "revisions": revisions_of(run, task, model),
            "files": options.task_settings(task),
            "data": self._once("data", lambda: data.data_digest(task, task.train.digest, task.test.digest)),
            "division": data.division_digest(experiment),
            "sampling": task.loader.digest if task.loader else "",
            "model": model_digest(str(model), experiment),
            "own": definitions(run),
            "names": options.own_names(experiment),
            "options": options.own_options(run),
            "versions": options.versions(experiment),
            "behaviour": dict(task.profile.behaviour) if task.profile else {},
        }
        """the entries of `to_json` that cost little"""
        if commit := hub_revision(task):
            self.plain["hub_revision"] = commit
        self._reads_samples = not is_all_built_in(task) or any(map(is_read_lazily, sources_of(task).values()))
        if self._reads_samples or self.has_own_code:
            self.plain["machine"] = machine_of(model)
        if self.has_own_code:
            self.plain["other_revisions"] = sorted(REVISIONS.keys() - {*self.plain["revisions"]})
            self.plain["outdated"] = self._once(self.series, partial(outdated, experiment), "outdated")

    def experiment(self) -> Experiment:
        """Return the experiment. One that loads its model may have to be prepared again."""
        use_folders_of(*self._roots)  # the study may have prepared a task from another folder meanwhile
        if self._experiment:
            return self._experiment
        if self not in self.findings.loaded:
            self.findings.loaded.clear()
            self.findings.loaded[self] = self.prepare_again()
        return self.findings.loaded[self]

    def _once(self, key: Hashable, find: Callable[[], T], *more: Hashable) -> T:
        return self.findings.once((key, *more, *self._of_data), find)

    @cached_property
    def series(self) -> Hashable:
        """What runs have in common if they have the same miniatures. Objects of yours may hold more than options."""
        run = self.specification
        content = {name: value for name, value in self.options.items() if name not in _NOT_REHEARSED}
        held = []
        for part in own_methods(run):
            names = vars(part).keys() - {option.name for option in fields(part)}
            held.append((type(part), *((name, id(vars(part)[name])) for name in sorted(names))))
        self.findings.once(id(run), lambda: run)  # so that no other object gets one of these ids
        return json.dumps(content), str(run.partition.skews), *held

    def warn_if_outdated(self) -> None:
        for warning in self.plain.get("outdated", ()):
            self.findings.warn(warning)

    def samples(self, *, with_sketches: bool) -> Observations:
        """See `data.observe_samples`; empty for a built-in dataset in memory, whose digest says all."""
        if not (self._reads_samples and self._has_data):
            return {}
        use_folders_of(*self._roots)
        observe = partial(data.observe_samples, self.task, with_sketches=with_sketches)
        return self._once("samples", observe, with_sketches)

    # ---- the rehearsal

    @cached_property
    def _made_up(self) -> Experiment | None:
        return with_made_up_samples(self.experiment())

    def _rehearsed(self) -> Experiment | None:
        return self.experiment() if self._has_data else self._made_up

    @property
    def rehearsable_length(self) -> int:
        """The epochs or rounds that a new rehearsal would have; 0 if there can be none."""
        experiment = self._rehearsed()
        return next((size["length"] for size in sizes_for(experiment)), 0) if experiment else 0

    @property
    def schedule(self) -> Observation:
        return self._once("schedule", lambda: observe_schedule(self.experiment()), self.series)

    def rehearsal_of(self, size: MiniatureRecord) -> Rehearsal | None:
        """Return the rehearsal in a size that a stored run has; None if there are no samples for it."""
        if self._has_data:
            prepare = self.experiment
        elif made_up := self._made_up:
            prepare = lambda: made_up  # noqa: E731
        else:
            return None
        return self._once("rehearsal", partial(Rehearsal, prepare, size), self.series, json.dumps(size, sort_keys=True))

    @cached_property
    def rehearsal(self) -> RehearsalRecord:
        """The rehearsal in the smallest size in which the run works, and moves its weights."""
        if not (experiment := self._rehearsed()):
            return {"problem": "the server has no samples, and cannot make up any that the task takes"}
        tried = []
        for rehearsal in filter(None, map(self.rehearsal_of, sizes_for(experiment))):
            if (outcome := rehearsal.outcome).has_diverged or (outcome.movement and outcome.movement.norm):
                return rehearsal.to_json()
            tried.append(rehearsal)
        if not tried:
            return {"problem": "the model is too large"}
        return min(tried, key=lambda rehearsal: bool(rehearsal.outcome.problem)).to_json()

    def to_json(self) -> Json:
        """Return the entry ``source`` of ``run.json``. If the run has code of yours, this rehearses it."""
        source = dict(self.plain)
        if samples := self.samples(with_sketches=True):
            source["samples"] = samples
        if self.has_own_code:
            source |= {"rehearsal": self.rehearsal, "schedule": self.schedule}
        return source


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
