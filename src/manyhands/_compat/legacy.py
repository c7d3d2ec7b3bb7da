"""`Legacy`: what a stored run keeps of the release that began it."""

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from torch.utils.data import Subset

from manyhands._compat import revisions
from manyhands._compat.earlier_guesses import assigned_buffers, left_bytes_alone
from manyhands._compat.stored_tables import stored_table, with_stored_columns
from manyhands.runs.folder import RunFolder
from manyhands.runs.shorter import are_of_one_run
from manyhands.tasks.classes import as_given
from manyhands.tasks.data import ClientDatasets, class_names
from manyhands.tasks.names import is_table, names_data, parse_name
from manyhands.tasks.plugins import zoo
from manyhands.tasks.registry import load_task, recorded_task
from manyhands.tasks.schema import BY_PEOPLE, stored_schema
from manyhands.tasks.sources import Items
from manyhands.tasks.task import Guess, Metric, Task
from manyhands.trainer.cluster import Sites
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.overrides import ResumeOverrides
from manyhands.trainer.recognition.data import data_digest
from manyhands.trainer.records import partition_json
from manyhands.trainer.specification import Specification
from manyhands.updates.eden import Eden
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.own_code import file_of
from manyhands.utils.errors import UserError
from manyhands.utils.measures import LOSS, primary_metric_of
from manyhands.utils.system import terminal


@dataclass(frozen=True)
class Legacy:
    """Restores a stored run as it began, and translates its record so that it can be compared with one of today.

    A run of this release needs only the schema of its table, its late statistics, its kernels and its evaluations.
    """

    record: Json
    """the content of its ``run.json``"""

    def _began_before(self, revision: int) -> bool:
        """Whether the record lacks a revision. It also lacks those that did not concern the run."""
        return revision not in (self.record.get("source") or {}).get("revisions", ())

    def _gathering_eden(self) -> str:
        """Return today's text of the stored compression if that is eden from before its slices; else an empty one."""
        strategy = self.record["specification"].get("strategy")
        text = strategy.get("compression") if isinstance(strategy, dict) else None
        if not (self._began_before(revisions.SLICES) and re.fullmatch(r"eden(:\d)?", str(text))):
            return ""
        return str(Eden()) if text == Eden.name else str(text)

    # ---- to go on with the run

    def restore_defaults(self, specification: Specification) -> Specification:
        """The specification with the defaults of an earlier release: for eden, and for a table at sites.

        For a table on other clusters, the task of `restore_task` shows which defaults apply.
        """
        compression = specification.strategy.compression
        if type(compression) is Eden and str(compression) == self._gathering_eden():
            strategy = replace(specification.strategy, compression=replace(compression, reduce="gather"))
            specification = replace(specification, strategy=strategy)
        if not (isinstance(specification.cluster, Sites) and is_table(specification.task)):
            return specification
        schema = stored_schema(self.record)
        return specification if schema and schema.format >= BY_PEOPLE else specification.resolved()

    def restore_task(self, specification: Specification, task: Task | None, data_dir: Path | None) -> Task | None:
        """The task with the samples, layers and metric of the stored run; None if it can be loaded as usual."""
        at_sites = isinstance(specification.cluster, Sites)
        if task is None and not at_sites:  # a server of sites reads no table
            task = stored_table(self.record, specification.task)
            task = task or recorded_task(self.record, specification.task, data_dir)
        selects = specification.may_stop_early or specification.keep == "best"
        may_differ = specification.test_samples or selects or not at_sites
        if task is None and may_differ and file_of(specification.task):
            task = load_task(specification.task, data_dir, augment=specification.augment)
        takes_first = self._began_before(revisions.SUBSETS) and (specification.samples or specification.test_samples)
        if task is None and not at_sites and (takes_first or _has_characters(specification.task)):
            task = load_task(specification.task, data_dir, augment=specification.augment)
        if task is None:
            return None

        if self._began_before(revisions.ALIGNED_CLASSES) and "classes" in task.corrected:
            task = _with_own_class_numbers(task)
        if self._began_before(revisions.SPEAKERS) and revisions.has_speakers(task):
            task = _with_verses_as_speakers(task, data_dir)
        if self._began_before(revisions.JOINED_ACCENTS) and "accents" in task.corrected:
            task = _with_separate_accents(task, data_dir)
        task = with_stored_columns(self.record, task)
        if self._began_before(revisions.SYNCED_NORMS) and not at_sites:
            task = replace(task, syncs_norms=False)
        if self._began_before(revisions.EQUAL_CLIENTS) and task.inferred_clients:
            task = _with_clients_as_samples(task)
        if self._began_before(revisions.TESTS_ALL_CLIENTS) and specification.test_samples:
            task = _with_first_tests(task, specification.test_samples)
        if self._began_before(revisions.TEST_LOADERS) and task.collate and not at_sites:
            task = _with_one_collate(task)
        task = self.restore_scores_and_wrappers(replace(task, draws_subsets=not takes_first))
        options = self.record["specification"]
        if self._began_before(revisions.AUGMENTED_OBJECTS) and options.get("augment") and not task.augmentation:
            task = replace(task, augment_option="ignored")
        if any(options.get(key) not in (None, 0, "last") for key in ("until", "patience", "keep")):
            task = _with_stored_primary_metric(task, self.record)
        return task

    @property
    def has_guessed_classes(self) -> bool:
        """Whether the run has a coding of its labels that does not follow from what torch's loss gets."""
        return not self._began_before(revisions.CODED_LABELS) and self._began_before(revisions.SCORED_PAIRS)

    def restore_scores_and_wrappers(self, task: Task) -> Task:
        """Return the task that is scored as the stored run is, and whose model has its wrappers where that has them."""
        task = replace(
            task,
            unwraps=task.unwraps and not self._began_before(revisions.UNWRAPPED),
            shows_wrappers=not self._began_before(revisions.SEEN_WRAPPERS),
            codes_labels=task.codes_labels and not self._began_before(revisions.CODED_LABELS),
            scores_pairs=not self._began_before(revisions.SCORED_PAIRS),
        )
        has_open_metric = task.codes_labels and isinstance(task.metrics, Guess) and task.study_target is None
        if has_open_metric and primary_metric_of(self.record) == LOSS:  # its target was a loss
            return replace(task, metrics=(LOSS,))
        return task

    def restore(self, experiment: Experiment) -> Experiment:
        """The experiment with the blocks, the inputs, the clock and the vector of weights of the stored run."""
        task, model = experiment.task, experiment.architecture.meta_module

        def lacks(number: int) -> bool:
            concerns = revisions.REVISIONS[number].concerns
            return self._began_before(number) and concerns(experiment.specification, task, model)

        has_guessed = "revisions" in (self.record.get("source") or {}) and lacks(revisions.OBSERVED_SCALING)
        scales_bytes = left_bytes_alone(task, model) if has_guessed else None
        if lacks(revisions.KERAS_BYTES):
            scales_bytes = False
        evaluations = self.record.get("evaluations", {"dense": True, "eager": True})
        overrides = ResumeOverrides(
            scales_bytes=scales_bytes,
            statistics=tuple(self.record.get("late_statistics", ())),
            one_block=lacks(revisions.IN_BLOCKS),
            linear_head=lacks(revisions.CONVOLUTIONAL_HEADS),
            mixed_clock=lacks(revisions.GPU_CLOCK),
            whole_compression=lacks(revisions.CHUNKED),
            overlaps=True if self._began_before(revisions.REAL_OVERLAP) else None,
            averages_sums=lacks(revisions.ADDED_SUMS),
            asked_kernels=self.record["specification"].get("kernels", ""),
            dense_evaluation=evaluations["dense"],
            eager_evaluation=evaluations["eager"],
            untimed_kernels=self.record.get("kernels", {}).get("chosen") == "winograd",
            generation=self.record.get("generation", 0),
        )
        restored = experiment.with_overrides(overrides)
        buffers = self.record.get("model", {}).get("buffers")
        if buffers in (None, restored.layout.buffers):
            return restored
        earlier_rules = (
            replace(overrides, statistics=tuple(assigned_buffers(model))),
            replace(overrides, all_buffers=True),
        )
        for candidate in map(experiment.with_overrides, earlier_rules):
            if candidate.layout.buffers == buffers:
                return candidate
        return restored

    # ---- to compare it with a run of today

    def options(self, today: Json) -> Json:
        """The stored specification, with the values of ``today`` for the options that change no result."""
        stored: Json = self.record["specification"]
        if "memory" in today.get("cluster", {}) and isinstance(stored.get("cluster"), dict):
            stored = stored | {"cluster": stored["cluster"] | {"memory": today["cluster"]["memory"]}}
        eden = self._gathering_eden()
        if eden and (compression := today["strategy"].get("compression")) in (eden, f"{eden},reduce=gather"):
            stored = stored | {"strategy": stored["strategy"] | {"compression": compression}}
        before, now = stored.get("pretrained"), today.get("pretrained")
        if before and now and self.record.get("source") and are_of_one_run(before, now):
            stored = stored | {"pretrained": now}  # the fingerprint compares the weights
        if "source" not in self.record:  # the first release offered no choice
            stored = stored | {"evaluate_untrained": today["evaluate_untrained"]}
        return stored

    def has_data_of(self, task: Task, stored: Json) -> bool:
        """Whether a ``stored`` fingerprint has the digest of this task's data in an earlier form."""
        return _has_earlier_digest(stored, task) or any(
            stored["data"] == data_digest(other, task.train.digest, task.test.digest)
            for other in _with_stored_classes(task, self.record)
        )

    def has_other_division(self, folder: RunFolder, experiment: Callable[[], Experiment]) -> bool:
        """Whether the workers had other numbers of samples, or of each class. An earlier run has stored no more."""
        with suppress(UserError):
            if (prepared := experiment()).task.has_data:
                before, now = folder.read_json("partition.json").get("counts", []), partition_json(prepared)["counts"]
                if np.shape(before) == np.shape(now):
                    return bool(before != now)
                return len(before) == len(now) and list(map(sum, before)) != list(map(sum, now))
        return False

    @staticmethod
    def in_other_torch(layers: str) -> str:
        """Return a model as another version of PyTorch prints it. Older ones print a norm layer without ``bias``."""
        without_bias, norms = re.subn(r"(affine=\w+), bias=\w+", r"\1", layers)
        return without_bias if norms else re.sub(r"(affine=)(\w+)", r"\1\2, bias=\2", layers)

    def revised(self, specification: Specification, experiment: Experiment) -> str:
        """The fixes since the stored run that concern it, in words; empty if there are none.

        ``specification`` is that of the stored run, and ``experiment`` repeats it, perhaps on another cluster.
        """
        model = experiment.architecture.meta_module
        return revisions.revised(self.record, revisions.revisions_of(specification, experiment.task, model))

    def correction(self, today: Json, folder: RunFolder) -> str:
        """Why a run with the fingerprint ``today`` may give other results than the stored one; empty if it does not."""
        concerning = list(today["revisions"])
        is_earlier = "division" not in (self.record.get("source") or {})
        if is_earlier and "strategy" in today["names"] and folder.is_finished():
            concerning += [] if folder.read_last_row()["samples"] else [revisions.OWN_STEPS]
        return revisions.revised(self.record, concerning)


def _with_stored_classes(task: Task, record: Json) -> list[Task]:
    """The task with the classes that an earlier release may have guessed, if you have named none."""
    count = (record.get("understood") or {}).get("classes")
    if not (isinstance(task.classes, Guess) or not task.classes):
        return []
    counts = {2, count} if isinstance(count, int) else {2}
    return [replace(task, classes=Guess(map(str, range(count)))) for count in counts]


def _has_earlier_digest(stored: Json, task: Task) -> bool:
    """Whether a fingerprint has the digest that an earlier release gave the data of this task.

    Version 0.1.0 read a Dataset whole. Later ones found no classes if the training batches mix them or the loss is
    from a library, and had only their numbers if the training data do not name them all.
    """
    train, test = task.train.digest, task.test.digest
    if stored["data"] == data_digest(task, train, test, with_classes=False):
        return True
    numbered = replace(task, classes=Guess(map(str, range(len(task.classes)))))
    if isinstance(task.classes, Guess) and stored["data"] == data_digest(numbered, train, test):
        return True
    mixed = _with_mixed_validation(task)
    if mixed and stored["data"] in (data_digest(mixed, train, test, with_classes=known) for known in (True, False)):
        return True
    if "revisions" not in stored:
        with suppress(UserError):
            return bool(stored["data"] == data_digest(task, task.train.in_memory.digest, task.test.in_memory.digest))
    return False


def _with_mixed_validation(task: Task) -> Task | None:
    """The task if its validation data were collated like the training data from which they are split off."""
    train, validation = task.train, task.validation
    if not (isinstance(train, Items) and isinstance(validation, Items) and validation.dataset is train.dataset):
        return None
    return replace(task, validation=replace(validation, collate=train.collate))


def _with_own_class_numbers(task: Task) -> Task:
    """The task in which each dataset numbers its classes by itself, and the training data name them."""
    parts = {"train": task.train, "validation": task.validation, "test": task.test}
    fields: dict[str, Any] = {name: as_given(part) for name, part in parts.items() if part is not None}
    if isinstance(task.classes, Guess):
        dataset = getattr(fields["train"], "dataset", None)
        if isinstance(dataset, ClientDatasets):  # they all had the same names
            dataset = getattr(dataset.clients[0].source, "dataset", None)
        fields["classes"] = Guess(class_names(dataset))
    return replace(task, **fields)


def _has_characters(name: str) -> bool:
    """Whether the task with this name is a text for a built-in language model."""
    return (names_data(name) or name.startswith("shakespeare/")) and parse_name(name)[1] in zoo().text_models


def _with_verses_as_speakers(task: Task, data_dir: Path | None) -> Task:
    """The plays, with a group for each line that ends in a colon."""
    from manyhands.plugins.zoo.datasets.built_in import card_of
    from manyhands.plugins.zoo.datasets.registry import home
    from manyhands.plugins.zoo.datasets.texts import speakers

    card, any_line = card_of(task.name), re.compile(r"^([^\n:]+):$", re.MULTILINE)
    return replace(task, groups=speakers(card, home(card, data_dir), any_line)[: len(task.train)])


def _with_separate_accents(task: Task, data_dir: Path | None) -> Task:
    separator = "," if parse_name(task.name)[2] else ":"
    earlier = load_task(f"{task.name}{separator}join_accents=false", data_dir)
    return replace(earlier, name=task.name, corrected=task.corrected)


def _with_first_tests(task: Task, count: int) -> Task:
    """The task with its first test samples, whichever clients they belong to."""
    if not task.clients or task.test_groups is None:
        return task
    return replace(task, test=task.test.first(count), test_groups=task.test_groups[:count])


def _with_one_collate(task: Task) -> Task:
    parts = {"test": task.test, "validation": task.validation}
    fields: dict[str, Any] = {
        name: replace(part, keeps_collate=False)
        for name, part in parts.items()
        if isinstance(part, Items) and part.keeps_collate
    }
    return replace(task, **fields) if fields else task


def _with_stored_primary_metric(task: Task, record: Json) -> Task:
    """A run selects by one metric in one direction, because its checkpoint has only the weights that were best so."""
    (first, *others), stored = task.metrics, primary_metric_of(record)
    if isinstance(task.metrics, Guess) and stored == LOSS:
        return replace(task, metrics=(LOSS,))  # with MixUp or a loss from a library, it may have seen no classes
    if not isinstance(first, Metric) or first.name != stored.name:
        return task
    if first.has_direction and first.higher_is_better == stored.higher_is_better:
        return task
    better = "higher" if stored.higher_is_better else "lower"
    verdict = "wrong: train it again in a new folder" if first.has_direction else "not certain"
    warning = f"the run has assumed that a {better} '{first.name}' is better, which is {verdict}"
    terminal.warn([warning], always=first.has_direction)
    first = replace(first, higher_is_better=stored.higher_is_better, has_direction=True)
    return replace(task, metrics=(first, *others))


def _with_clients_as_samples(task: Task) -> Task:
    fields: dict[str, Any] = {"clients": (), "notes": ()} if "train" in task.inferred_clients else {}
    for part in task.inferred_clients:
        source = getattr(task, part)
        groups = "groups" if part == "train" else f"{part}_groups"
        pairs: Any = [tuple(source.read(rows, 0)) for rows in np.split(np.arange(len(source)), len(task.clients))]
        fields |= {part: Subset(pairs, range(len(pairs))), groups: None}
    return replace(task, **fields)
