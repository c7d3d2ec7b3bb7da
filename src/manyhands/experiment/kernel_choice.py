"""Chooses what computes the gradients of a run, from its model, its strategy and its length."""

from contextlib import suppress

import torch

from manyhands.experiment.experiment import Experiment
from manyhands.system import terminal
from manyhands.system.device import CPU
from manyhands.training.compiled import FEWEST_STEPS, MOST_WEIGHTS, CompiledGradient
from manyhands.training.fast_learners import CompiledLearner
from manyhands.training.kernels import Kernels, choose_kernels
from manyhands.training.layer_table import NoKernel
from manyhands.training.precision import FP32, Precision
from manyhands.training.pure_step import impurity
from manyhands.training.traits import codes_of, may_branch


def kernels_for(
    experiment: Experiment,
    precision: Precision = FP32,
    device: torch.device = CPU,
    threads: int = 1,
    *,
    may_compile: bool = False,
) -> Kernels:
    """The kernels of the specification. Raises UserError if it asks for some that cannot train the task.

    Compiled ones are compiled and checked now. If that fails, a line says why, and PyTorch computes eagerly.
    """
    wanted, steps = experiment.specification.kernels, gradients_in(experiment)
    obstacle = needs_pytorch(experiment)
    if device.type == "cpu" and getattr(experiment.specification.cluster, "executor", "") == "cohorts":
        obstacle = obstacle or "--cluster.executor cohorts computes with vmap"
    if wanted == "compiled":
        try:
            gradient = _traced(experiment, precision, device, obstacle)
        except NoKernel as reason:
            return _not_compiled(reason)
        return _compiled(gradient, threads, "asked for")
    chosen = choose_kernels(
        wanted, experiment.task, experiment.loss, precision, device, threads=threads, obstacle=obstacle, steps=steps
    )
    if wanted == "auto" and may_compile and chosen.name == "torch" and _might_pay(experiment, steps):
        with suppress(NoKernel):
            if (gradient := _traced(experiment, precision, device, obstacle)).pays_in(steps):
                return _compiled(gradient, threads, f"auto: compiling pays in a run of {steps:,} gradients")
    return chosen


def needs_pytorch(experiment: Experiment) -> str:
    """Why the run needs PyTorch's own backward pass; empty if it does not."""
    if experiment.placement.divided:
        return "no worker has the whole model"
    if experiment.placement.recomputation():
        return "the run recomputes blocks"
    return "clients have a contrastive loss" if experiment.specification.strategy.contrastive else ""


def no_pure_step(experiment: Experiment, precision: Precision) -> str:
    """Why the steps can neither be compiled nor computed together on a processor; empty if nothing says so yet."""
    if reason := needs_pytorch(experiment) or impurity(experiment.architecture.meta_module, experiment.task, precision):
        return reason
    size = experiment.specification.batch_size
    return "" if size in experiment.batch_sizes else f"no worker has a full batch of {size} samples"


def _might_pay(experiment: Experiment, steps: int) -> bool:
    """Whether compiling might. Code with conditions is left alone: a trace shows only one way through it."""
    if steps < FEWEST_STEPS or experiment.layout.parameters > MOST_WEIGHTS:
        return False
    codes = [*codes_of(experiment.architecture.meta_module), *filter(None, [experiment.task.loss])]
    return not may_branch(codes)


def _traced(experiment: Experiment, precision: Precision, device: torch.device, obstacle: str) -> CompiledGradient:
    """The step of a learner like those of the run; raises NoKernel if it cannot be traced."""
    specification = experiment.specification
    if reason := "the run uses a GPU" if device.type != "cpu" else obstacle or no_pure_step(experiment, precision):
        raise NoKernel(reason)
    learner = CompiledLearner(
        experiment.task,
        loss=experiment.loss,
        precision=precision,
        device=device,
        seed=specification.seed,
        micro_batch=specification.batch_size,
    )
    if specification.accumulate > 1 and not learner.averages_samples:
        raise NoKernel("--accumulate needs the loss of each sample")
    return learner.compiled


def _compiled(gradient: CompiledGradient, threads: int, why: str) -> Kernels:
    terminal.tell(f"manyhands: compiling the training step ({why}); the first time, this takes up to a minute")
    try:
        gradient.compile(threads)
    except NoKernel as reason:
        return _not_compiled(reason)
    return Kernels(name="compiled", why=why)


def _not_compiled(reason: NoKernel) -> Kernels:
    terminal.warn([why := f"training steps are not compiled: {reason}"])
    return Kernels(name="torch", why=why)


def gradients_in(experiment: Experiment) -> int:
    """About how many gradients all workers compute, unless the run stops early."""
    specification, strategy = experiment.specification, experiment.specification.strategy
    if local_steps := getattr(strategy, "local_steps", 0) if strategy.unit == "round" else 0:
        return specification.total * strategy.cohort_size(specification.size) * local_steps
    samples = specification.total * strategy.epochs_per_round() * len(experiment.task.train)
    return round(samples / specification.batch_size)
