"""Checks that the parts of an experiment work together, before anything is written. All of them raise UserError."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from manyhands.learner.inspection.profiling import try_model
from manyhands.learner.known_layers import is_known, is_ordinary
from manyhands.learner.lightning import trainer_of
from manyhands.learner.loss import CrossEntropy
from manyhands.learner.optimizers.torch_optimizer import TorchOptimizer
from manyhands.learner.parallel.share_trial import try_own_shares
from manyhands.learner.parallel.traced_plan import TracedParallelPlan
from manyhands.learner.parallel.traced_stage import try_pipeline
from manyhands.nodes.faults import LabelFlip
from manyhands.nodes.layout import NORMS
from manyhands.optim.optimizers import FromTask
from manyhands.strategies.base import DividedModel
from manyhands.strategies.federated import Federated
from manyhands.strategies.helpers.pipeline_timeline import check_schedule
from manyhands.strategies.helpers.subclasses import algorithm_of
from manyhands.tasks.keras_models import AdaptedModel
from manyhands.tasks.metrics import require_direction
from manyhands.tasks.partition import Iid
from manyhands.tasks.samples.augmentation import Augmentation
from manyhands.tasks.samples.batches import leaves
from manyhands.tasks.task import Guess, Task
from manyhands.trainer.choices.kernel_choice import kernels_for
from manyhands.trainer.choices.precision_choice import check_loss_scaling
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.record_privacy import check_record_privacy
from manyhands.updates.privacy import NoPrivacy
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import statistics_of
from manyhands.utils.user_code.own_code import blaming

_OTHER_SCALE = 100
"""a factor that no random change of inputs reaches, unlike a conversion from or to bytes"""


def check_task(experiment: Experiment) -> None:
    """Options and strategies that do not suit the task, for example because it has no classes or no dataset."""
    spec, task = experiment.specification, experiment.task
    if task.acting:
        _check_acting(spec, task)
    elif algorithm_of(spec.strategy):
        raise UserError(
            f"{spec.strategy.name} learns from actions: use it with a task that has an environment, such as "
            "--task cartpole/mlp"
        )
    spec.strategy.check_task(task)
    _check_keras(experiment)
    _check_augmentation(task)
    if spec.lora and experiment.mesh.tensor > 1:
        raise UserError("tensor parallelism cannot split layers that have the adapters of --lora: use zero or pipeline")
    can_be_exact = spec.nodes == 1 or spec.strategy.averages_gradients or traits_of(spec.strategy).adds_mean
    if spec.lora and spec.lora.exact and not can_be_exact:
        raise UserError(
            "--lora exact=true needs gradients that workers average, or a server that adds the mean change of its "
            "clients: use all-reduce, or fedavg, fedprox or moon with --strategy.aggregation mean or uniform, without "
            "--strategy.privacy and --strategy.secure"
        )
    task.metrics[0].check_target(spec.until, "--until")
    if spec.loss != CrossEntropy() and (task.loss is not None or (task.traits and task.traits.own_loss)):
        raise UserError(f"{task.name} has a loss of its own: remove the options that begin with --loss")
    if task.classes:
        return
    lack, advice = (
        f"{task.name} has none",
        "use iid. If its targets are class numbers from 0 or other labels, give the task classes=",
    )
    if task.coding.is_multi_label:
        lack = f"a sample of {task.name} can have several labels"
        advice = "use iid, or give the task groups= and use the partition groups"
    if spec.partition.assigning.by_class:
        raise UserError(f"partition '{spec.partition}' divides classes, but {lack}: {advice}")
    if any(isinstance(fault, LabelFlip) for fault in spec.faults):
        raise UserError(f"label-flip changes classes, but {lack}")


def _divides_model(spec: Specification) -> bool:
    return isinstance(spec.strategy, DividedModel) or bool(spec.mesh and spec.mesh.of(spec.size).holders > 1)


def _check_keras(experiment: Experiment) -> None:
    """Strategies and optimizers that a Keras model cannot have."""
    spec, model = experiment.specification, experiment.architecture.meta_module
    if not isinstance(model, AdaptedModel):
        return
    if _divides_model(spec):
        advice = "use a strategy that keeps it whole, such as all-reduce, without --mesh"
        raise UserError(f"workers cannot divide a Keras model: {advice}")
    if model.has_constraints and not isinstance(spec.chosen_optimizer, FromTask):
        raise UserError("only the compiled optimizer applies the constraints of a Keras model: use --optimizer torch")


def _check_augmentation(task: Task) -> None:
    """An augmentation of the user that does not take a batch of inputs, or returns them on another scale."""
    if task.augmentation is None or isinstance(task.augmentation, Augmentation):
        return
    rule = "augmentation= must take a batch of inputs, without the targets, and return a changed one"
    with blaming(rule):
        inputs = task.unpack(task.train.example(2), torch.Generator().manual_seed(0))[0]
    if not isinstance(inputs, Tensor):
        raise UserError(rule)
    before, after = (float(batch.float().abs().max()) for batch in (task.example(2)[0], inputs))
    if 0 < _OTHER_SCALE * min(before, after) < max(before, after):
        raise UserError(
            f"augmentation= turns inputs of up to {before:.3g} into inputs of up to {after:.3g}, but the test data "
            "keep their scale: return the scale that it gets"
        )


def check_compared(runs: Sequence[tuple[Specification, Task]]) -> None:
    """Runs of a study, each with its task, that differ in an option which the task overrides."""
    always_augmented = {task.name for run, task in runs if task.augmentation and not run.augment}
    if name := next((task.name for run, task in runs if run.augment and task.name in always_augmented), None):
        raise UserError(
            f"the runs differ in --augment, but all of them would use the augmentation of {name}: compare this task "
            "with one that has no augmentation="
        )


def _check_acting(spec: Specification, task: Task) -> None:
    """Options and strategies that need a dataset, or another model than one that chooses actions."""
    if _divides_model(spec):
        raise UserError(
            f"the workers of {task.name} need the whole model to choose their actions: use a strategy that does not "
            "divide it, such as all-reduce, without --mesh"
        )
    if traits_of(spec.strategy).needs_last_layer:
        raise UserError(
            f"{spec.strategy.name} needs a model with one last layer, but models for {task.name} have two, for the "
            "actions and for the value of a state: use fedavg"
        )
    own_data = f"a dataset, but the workers of {task.name} make their own data"
    if spec.evaluate_train:
        raise UserError(f"--evaluate-train needs {own_data}: remove it")
    if spec.samples:
        raise UserError(f"--samples shortens {own_data}: remove it")
    if spec.partition != Iid():
        raise UserError(f"partition '{spec.partition}' divides {own_data}: remove --partition")


def check_strategy(experiment: Experiment) -> None:
    """A strategy, optimizer, partition or kernels that do not work with the model or the data."""
    spec, task = experiment.specification, experiment.task
    if spec.partition.skews:
        spec.partition.check_inputs(task.train.first(1).in_memory.inputs)
    strategy, optimizer = spec.strategy, spec.chosen_optimizer
    strategy.check_model(experiment.layout)
    check_record_privacy(experiment)
    _check_own_optimizer(experiment)
    _check_validation(experiment)
    _check_messages(experiment)
    if traits_of(strategy).sharded and not optimizer.elementwise:
        needs = "norms of whole layers" if optimizer.layerwise else "the norm of the whole gradient to clip it"
        raise UserError(
            f"{optimizer.name} needs {needs}, but each server has only a part of it: use --strategy.servers 1"
        )
    check_parallel_plan(experiment)
    check_loss_scaling(experiment)
    if spec.kernels in ("native", "winograd", "dense", "channels-last"):
        kernels_for(experiment)


def check_schema_is_public(experiment: Experiment) -> None:
    """Raise UserError if a private run would save exact statistics with its model. A run that has begun may go on."""
    strategy = experiment.specification.strategy
    is_private = isinstance(strategy, Federated) and strategy.privacy != NoPrivacy()
    if is_private and experiment.has_secret_noise and experiment.learns_its_schema:
        raise UserError(
            "with --strategy.privacy, the model would still reveal the exact means and categories of your table: write "
            "a schema from public knowledge, like examples/patients-schema.json, and give it to the task as schema="
        )


def check_server(experiment: Experiment) -> None:
    """Run the checks that need no samples, for the server of sites."""
    spec, task = experiment.specification, experiment.task
    spec.strategy.check_task(task)
    check_record_privacy(experiment)
    if not experiment.layout.buffers or is_ordinary(experiment.architecture.meta_module):
        spec.strategy.check_model(experiment.layout)  # otherwise, only a trial shows which buffers are statistics
    if spec.keep == "best" and spec.strategy.personal(experiment.layout) is not None:
        raise UserError(f"with {spec.strategy.name}, sites keep only their newest own weights: remove --keep best")
    if spec.evaluate_train:
        raise UserError("sites evaluate only their test and validation samples: remove --evaluate-train")
    if not isinstance(task.metrics, Guess):
        if spec.may_stop_early or spec.keep == "best":
            require_direction(task.metrics[0])
        task.metrics[0].check_target(spec.until, "--until")
    if isinstance(spec.chosen_optimizer, FromTask) and not callable(task.optimizer):
        _check_own_optimizer(experiment)


def _check_own_optimizer(experiment: Experiment) -> None:
    """An optimizer of torch, if nodes do not step with whole parameters, or must know how far a step goes."""
    spec, task = experiment.specification, experiment.task
    if not isinstance(spec.chosen_optimizer, FromTask):
        return
    name, instead = spec.strategy.name, "use a built-in one, such as --optimizer sgd or adamw, with --schedule"
    if not callable(task.optimizer):
        raise UserError(f"--optimizer torch is the optimizer of the task, but {task.name} has none: {instead}")
    if experiment.placement.divided or traits_of(spec.strategy).sharded:
        divider = "--mesh" if spec.mesh and experiment.mesh.holders > 1 else name
        raise UserError(f"the optimizer of {task.name} needs the whole model, but {divider} divides it here: {instead}")
    optimizer = experiment.optimizer
    assert isinstance(optimizer, TorchOptimizer)
    if spec.strategy.divides_by_lr and task.scheduler and not optimizer.flat.scheduled.by_epoch:
        raise UserError(
            f"{name} divides steps by their learning rate, but the scheduler of {task.name} changes it after each "
            f'step: give the task scheduler_interval="epoch", or {instead}'
        )
    if spec.strategy.divides_by_lr and not optimizer.has_one_rate:
        raise UserError(
            f"{name} divides steps by their learning rate, but the groups in the optimizer of {task.name} have "
            f"different ones: {instead}"
        )
    if experiment.follows and spec.strategy.evaluates_while_training:
        raise UserError(
            f"ReduceLROnPlateau needs workers that wait for each evaluation, unlike those of {name}: {instead}"
        )


def _check_validation(experiment: Experiment) -> None:
    """Options that need validation data."""
    spec, task = experiment.specification, experiment.task
    needs = {"--patience": spec.patience, "--keep best": spec.keep == "best", "ReduceLROnPlateau": experiment.follows}
    if task.validation is None and (option := next((option for option, given in needs.items() if given), None)):
        raise UserError(f"{option} needs validation data: add --validation 0.1, or give the task validation=")
    if spec.may_stop_early or spec.keep == "best":
        require_direction(task.metrics[0])
    if experiment.follows == "min" and task.traits and not task.traits.has_test_loss:
        raise UserError("ReduceLROnPlateau with mode='min' follows the validation loss: let test_step return one")


def _check_messages(experiment: Experiment) -> None:
    """Batches or statistics that the strategy could not send."""
    spec, task = experiment.specification, experiment.task
    if traits_of(spec.strategy).pools_data and not task.acting:
        parts = [leaf for _, leaf in leaves(task.example(2))]
        if not all(isinstance(part, Tensor) and part.shape[:1] == (2,) for part in parts):
            raise UserError(
                f"{spec.strategy.name} cuts batches and sends them, so they must be tensors with one row for "
                "each sample: use all-reduce"
            )
    averages = spec.nodes > 1 and not spec.strategy.averages_gradients
    infinite = [one for one in task.profile.state.infinite if task.profile.state.changes[one]] if task.profile else []
    if averages and infinite:
        raise UserError(
            f"workers cannot average the changes of the buffer '{infinite[0]}', because it starts "
            "with an infinite value: start with a large number instead"
        )


def check_parallel_plan(experiment: Experiment) -> None:
    """Workers that cannot hold a part of the model each, or a wrong schedule of your own."""
    spec, divided = experiment.specification, experiment.placement.divided
    if divided and traits_of(divided).divided_axis == "pipeline":
        most = divided.micro_batches * experiment.placement.accumulated
        copies = experiment.mesh.copies if experiment.total_batch else 1
        for parts in {min(max(1, samples // copies), most) for samples in experiment.drawn}:
            check_schedule(divided.schedule, experiment.mesh.pipeline, parts)
    if not (parallel_plan := experiment.placement.parallel_plan):
        return
    parallel_plan.check(spec.chosen_optimizer, spec.strategy.compression)
    if experiment.mesh.tensor > 1 and not experiment.architecture.dry:
        try_own_shares(experiment.task, parallel_plan.skeleton, experiment.mesh.tensor)
    if divided and divided.micro_batches * experiment.placement.accumulated > spec.accumulate:
        _check_micro_batches(parallel_plan.skeleton)
    traits, traced = experiment.task.traits, isinstance(parallel_plan, TracedParallelPlan)
    if traits and (traits.touches_gradients or trainer_of(parallel_plan.skeleton)):
        what = "calls zero_grad or backward itself" if traits.touches_gradients else "is that of a LightningModule"
        raise UserError(f"the step of {experiment.task.name} {what}, so it needs the whole model: use all-reduce")
    if traits is None or (traits.known and not traced):
        return
    route = experiment.architecture.tracer.route
    lost = [*route.assigned, *route.changed] if traced or parallel_plan.shared_by > 1 else list(route.assigned)
    if lost:
        raise UserError(
            f"the model changes its parameter '{lost[0]}' itself, which workers that divide it would lose: "
            "use all-reduce"
        )
    if (
        isinstance(parallel_plan, TracedParallelPlan)
        and parallel_plan.mesh.pipeline * parallel_plan.chunks > 1
        and not parallel_plan.tracer.dry
    ):
        try_pipeline(parallel_plan, traits)


def _check_micro_batches(model: nn.Module) -> None:
    """Statistics that would change several times per batch. For torch's norms, that is usual in a pipeline."""
    for layer, name, _ in statistics_of(model):
        if not (isinstance(layer, NORMS) or is_known(type(layer))):
            raise UserError(
                f"the model changes its buffer '{name}' in each forward pass, and a pipeline has one for each "
                "micro-batch: use zero, or pipeline with --strategy.micro-batches 1 and --accumulate"
            )


def check_batches(experiment: Experiment) -> None:
    """Batches of one sample if the model needs more, as with batch norm."""
    if 1 not in experiment.batch_sizes:
        return
    try:
        try_model(experiment.task, 1)
    except UserError as error:
        option = experiment.specification.batch_option
        advice = f"change {option} or --samples, or add --drop-last"
        if experiment.specification.batch_size == 1:
            advice = f"use a larger {option}"
        raise UserError(f"{error}. Some batches have a single sample: {advice}") from None
