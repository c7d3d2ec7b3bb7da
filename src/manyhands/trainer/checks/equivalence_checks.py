"""Checks that a run trains as the user's own loop does. If it cannot, the run is refused or gets a warning."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

import numpy as np
import torch
from torch.nn.modules.batchnorm import _BatchNorm

from manyhands.learner.optimizers.scheduler import rate_of
from manyhands.learner.optimizers.torch_optimizer import TorchOptimizer
from manyhands.optim.optimizers import FromTask
from manyhands.strategies import AllReduce
from manyhands.strategies.base import DividedModel
from manyhands.strategies.fedsgd import FedSGD
from manyhands.strategies.parameter_server import ParameterServer
from manyhands.tasks.profile import Feature
from manyhands.tasks.sampler import Batch
from manyhands.tasks.samples.batches import is_flat
from manyhands.tasks.task import Task
from manyhands.trainer.checks import last_batch
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.record_privacy import record_privacy
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.split import why_own_batches
from manyhands.updates.aggregation import Mean, UniformMean
from manyhands.updates.privacy import NoPrivacy
from manyhands.utils.errors import RunError, UserError

UNEVEN = 1.5
"""the ratio of the weights of two workers' losses from which a mean of their means gets a warning"""
COMPARED_WORKERS, COMPARED_STEPS = 4, 8
"""whose batches are weighed for it; only a quarter of the steps if each needs a forward pass"""
MOST_RATES = 20_000
"""steps of a scheduler that are computed before a run"""


def check_own_update(spec: Specification, task: Task) -> None:
    """Raise UserError if the task or the strategy takes whole steps, and the run needs their gradients."""
    strategy = spec.strategy
    if not (task.update or traits_of(strategy).own_step):
        return
    own = f"update= of {task.name}" if task.update else f"the local step of {strategy.name}"
    if task.update and traits_of(strategy).own_step:
        raise UserError(f"{strategy.name} has its own local step or loss, which would replace {own}: remove one")
    if privacy := record_privacy(spec):
        raise UserError(f"--strategy.privacy {privacy} computes the gradients itself, and so does {own}: remove one")
    if task.acting:
        raise UserError(f"{own} needs a dataset, but the workers of {task.name} make their own data")
    alone = spec.size == 1 and isinstance(strategy, AllReduce)
    if (strategy.sends_gradients or strategy.averages_gradients) and not alone:
        raise UserError(
            f"{strategy.name} exchanges gradients, but {own} takes whole steps: use single, or a strategy that "
            "exchanges weights, such as local-sgd, gossip or fedavg",
            option="--strategy",
        )
    if spec.mesh and spec.mesh.of(spec.size).holders > 1:
        raise UserError(f"{own} needs the whole model at each worker: remove --mesh")
    if spec.accumulate > 1:
        raise UserError(f"{own} takes a step for each batch: replace --accumulate by a larger --batch-size")
    if task.update and callable(task.optimizer) and not isinstance(spec.optimizer, FromTask | None):
        raise UserError(f"{own} is written for the task's optimizer: remove --optimizer {spec.optimizer}")
    if task.update and task.has_data and not (task.step or task.mean) and task.scale_inputs is None:
        batch = task.train.example(2)
        if is_flat(batch) and batch[0].dtype == torch.uint8:
            raise UserError(
                f"the inputs for {own} are uint8: give the task scale_inputs=True to get them from 0 to 1, or "
                "test_step= if your code scales them"
            )


def check_sampling(experiment: Experiment) -> None:
    """Raise UserError if workers would have nothing to draw."""
    spec, sampler_configs = experiment.specification, experiment.sampler_configs
    if spec.drop_last and experiment.task.acting:
        raise UserError(f"--drop-last needs a dataset, but the workers of {experiment.task.name} make their own data")
    _check_total_batch(experiment)
    if not any(one.kept for one in sampler_configs):
        raise UserError(
            f"drop_last leaves no batch of {sampler_configs[0].batch_size} samples, because no worker has more than "
            f"{max(one.length for one in sampler_configs)}: lower {spec.batch_option}"
        )
    loaders = experiment.task.loader.each if experiment.task.loader else ()
    if (privacy := record_privacy(spec)) and any(one.weighted or one.draws != 1 for one in loaders):
        raise UserError(f"--strategy.privacy {privacy} draws all records alike: remove the sampler of the DataLoader")
    for rank, config in enumerate(sampler_configs):
        if config.chances is not None and not config.chances.any():
            raise UserError(f"the sampler gives all samples of worker {rank} the weight 0: remove them from the data")


def _check_total_batch(experiment: Experiment) -> None:
    """Raise UserError if the workers cannot divide the total batch."""
    spec, total = experiment.specification, experiment.specification.total_batch
    if total is None:
        return
    if total < experiment.mesh.copies:
        raise UserError(
            f"--total-batch {total} is too small for {spec.size} workers: use {experiment.mesh.copies} or more"
        )
    if not experiment.total_batch and total % (batches := spec.size * spec.accumulate):
        raise UserError(
            f"{why_own_batches(spec, experiment.task)}, so all workers draw equal batches of their own: make "
            f"--total-batch a multiple of {batches}, such as {batches * spec.batch_size}"
        )


def check_synced_norms(experiment: Experiment) -> None:
    """Raise UserError if the model has SyncBatchNorm, and the workers do not compute each batch together."""
    spec, traits = experiment.specification, experiment.task.traits
    if not experiment.synced_norms:
        return
    layer = f"'{next(iter(experiment.synced_norms))}' is a SyncBatchNorm"
    instead = "or replace it by nn.GroupNorm, or by batch norm for each worker, such as nn.BatchNorm2d"
    if not isinstance(spec.strategy, AllReduce):
        raise UserError(f"{layer}, which {spec.strategy.name} cannot synchronise: use all-reduce, {instead}")
    uneven = (traits and traits.weighs) or min(one.kept for one in experiment.sampler_configs) < spec.samples_per_step
    obstacles = {
        "--mesh": experiment.placement.divided,
        "--accumulate": spec.accumulate > 1 and uneven,
        "--loss-mean global": spec.loss_mean == "global",
        "update=": experiment.task.update,
    }
    if experiment.total_batch and (experiment.has_unequal_parts or (traits and (traits.weighs or traits.sums))):
        raise UserError(
            f"{layer}, which needs equal parts of each --total-batch, with a plain mean as the loss: use a multiple of "
            f"{spec.size} and --drop-last, or --batch-size"
        )
    if option := next((option for option, applies in obstacles.items() if applies), None):
        raise UserError(f"{layer}, which cannot be synchronised here with {option}: remove that, {instead}")


def check_loss_mean(spec: Specification) -> None:
    """Raise UserError if a server could not weigh gradients as ``--loss-mean global`` says."""
    if spec.loss_mean != "global" or not isinstance(strategy := spec.strategy, ParameterServer | FedSGD):
        return
    if strategy.aggregation != (Mean() if isinstance(strategy, FedSGD) else UniformMean()):
        raise UserError(
            f"--loss-mean global weighs the gradients: remove --strategy.aggregation {strategy.aggregation}"
        )
    if isinstance(strategy, FedSGD) and strategy.privacy != NoPrivacy():
        raise UserError("--loss-mean global sends the weight of each loss, which --strategy.privacy cannot protect")


def with_loss_weights(task: Task) -> Task:
    """The task with a loss whose weight is observed in each step, also if profiling has seen no need."""
    if (profile := task.profile) is None or profile.traits.per_sample or profile.traits.sums or task.acting:
        return task
    return replace(task, profile=replace(profile, traits=replace(profile.traits, weighs=True)))


def warnings(runtime: Runtime) -> list[str]:
    """A line for each way in which the run will probably not do what is meant."""
    if not (experiment := runtime.experiment).task.has_data:
        return []
    return [
        *_dropped(experiment),
        *last_batch.warnings(experiment),
        *_unlike_one_worker(experiment),
        *_untracked(experiment),
        *_vanishing_rate(experiment),
        *_uneven_losses(runtime),
    ]


def _unlike_one_worker(experiment: Experiment) -> Iterator[str]:
    """Say why a total batch does not give the weights of one worker, although the strategy would."""
    spec, traits = experiment.specification, experiment.task.traits
    is_exact = spec.strategy.averages_gradients or isinstance(spec.strategy, DividedModel)
    if not (spec.total_batch and is_exact and spec.size > 1 and traits):
        return
    layers = experiment.architecture.meta_module.modules()
    has_batch_norm = any(isinstance(layer, _BatchNorm) and layer.training for layer in layers)
    splits_batches = experiment.mesh.copies > 1 or experiment.mesh.pipeline > 1
    if not experiment.total_batch:
        reason = f"{why_own_batches(spec, experiment.task)}, so each worker draws from its own samples"
    elif has_batch_norm and splits_batches and not experiment.synced_norms:
        reason = "batch norm sees only a part of each batch"
    elif traits.features & {Feature.SEEDED_DROPOUT, Feature.TORCH_RANDOM, Feature.OTHER_RANDOM}:
        reason = "each worker draws its own random numbers in the model, as for dropout"
    else:
        return
    yield f"the weights will differ from those of one worker despite --total-batch: {reason}"


def _untracked(experiment: Experiment) -> Iterator[str]:
    if isinstance(optimizer := experiment.optimizer, TorchOptimizer) and (names := optimizer.flat.untracked):
        shared = "" if experiment.has_own_update else ", and the trial and all simulated workers share it"
        yield f"checkpoints lack {names[0]}{shared}: keep tensors that outlive a step in the optimizer's state"


def _dropped(experiment: Experiment) -> Iterator[str]:
    spec, sampler_configs = experiment.specification, experiment.sampler_configs
    strategy, small = spec.strategy, sum(one.length > 0 == one.kept for one in sampler_configs)
    if (loader := experiment.task.loader) and traits_of(strategy).steps_locally:
        held = [
            places for places, one in zip(experiment.split.train, sampler_configs, strict=True) if not one.drops_last
        ]
        if spared := sum(loader.sampler_config(places).drops_last for places in held if len(places)):
            yield f"{spared} of the {spec.size} workers have less than a batch, and train on it despite drop_last"
    if small and traits_of(strategy).steps_locally:
        passes = strategy.unit == "round" and not getattr(strategy, "local_steps", 0)
        result = "drop_last leaves them no step" if passes else "they train on smaller ones despite drop_last"
        yield f"{small} of the {spec.size} workers have less than a batch, so {result}: lower {spec.batch_option}"


def _vanishing_rate(experiment: Experiment) -> Iterator[str]:
    """Compares the rates in the first epoch, or the first half of a single one, with those that follow."""
    plan, optimizer, unit = experiment.plan, experiment.optimizer, experiment.specification.strategy.unit
    scheduled = None
    if isinstance(optimizer, TorchOptimizer) and experiment.task.scheduler:
        scheduled = optimizer.flat.scheduled
    if scheduled:
        steps = scheduled.steps
    elif unit == "epoch":
        steps = min(100, plan.steps_per_epoch)
    else:
        steps = 1
    first, rates = min(steps, plan.total * steps // 2, MOST_RATES // 2), []
    with suppress(RunError):  # the run reports this when it gets there
        for step in range(2 * first):
            rates.append(plan.lr_at(step / steps / plan.total) * (rate_of(scheduled.at(step)) if scheduled else 1.0))
    if len(rates) <= first or not (peak := max(rates[:first])):
        return
    reaches_zero = (np.array(rates) < 1e-9 * np.maximum.accumulate(rates))[: first - 1].any()
    if reaches_zero or max(rates[first:]) < 0.01 * peak:
        advice = "check the schedule"
        if scheduled and not scheduled.by_epoch:
            advice = f"the scheduler steps {steps:,} times in it; if it counts epochs, add scheduler_interval='epoch'"
        yield f"the learning rate falls below 1 % of its peak within the first {unit}: {advice}"


def _uneven_losses(runtime: Runtime) -> Iterator[str]:
    experiment = runtime.experiment
    spec, traits, strategy = experiment.specification, experiment.task.traits, experiment.specification.strategy
    one_by_one = isinstance(strategy, ParameterServer) and not strategy.consistency.waits
    if one_by_one or not (strategy.sends_gradients or strategy.averages_gradients):
        if spec.loss_mean == "global" and spec.size > 1:
            yield f"--loss-mean global changes nothing, because {strategy.name} does not average gradients"
        return
    if spec.loss_mean == "global" or experiment.total_batch or not (traits and traits.weighs) or record_privacy(spec):
        return
    ranks = [rank for rank in range(0, spec.size, experiment.mesh.holders) if len(experiment.split.train[rank])]
    ranks = ranks[:: -(-len(ranks) // COMPARED_WORKERS)]
    if len(ranks) < 2:
        return
    learner, samplers = runtime.make_learner(), {rank: runtime.sampler_of(rank) for rank in ranks}
    steps = range(COMPARED_STEPS if traits.direct else COMPARED_STEPS // 4)
    with suppress(Exception):  # the run reports a batch that fails, with its worker and step
        weights = np.array(
            [
                [learner.weigh(Batch(one.next_batch(), step), rank) for rank, one in samplers.items() if one]
                for step in steps
            ]
        )
        for row in weights if strategy.unit == "epoch" else [weights.mean(0)]:
            if row.max() > UNEVEN * row.min():
                yield (
                    f"the losses of the workers' batches are means over {row.min():g} to {row.max():g} tokens or class "
                    "weights, but count the same, as in DDP: --loss-mean global gives the step of a single worker"
                )
                return
