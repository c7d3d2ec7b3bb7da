"""A run that belongs to a study, before the study has looked for it in its folder."""

import json
from collections.abc import Hashable
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Self

from manyhands.plugins.tabular.defaults import with_clipping
from manyhands.plugins.tabular.model import TableModel
from manyhands.runs.corrections import corrections_in_words
from manyhands.runs.format import identity, without_memory
from manyhands.tasks.names import plain_name
from manyhands.tasks.task import Task
from manyhands.trainer.options.specification import Specification, with_defaults
from manyhands.trainer.preparation import Preparations, prepare
from manyhands.trainer.recognition.fingerprint import Findings, Fingerprint
from manyhands.trainer.recognition.options import with_same_resources
from manyhands.trainer.recognition.snapshot import CodeSnapshot
from manyhands.trainer.recognition.stored import StoredRun
from manyhands.trainer.recognition.verdict import verdict_on
from manyhands.utils.config.json_files import Json


class TaskOfRuns(Preparations):
    """A task of a study. Its runs share its profile, and the digests of its data and its code."""

    def __init__(self, task: Task, snapshot: CodeSnapshot) -> None:
        super().__init__(task, keeps_loaded=False)
        self.findings = Findings(task, snapshot)


@dataclass(frozen=True, kw_only=True, eq=False)
class PlannedRun:
    """A specification of a study, which is known to be possible."""

    specification: Specification
    fingerprint: Fingerprint
    preparations: TaskOfRuns
    """with the task as the study has loaded it"""

    @classmethod
    def of(cls, specification: Specification, preparations: TaskOfRuns) -> Self:
        """Raises UserError if the specification is impossible."""
        task = preparations.task
        if isinstance(task.original_model, TableModel) and not task.optimizer:
            if not (task.classes or specification.optimizer or specification.lr):
                specification = with_clipping(specification)
            specification = specification.resolved()  # the other defaults for a table would favour some strategies
        again = partial(prepare, specification, task)
        fingerprint = Fingerprint(preparations.prepare(specification), preparations.findings, again)
        return cls(specification=specification, fingerprint=fingerprint, preparations=preparations)

    @property
    def content(self) -> Json:
        """The specification as ``run.json`` has it, with the defaults of the task."""
        return self.fingerprint.options

    @property
    def task(self) -> Task:
        """The task as the run uses it."""
        return self.fingerprint.task

    @cached_property
    def series(self) -> Hashable:
        """What this run shares with those that differ from it only in their seed."""
        options = json.dumps(without_memory(self.content) | {"seed": 0}, sort_keys=True)
        return options, self.fingerprint.code

    @property
    def with_true_workers(self) -> Specification:
        """The specification for labels and names: a task with few clients lowers the default number of workers."""
        return replace(self.specification, workers=self.content["workers"])

    @property
    def name(self) -> str:
        """The name of a new folder, the same on all machines: ``gossip-topology=complete-x8-seed0-3f2a9c``."""
        run = self.with_true_workers
        real = "-real" if run.cluster.clock == "real" else ""
        digest = identity(without_memory(with_defaults(self.content)), self.fingerprint.source)
        return f"{plain_name(str(run.strategy))[:60]}{real}-x{run.size}-seed{run.seed}-{digest[:6]}"

    def has_options_of(self, stored: StoredRun) -> bool:
        """Whether a stored run has just these options, with the same names."""
        return with_same_resources(stored.record["specification"], self.content) == self.content

    def why_not(self, stored: StoredRun) -> str:
        """Why a stored run with the same options is not this one: ``the data changed``; empty if it is."""
        return verdict_on(stored, self.fingerprint).change or corrections_in_words(stored.record)
