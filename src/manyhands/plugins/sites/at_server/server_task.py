"""The task of a server. That of a table is complete only when it has a schema, which may come from the sites."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from manyhands.learner.inspection.model_factory import build
from manyhands.learner.optimizers.torch_optimizer import base_lr, optimizer_for
from manyhands.plugins.sites.checks import check_specification
from manyhands.plugins.sites.experiments import SitesExperiment, without_data
from manyhands.runs.folder import RunFolder
from manyhands.tasks.names import HUB, NO_TABLE, is_table, parse_name
from manyhands.tasks.profile import Traits
from manyhands.tasks.registry import outline_task
from manyhands.tasks.samples.schema import SCHEMA, Column, Schema, stored_schema
from manyhands.tasks.task import Task
from manyhands.trainer.backend import WhenLoaded, as_it_is, backend_of
from manyhands.trainer.checks import checks, equivalence_checks
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.preparation import model_factory_for, with_task_defaults, with_trained_model
from manyhands.trainer.record_privacy import record_privacy
from manyhands.trainer.stored.earlier_runs import generation_of, run_of
from manyhands.utils.errors import UserError


@dataclass(frozen=True, eq=False, kw_only=True)
class TableExperiment(SitesExperiment):
    """A server's experiment for tables. Without a ``given`` schema, its task is a stand-in for the checks."""

    given: Schema | None
    prepare: Callable[[Task], Experiment]

    @property
    def learns_its_schema(self) -> bool:
        """With DP-SGD, the sites refuse to send statistics."""
        return not (self.given or record_privacy(self.specification))

    def with_schema(self, schema: Schema) -> Experiment:
        from manyhands.plugins.tabular.task import task_without_data

        return self.prepare(task_without_data(self.specification.task, schema))

    def as_stored(self, run: RunFolder) -> Experiment:
        """With the schema of a run that has begun. A release without schemas has read the server's own table."""
        from manyhands.plugins.tabular.before_schemas import earlier_task

        if stored := stored_schema(run.read_run()):
            return self.with_schema(stored)
        return self.prepare(earlier_task(self.specification.task))


def server_experiment(
    specification: Specification, task: Task | None, when_loaded: WhenLoaded = as_it_is
) -> Experiment:
    """The server's experiment, after all checks. The table that the specification names is not read."""
    name = specification.task
    if task or not is_table(name):
        return _prepare(specification, when_loaded(task or outline_task(name)))
    from manyhands.plugins.tabular.task import given_schema, options_of_files, task_without_data

    if parse_name(name)[0] == HUB + NO_TABLE and (options := options_of_files(name)):
        chosen = " and ".join(options)
        raise UserError(f"only a site can choose {chosen}: move that from the server's --task to each join")
    given = given_schema(name)
    if not given and specification.pretrained:  # its weights mean something only with its own schema
        run = run_of(Path(specification.pretrained))
        given = Schema.read(run.path) if run and (run.path / SCHEMA).exists() else outline_task(name).schema
    stand_in = Schema(
        target=Column(name="target", type="category", categories=("a", "b"), shares={"a": 0.5, "b": 0.5}),
        inputs=(Column(name="input"),),
    )
    checked = _prepare(specification, task_without_data(name, given or stand_in))
    return TableExperiment(checked.specification, checked.task, given=given, prepare=partial(_prepare, specification))


def _prepare(specification: Specification, given: Task) -> Experiment:
    """The experiment of a server, which never looks at data. The checks that need samples are the sites'."""
    check_specification(specification)
    equivalence_checks.check_own_update(specification, given)
    equivalence_checks.check_loss_mean(specification)
    task = with_trained_model(model_factory_for(specification, without_data(given)), specification)
    lr = base_lr(optimizer_for(task, build(task))) if callable(task.optimizer) else None
    task = replace(task, traits=Traits(lr=lr))
    specification = replace(with_task_defaults(specification, task), evaluate_untrained=True)
    experiment = SitesExperiment(specification, task, clients=given.clients)
    experiment = experiment.in_generation(generation_of(specification, task))
    checks.check_server(experiment)
    backend_of(specification.cluster).check(experiment)
    return experiment
