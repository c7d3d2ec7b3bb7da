"""The task of a site. That of a table is complete only with the schema in the server's job."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from manyhands.plugins.sites.at_site.account import Account
from manyhands.plugins.sites.at_site.consent import Objection
from manyhands.plugins.sites.at_site.outlet import NEEDS_SCHEMA
from manyhands.plugins.sites.checks import SAME_CLASSES
from manyhands.plugins.sites.experiments import SitesExperiment, of_client, with_names
from manyhands.plugins.sites.messages import OTHER_SCHEMA, BadMessageError, Job, Offer, Terms
from manyhands.plugins.sites.options import Shared
from manyhands.plugins.tabular.summary import TableSummary, merge
from manyhands.tasks.names import is_table
from manyhands.tasks.registry import load_task
from manyhands.tasks.samples.classes import are_names
from manyhands.tasks.samples.schema import FORMAT, Schema
from manyhands.tasks.task import Guess, Task
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.loss_parts import check_parts_of_batch, check_summed_loss
from manyhands.trainer.options.overrides import ResumeOverrides
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.preparation import prepare_as
from manyhands.trainer.record_privacy import record_privacy
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from manyhands.plugins.tabular.task import TableFiles


class SiteTask:
    """Loads the data at once, so that a mistake shows before the site connects. For ``part``, see `SiteOptions`."""

    def __init__(self, site: str, given: Task | str, *, part: bool, data_dir: Path | None) -> None:
        self._site, self._given, self._part, self._data_dir = site, given, part, data_dir
        self._task: Task | None = None
        self._opened: tuple[dict[str, str], TableFiles] | None = None
        if isinstance(given, str) and is_table(given) and not part:
            self._table({})
        else:
            self._task = self._own(load_task(given, data_dir) if isinstance(given, str) else given)

    def offer(self, terms: Terms) -> Offer:
        """The answer to a survey."""
        if self._task:
            return {"summary": None, "schema": self._task.schema.digest if self._task.schema else ""}
        if (table := self._table(terms["table"])).given:
            return {"summary": None, "schema": table.given.digest}
        return {"summary": dict(table.summary()), "schema": ""}

    def unasked_words(self, terms: Terms, offer: Offer) -> list[str]:
        """The columns whose words are in an `offer`, although the site has not named them."""
        if not offer["summary"]:
            return []
        return self._table(terms["table"]).unasked_words(cast(TableSummary, offer["summary"]))

    def _table(self, options: dict[str, str]) -> "TableFiles":
        """The site's files, with the server's options as defaults."""
        from manyhands.plugins.tabular.task import open_table

        if not self._opened or self._opened[0] != options:
            self._opened = None  # frees its memory first
            self._opened = options, open_table(str(self._given), options)
        return self._opened[1]

    def _for_job(self, job: Job, *, is_private: bool, holds_out: bool) -> Task:
        if job["before_schemas"] and isinstance(self._given, str) and is_table(self._given):
            from manyhands.plugins.tabular.before_schemas import earlier_task

            return earlier_task(self._given)
        try:
            schema = Schema.from_json(job["schema"]) if job["schema"] else None
        except UserError as error:
            raise BadMessageError(f"its schema is damaged: {error}") from None
        task = self._task or self._of_table(job["table"], schema, is_private=is_private, holds_out=holds_out)
        if schema and schema.format < FORMAT and self._part and is_table(task.name):
            from manyhands.plugins.tabular.task import check_schema, table_task

            check_schema(task.name, schema, "the server's schema")
            task = table_task(task.name, schema)  # it was loaded by today's rules
        if schema and task.schema and task.schema.digest != schema.digest:
            raise Objection(OTHER_SCHEMA)
        return task

    def _of_table(self, options: dict[str, str], schema: Schema | None, *, is_private: bool, holds_out: bool) -> Task:
        from manyhands.plugins.tabular.task import check_schema, open_table

        if schema and schema.format < FORMAT:
            table = open_table(str(self._given), options, rules=schema.format)
        else:
            table = self._table(options)
        self._opened = None  # only the samples are needed from now on
        if schema and not table.given:  # it must not use a column that the site has skipped
            check_schema(str(self._given), schema, "the server's schema")
        if is_private and not (table.given or schema):
            raise Objection(NEEDS_SCHEMA)
        table.holds_out = holds_out
        return table.task(table.given or schema or merge({self._site: table.summary()}))

    def _own(self, task: Task) -> Task:
        if task.acting or not task.has_data:
            raise UserError(f"a site needs data, but {task.name} has none: give it train= and test=")
        return task if self._part else of_client(task, self._site)

    def experiment(self, specification: Specification, job: Job, shared: Shared, account: Account | None) -> Experiment:
        """Raises UserError, which may quote data, if the task does not suit the job."""
        is_private = bool(record_privacy(specification))
        if is_private and job["before_schemas"]:
            raise Objection(NEEDS_SCHEMA)
        # With a split, one record could move others between the training and the test, which ε does not allow for.
        task = self._for_job(job, is_private=is_private, holds_out=not (is_private and shared == "none"))
        task, rank = task.with_classes(job["task"]["classes"]), job["rank"]
        if is_private and not task.has_public_data:
            _check_derives_nothing(task)
        if specification.augment and isinstance(self._given, str):
            task = replace(task, augmentation=load_task(self._given, self._data_dir, augment=True).augmentation)
        of_site = partial(SitesExperiment, rank=rank, account=account)
        kind: Callable[..., Experiment] = Experiment if self._part else of_site
        experiment = prepare_as(kind, specification, task, self._data_dir, trains=False)
        experiment = experiment.with_overrides(ResumeOverrides(generation=job.get("generation", 0)))
        check_summed_loss(experiment)
        check_parts_of_batch(experiment)
        named = with_names(experiment.task, task)
        return experiment if named is experiment.task else replace(experiment, task=named)  # a copy builds models again


def _check_derives_nothing(task: Task) -> None:
    """Raise Objection if the schema or the names of the classes depend on the records, which no noise would hide."""
    if task.encoding and task.encoding.learns_schema:
        raise Objection(NEEDS_SCHEMA)
    if isinstance(task.classes, Guess) and are_names(task.classes):
        raise Objection(f"with DP-SGD, it does not tell which classes its data have: {SAME_CLASSES}")
