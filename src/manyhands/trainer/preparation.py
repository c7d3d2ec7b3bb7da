"""From a specification and a task to an experiment: the data that it uses, its model, and the task's defaults."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from typing import Literal, NamedTuple

import torch

from manyhands.learner.inspection.model_factory import ModelFactory, made_once, model_factory_of
from manyhands.learner.inspection.models import structure
from manyhands.learner.inspection.profiling import profile_task
from manyhands.learner.parallel.recomputation import blocks_to_recompute
from manyhands.learner.reader import holds_open_files
from manyhands.nodes.faults import Crash, LabelFlip
from manyhands.optim.optimizers import FromTask
from manyhands.strategies.auto import AutoStrategy
from manyhands.strategies.base import DividedModel
from manyhands.strategies.helpers.subclasses import algorithm_of
from manyhands.tasks.own_parts import parts_with_code
from manyhands.tasks.partition import Groups, Iid
from manyhands.tasks.recipes import recipe_of
from manyhands.tasks.registry import load_task, with_usual_augmentation
from manyhands.tasks.samples.sources import Items, is_read_lazily
from manyhands.tasks.task import Metric, Task, learning_by
from manyhands.trainer.backend import WhenLoaded, as_it_is, backend_of
from manyhands.trainer.checks import checks, equivalence_checks
from manyhands.trainer.checks.own_strategy import runs_own_code
from manyhands.trainer.choices.strategy_choice import with_chosen_strategy
from manyhands.trainer.choices.target_metric import with_metric_for
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.loss_parts import check_parts_of_batch
from manyhands.trainer.options.overrides import ResumeOverrides
from manyhands.trainer.options.specification import QUICKLY_TESTED, Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.placement import holds_shares
from manyhands.trainer.record_privacy import record_privacy
from manyhands.trainer.split import with_classes_of_data
from manyhands.trainer.stored.earlier_runs import generation_of
from manyhands.trainer.stored.pretrained import with_pretrained_weights
from manyhands.utils.errors import UserError
from manyhands.utils.machine.capacity import check_processes
from manyhands.utils.machine.machine_memory import check_memory
from manyhands.utils.pytorch.defaults import plain_modes
from manyhands.utils.pytorch.device import read_device
from manyhands.utils.pytorch.paging import check_scratch_space, is_paging, paged
from manyhands.utils.user_code.own_files import use_folders_of

TABLE_DEFAULTS = "manyhands.plugins.tabular.defaults:with_table_defaults"


def prepare(
    specification: Specification,
    task: Task | None = None,
    data_dir: Path | None = None,
    *,
    when_loaded: WhenLoaded = as_it_is,
) -> Experiment:
    """Load and split the data; raises UserError if the specification is impossible, before anything is written."""
    experiment = backend_of(specification.cluster).experiment_without_data(specification, task, when_loaded)
    if experiment is None:
        experiment = prepare_as(Experiment, specification, task, data_dir, when_loaded=when_loaded)
    _check_memory(experiment)
    return experiment


@plain_modes()
def prepare_as[E: Experiment](
    kind: Callable[..., E],
    specification: Specification,
    task: Task | None,
    data_dir: Path | None,
    *,
    trains: bool = True,
    is_dry_run: bool = False,
    when_loaded: WhenLoaded = as_it_is,
) -> E:
    """An experiment of some kind, after all checks.

    If it never ``trains``, its batches are not checked. The model of a dry run needs no values.
    """
    backend = backend_of(specification.cluster)
    check_machine(specification)  # first, because loading may take long
    task = when_loaded(task or load_task(specification.task, data_dir, augment=specification.augment))
    if not task.has_data:
        raise UserError(f"{task.name} has no data, which only --cluster sites can do without: give it train= and test=")
    if isinstance(specification.strategy, AutoStrategy):
        return with_chosen_strategy(
            specification, lambda run: prepare_as(kind, run, task, data_dir, trains=trains, is_dry_run=is_dry_run)
        )
    use_folders_of(specification, *parts_with_code(task).values())
    task = _with_data(task, specification)
    equivalence_checks.check_own_update(specification, task)
    equivalence_checks.check_loss_mean(specification)

    with paged(holds_shares(specification) and not is_dry_run):
        factory = model_factory_for(specification, task)
        if is_paging():
            check_scratch_space(factory.outline, specification.nodes, has_adapters=specification.lora is not None)
        task = _profiled(factory, specification, predicts=is_dry_run)
        experiment = _checked(kind, specification, task, trains)
    backend.check(experiment)
    return experiment


def check_machine(specification: Specification) -> None:
    """Raise UserError if this machine cannot start the processes of a run, or lacks its device."""
    if backend_of(specification.cluster).starts_processes:
        check_processes(specification.nodes)
    if specification.device != "auto":
        read_device(specification.device)


class _ProfiledTask(NamedTuple):
    task: Task
    only_seed: int | None
    """the seed for which its model was loaded; None if it works for all"""
    view: str
    """the `_view_of_model` for which it was made"""


class Preparations:
    """Prepares runs of a task that are to be compared. They share its profile, which can take longer than a short run.

    Their early evaluations are dense. ``keeps_loaded``: whether to keep a model that loads its weights, which then stay
    in memory. Otherwise each run loads and profiles such a model again. ``predicts``: whether no run will train.
    """

    def __init__(self, task: Task, *, keeps_loaded: bool = True, predicts: bool = False) -> None:
        self.task, self._keeps_loaded, self._predicts = task, keeps_loaded, predicts
        self._known: dict[tuple[object, ...], _ProfiledTask] = {}
        """by the options on which a profile depends"""

    def prepare(self, specification: Specification) -> Experiment:
        """The experiment of one run. Raises UserError if the specification is impossible."""
        experiment = backend_of(specification.cluster).experiment_without_data(specification, self.task, as_it_is)
        if experiment is None:
            compared = partial(Experiment, beginning=ResumeOverrides(dense_evaluation=True))
            experiment = self.prepare_as(compared, specification)
        _check_memory(experiment)
        return experiment

    @plain_modes()
    def prepare_as[E: Experiment](self, kind: Callable[..., E], run: Specification, *, is_dry_run: bool = False) -> E:
        """An experiment of some kind, such as that of a dry run, for a task that this machine can train."""
        if isinstance(run.strategy, AutoStrategy):
            return with_chosen_strategy(run, partial(self.prepare_as, kind, is_dry_run=is_dry_run))
        if holds_shares(run) or not self.task.has_data or self.task.acting:
            return prepare_as(kind, run, self.task, None, is_dry_run=is_dry_run)
        check_machine(run)
        use_folders_of(run, *parts_with_code(self.task).values())
        equivalence_checks.check_own_update(run, self.task)
        equivalence_checks.check_loss_mean(run)
        experiment = _checked(kind, run, self._profiled_task(run), trains=True)
        backend_of(run.cluster).check(experiment)
        return experiment

    def _profiled_task(self, run: Specification) -> Task:
        data = run.samples, run.test_samples, run.validation, run.augment, run.partition.assigning.by_class
        adapters = run.lora and (run.lora, run.strategy.averages_gradients)
        batches = run.batch_size, bool(run.total_batch), run.loss_mean
        key = *data, *batches, adapters, run.pretrained, backend_of(run.cluster).starts_processes
        known, view = self._known.get(key), _view_of_model(run)
        suits_strategy = known and (known.view == view or not known.task.wrapper_prefix)
        if known and suits_strategy and known.only_seed in (None, run.seed):
            return known.task
        factory = model_factory_for(run, _with_data(self.task, run))
        if self._predicts and factory.loads:  # a prediction may have many batch sizes, and each would keep a model
            self._known.clear()
        task = _profiled(factory, run, predicts=self._predicts)
        if self._keeps_loaded or not factory.loads:
            self._known[key] = _ProfiledTask(task, run.seed if factory.loads else None, view)
        return task


def _view_of_model(specification: Specification) -> Literal["parts", "own", "built in"]:
    """Return who gets the model: workers that cut it into parts, a strategy of your own, or a built-in one."""
    strategy, mesh = specification.strategy, specification.mesh
    if traits_of(strategy).divided_axis or (mesh and mesh.holders > 1):
        return "parts"
    return "own" if runs_own_code(strategy) else "built in"


def model_factory_for(specification: Specification, task: Task) -> ModelFactory:
    """Return the factory of a run. Its models keep their wrappers for your code, unless they are cut into parts."""
    view = _view_of_model(specification)
    if view == "parts":
        task = replace(task, shows_wrappers=False)
    return model_factory_of(task, has_own_strategy=view == "own")


def _profiled(factory: ModelFactory, specification: Specification, *, predicts: bool) -> Task:
    """The task with what its model shows. `Preparations` lists the options on which that depends."""
    task = profile_task(
        with_trained_model(factory, specification), factory, batch_size=specification.batch_size, predicts=predicts
    )
    task = with_classes_of_data(task, specification, factory.task.classes)
    weighs_losses = specification.loss_mean == "global" or specification.total_batch
    return equivalence_checks.with_loss_weights(task) if weighs_losses else task


def _checked[E: Experiment](kind: Callable[..., E], specification: Specification, task: Task, trains: bool) -> E:
    """The experiment of a profiled task."""
    task = with_metric_for(specification.until if task.study_target is None else task.study_target, task)
    specification = with_task_defaults(specification, task)
    task = replace(task, notes=(*task.notes, *_notes(specification, task)))
    if len(task.test) <= QUICKLY_TESTED or any(isinstance(fault, Crash) for fault in specification.faults):
        specification = replace(specification, evaluate_untrained=True)  # so there is a checkpoint from the start
    experiment = kind(specification, task).in_generation(generation_of(specification, task))
    checks.check_task(experiment)
    members = experiment.members  # they need the split of the samples, whose errors come first
    equivalence_checks.check_sampling(experiment)
    equivalence_checks.check_synced_norms(experiment)
    checks.check_strategy(experiment)
    members.check()
    if trains:
        check_parts_of_batch(experiment)
    if trains and not experiment.synced_norms:
        checks.check_batches(experiment)
    return experiment


def _with_data(task: Task, specification: Specification) -> Task:
    """The task with the samples that the run uses."""
    if task.acting:
        if specification.validation:
            raise UserError(f"--validation splits a dataset, but the workers of {task.name} make their own data")
        if algorithm := algorithm_of(specification.strategy, task):
            task = learning_by(task, algorithm)
    task = task.without_streams(specification.samples, specification.test_samples)
    if (samples := specification.samples) and not task.acting:
        if samples > len(task.train):
            raise UserError(f"--samples {samples} is more than the {len(task.train)} training samples of {task.name}")
        task = task.subset(samples)
    if samples := specification.test_samples:
        if samples > len(task.test):
            raise UserError(f"--test-samples {samples} is more than the {len(task.test)} test samples of {task.name}")
        task = task.test_subset(samples)
    if specification.validation and task.validation is not None:
        raise UserError(f"{task.name} has validation data already: remove --validation")
    if specification.validation:
        task = task.with_validation(specification.validation)
    if specification.total_batch and isinstance(task.train, Items):
        task = replace(task, train=replace(task.train, seeds_each=True))
    task = _augmented(task, specification)
    return _for_other_processes(task) if backend_of(specification.cluster).starts_processes else task


def _augmented(task: Task, specification: Specification) -> Task:
    """The task with the augmentation that the run asks for. A task that was loaded by its name has it already."""
    if not specification.augment or task.augmentation:
        return task
    try:
        return with_usual_augmentation(task)
    except UserError:
        recipe = recipe_of(specification.task)
        if recipe and recipe.augment:  # it is only the default of the task that this one replaces
            return task
        raise


def _for_other_processes(task: Task) -> Task:
    """The task without the open files of its Datasets, which cannot be sent."""
    for part in (task.train, task.validation, task.test):
        if isinstance(part, Items):
            part.example(2)  # it may open its files only now
    return task.without_open_files(partial(holds_open_files, when_sent=True))


def with_trained_model(factory: ModelFactory, specification: Specification) -> Task:
    """The task with the model that the run trains: pretrained or with LoRA adapters, if the run asks for that."""
    task = factory.task
    if specification.pretrained:
        task = with_pretrained_weights(factory, Path(specification.pretrained))
    if specification.lora:
        task = specification.lora.adapt(task, exact=specification.strategy.averages_gradients)
    return made_once(task, specification.seed) if factory.loads else task


def with_task_defaults(specification: Specification, task: Task) -> Specification:
    """The specification with the defaults that the task has."""
    if hasattr(task.original_model, "schema"):  # the built-in models of tables have one
        specification = resolve_name(TABLE_DEFAULTS)(specification, task)
    optimizer = specification.optimizer or (FromTask() if callable(task.optimizer) else task.optimizer)
    lr = specification.lr or None
    if not lr and task.traits and isinstance(optimizer, FromTask):
        lr = task.traits.lr
    partition, strategy = specification.partition, specification.strategy
    if task.clients and isinstance(partition, Iid) and specification.size > 1 and not traits_of(strategy).pools_data:
        partition = Groups()
        has_whole_models = not (isinstance(strategy, DividedModel) or specification.mesh)
        clients = len(task.clients)
        if has_whole_models and specification.size > clients:
            if specification.size != specification.cluster.default_workers:
                raise UserError(f"{task.name} has {clients} clients, not {specification.size}: use --workers {clients}")
            specification = replace(specification, workers=clients)
    return replace(specification, task=task.name, optimizer=optimizer, lr=lr, partition=partition).resolved()


def _notes(specification: Specification, task: Task) -> Iterator[str]:
    """What else the run does differently from the user's own loop."""
    batch = specification.total_batch or specification.batch_size
    if task.loader and (replaced := task.loader.replaced(batch, specification.batch_option)):
        yield replaced
    if task.encoding and (privacy := record_privacy(specification)) and (rows := task.encoding.rows_of_a_person) > 1:
        weaker = f"a person with {rows:,} rows has only ε = {rows * privacy.epsilon:g}, and a larger δ"
        yield f"ε = {privacy.epsilon:g} protects each row, not each person: {weaker}"
    if callable(task.optimizer) and not isinstance(specification.optimizer, FromTask):
        unused = "optimizer and scheduler" if task.scheduler else "optimizer"
        yield f"the run uses --optimizer {specification.optimizer} instead of the task's {unused} (--optimizer torch)"
    if 1 < specification.size < len(task.clients):
        yield f"{specification.size} workers share the {len(task.clients)} clients: use --workers {len(task.clients)}"
    if isinstance(first := task.metrics[0], Metric) and not first.has_direction:
        yield f"reports assume that a higher '{first.name}' is better; if not, write Metric(…, higher_is_better=False)"
    axis = traits_of(specification.strategy).divided_axis
    splits = axis == "tensor" or (specification.mesh and specification.mesh.tensor > 1)
    if specification.recompute == "full" and not splits and not blocks_to_recompute(structure(task)):
        yield "--recompute full saves nothing, because the model has no list of blocks with several layers each"
    if task.profile and specification.cluster.clock == "simulated" and (why := task.profile.passes.typical.uncounted):
        yield f"the simulated time is too low, because some operations cannot be counted: {why}"
    if specification.readers and not is_read_lazily(task.train):
        yield "--readers changes nothing, because the training samples are tensors in memory"
    flips = any(isinstance(fault, LabelFlip) for fault in specification.faults)
    if isinstance(task.train, Items) and (specification.partition.skews or flips):
        yield "the run changes samples of the Dataset, so it reads them once and keeps them in memory"


def _check_memory(experiment: Experiment) -> None:
    """Raise UserError if the weights and a gradient alone need more memory than this machine has."""
    layout, specification = experiment.layout, experiment.specification
    numbers = layout.parameters + layout.buffers + layout.frozen
    starts_processes = backend_of(specification.cluster).starts_processes
    copies: float = specification.nodes if starts_processes else 1
    if holds_shares(specification):
        if specification.device != "cpu" and torch.accelerator.is_available():
            return  # the shares are in the memory of GPUs
        copies = 1 if experiment.placement.one_at_a_time else experiment.mesh.copies
        if not starts_processes:
            copies /= specification.size
    purpose = f"{experiment.task.name} has {numbers:,} weights. Training needs at least"
    check_memory(4 * (2 * numbers - layout.frozen) * copies, purpose, "model")
