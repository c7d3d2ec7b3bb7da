"""The start of a script's run, which is the same for `distribute` and for the integrations."""

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal

import numpy as np
import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from manyhands.clusters.emulated_hosts.counters import Meter
from manyhands.clusters.processes.account import Stopwatch
from manyhands.learner.parallel.empty_weights import absent
from manyhands.nodes.accounts.ledger import Ledger, NodeAccount
from manyhands.nodes.accounts.meter import WorkMeter
from manyhands.nodes.accounts.trace import NodeTrace, limit_for
from manyhands.nodes.batch_source import BatchSource
from manyhands.nodes.compressor import Compressor
from manyhands.nodes.node_setup import NodeSetup
from manyhands.nodes.timeline import Timeline
from manyhands.nodes.weighting import Weighting
from manyhands.optim.optimizers import FromTask
from manyhands.optim.schedule import TrainingPlan
from manyhands.scripts.distribute.auto.choosing import ALL_REDUCE
from manyhands.scripts.distribute.grid import RankGrid
from manyhands.scripts.distribute.hints import OWN_LOOP, Hints, in_script
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.run_logger import RunLogger, describe
from manyhands.scripts.distribute.safety import COMPARES_GRADIENTS, all_stay_plain, is_coded, needs_exact_mean
from manyhands.scripts.distribute.start import admission, checks, grid_checks
from manyhands.scripts.distribute.start.first_weights import take_first_weights
from manyhands.scripts.distribute.start.suitability import Length, Usage, check_usage
from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.steps.shards import is_sharded
from manyhands.scripts.distribute.steps.storage import ScriptStorage
from manyhands.scripts.distribute.steps.weights import SharedWeights
from manyhands.scripts.distribute.watchers.optimizer_kind import is_adaptive
from manyhands.scripts.distribute.watchers.second_copies import why_replicas_must_be_equal
from manyhands.scripts.distribute.watchers.status import StatusLine, read_interval
from manyhands.scripts.distribute.watchers.step_times import StepTimer
from manyhands.scripts.distribute.worker import Worker, workers_of
from manyhands.scripts.distribute.worker_ranks import WorkerRanks
from manyhands.strategies import Strategy
from manyhands.strategies.auto import AutoStrategy, short_run_warning
from manyhands.strategies.helpers.capabilities import capabilities_of
from manyhands.tasks.sampler import Sampler
from manyhands.trainer.options.cluster import Processes
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.machine.plain import IS_PLAIN, Transport
from manyhands.utils.pytorch import loaders
from manyhands.utils.pytorch.device import advice_for_unused_gpu
from manyhands.utils.pytorch.tensors import trainable
from manyhands.utils.terminal.notices import notify


@dataclass(frozen=True, kw_only=True)
class RunOptions:
    """The arguments of `distribute`, as the user has given them."""

    strategy: Strategy | str
    steps: int | None = None
    epochs: int | None = None
    steps_per_epoch: int | None = None
    out: Path | str | None
    scaler: GradScaler | None = None
    ranks_per_worker: int | Literal["host"]
    weight: float
    batch_size: int | None = None
    seed: int = 0
    timeout: float
    grace: float | None = None
    offload: bool = False
    intervals: tuple[int, ...] = ()
    transport: Transport = "auto"
    accumulation: int | None = None
    """the passes in a step, if a library knows them"""
    count_round_trips: Callable[[], int] | None = None
    """those that a library would have made so far in its steps, if it had other ranks"""
    hints: Hints = OWN_LOOP
    worker_class: type[Worker] = Worker
    first_tensors: Sequence[Tensor] | None = None
    """those that get the values of rank 0 at the start, if they are not those of the ``state_dict``"""
    allows_nccl: bool = True
    """false for a DDP script on Gloo, which it may have chosen because NCCL fails on its machines"""

    def __post_init__(self) -> None:
        if self.grace is not None:  # a library may start the workers of its loaders before the run begins
            loaders.protect()

    @property
    def length(self) -> Length:
        if self.epochs is not None:
            return "epochs"
        return "unknown" if self.steps is None else "steps"


def start_run(model: nn.Module, optimizer: Optimizer, options: RunOptions) -> tuple[Worker, RunLogger | None]:
    """Check the arguments, meet the other ranks, and open the run folder at rank 0. Raises UserError at all ranks."""
    try:
        return _start(model, optimizer, options)
    except UserError as error:
        if ScriptJob.current:
            ScriptJob.current.close_if_idle()
        raise UserError(in_script(error), option=error.option) from None


def _start(model: nn.Module, optimizer: Optimizer, options: RunOptions) -> tuple[Worker, RunLogger | None]:
    named, hints = checks.read_strategy(options.strategy), options.hints
    strategy = checks.read_strategy(ALL_REDUCE) if isinstance(named, AutoStrategy) else named
    checks.check_model(model, optimizer, hints)
    checks.check_options(options.out, options.scaler, options.timeout, options.grace)
    grid_checks.check_arguments(options.ranks_per_worker, options.weight)
    plan = checks.read_plan(options.steps, options.epochs, options.steps_per_epoch, checks.rate_of(optimizer))
    check_usage(strategy, Usage(length=options.length, offloads=checks.flag("offload", options.offload)), hints)
    batch_size = None if options.batch_size is None else checks.whole("batch_size", options.batch_size)
    status_interval = read_interval()
    out = None if options.out is None else Path(options.out).absolute()
    settings = _settings(model, named, plan, options)

    _select_device(trainable(model)[0].device)
    _end_left_runs(model, out)
    began = time.perf_counter()
    job = ScriptJob.join(options.timeout)
    job.hints = hints
    _warn_of_unused_gpu(job, model)
    with job.explaining(), job.off_the_clock():
        grid = _agree(job, settings, model)
        settings |= {"workers": grid.workers, "ranks_per_worker": grid.ranks_per_worker}
        strategy.check(grid.workers)
        told = job.gather("distribute()", (float(options.weight), batch_size or 0))
        all_weights, batch_sizes = zip(*told, strict=True)
        mean_factor = grid_checks.read_mean_factor(all_weights, grid)
        usage = _usage(model, optimizer, grid, hints, is_weighted=len(set(all_weights)) > 1)
        doubts = check_usage(strategy, usage, hints)
        weights = _share(job, grid, model, strategy, options)
        node = make_node(job, strategy, weights, optimizer, plan, mean_factor, options)
        logger = _open(job, node, optimizer, out, options)

    status = StatusLine(job, node, status_interval, is_adaptive=is_adaptive(optimizer)) if grid.workers > 1 else None
    worker = options.worker_class(
        job,
        node,
        optimizer,
        scaler=options.scaler,
        settings=settings,
        out=out,
        logger=logger,
        timer=_timer(node, logger, status, options),
        batch_sizes=batch_sizes,
        intervals=options.intervals,
    )
    for warning in (*doubts, *worker.doubts_about_optimizer(), *_doubts_about_period(node)):
        worker.warn.for_all(warning)
    if options.grace:
        job.catch_sigterm(options.grace)
    if isinstance(named, AutoStrategy):
        worker.add_chooser(shares=batch_sizes if all(batch_sizes) else all_weights)
    if needs_exact_mean(node, optimizer):
        worker.stay_exact(COMPARES_GRADIENTS)
    with job.explaining():
        may_compress = is_coded(node) or (worker.chooser and grid.workers > 1)
        if may_compress and all_stay_plain(job):
            worker.stay_exact(IS_PLAIN)
    worker.overheads.add("start", time.perf_counter() - began)
    return worker, logger


def _timer(
    node: ScriptNode, logger: RunLogger | None, status: StatusLine | None, options: RunOptions
) -> StepTimer | None:
    """Return a timer for the steps, unless nobody would see its times."""
    if not (logger or status):
        return None
    count_round_trips = options.count_round_trips if node.grid.world == 1 else None
    timer = StepTimer(node, logger.write_step if logger else None, status, count_round_trips)
    if logger:
        logger.before_unlocking(timer.close)
    return timer


def _settings(model: nn.Module, strategy: Strategy, plan: TrainingPlan, options: RunOptions) -> Json:
    """What all ranks must agree on."""
    has_epochs = options.length == "epochs"
    return {
        "ranks_per_worker": "host" if options.ranks_per_worker == "host" else int(options.ranks_per_worker),
        "sharded": is_sharded(trainable(model)[0]),
        "strategy": str(strategy),
        "epochs": plan.total if has_epochs else None,
        "steps_per_epoch": plan.steps_per_epoch if has_epochs else None,
        "steps": None if options.steps is None else plan.steps,
        "seed": checks.whole("seed", options.seed, least=0),
        "scaler": bool(options.scaler and options.scaler.is_enabled()),
        "grace": options.grace is not None,
        "model": checks.describe_tensors(model),
    }


def _end_left_runs(model: nn.Module, out: Path | None) -> None:
    """End a run that has trained these parameters or in this folder. An exception may have left its loop unseen."""
    if not (job := ScriptJob.current):
        return
    parameters = set(model.parameters())
    for worker in workers_of(job):
        if not parameters.isdisjoint(worker.weights.parameters):
            conflict = "trains these parameters already: call its finish() first"
        elif out and out == worker.out:
            conflict = f"writes to {out} already: call its finish() first, or choose another `out`"
        else:
            continue
        if worker.give_way:
            worker.give_way()
            continue
        if not (worker.has_started or worker.done):
            raise UserError(f"another run {conflict}")
        worker.supersede()
        return


def _usage(model: nn.Module, optimizer: Optimizer, grid: RankGrid, hints: Hints, *, is_weighted: bool) -> Usage:
    parameters, problem = trainable(model), why_replicas_must_be_equal(optimizer, grid)
    return Usage(
        ranks_per_worker=grid.ranks_per_worker,
        is_sharded=is_sharded(parameters[0]),
        sizes=tuple(parameter.numel() for parameter in parameters),
        is_weighted=is_weighted,
        needs_equal_replicas=(problem, hints.choose_optimizer) if problem else None,
    )


def _doubts_about_period(node: ScriptNode) -> Iterator[str]:
    if len(node.workers) == 1:
        return
    if checks.meets_only_at_the_end(node.strategy, node.plan):
        yield (
            f"the workers exchange nothing before the last of their {node.plan.steps:,} steps: give a shorter period, "
            f"as in '{node.strategy.name}:period={min(50, node.plan.steps // 2)}'"
        )
    elif warning := short_run_warning(node.strategy, node.plan.steps, node.plan.steps_per_epoch):
        yield warning


def _select_device(device: torch.device) -> None:
    """Make the model's GPU the current one, which events, pinned memory and NCCL use."""
    if device.type == "cuda":
        torch.cuda.set_device(device)


def _warn_of_unused_gpu(job: ScriptJob, model: nn.Module) -> None:
    """Warn once on each machine, before `_agree` can refuse one that has fallen back to its CPU."""
    if job.place.local_rank == 0 and trainable(model)[0].is_cpu and (advice := advice_for_unused_gpu()):
        notify(f"this machine can only train on the CPU, because {advice}")


def _agree(job: ScriptJob, settings: Json, model: nn.Module) -> RankGrid:
    """Form the workers. Raises UserError if the ranks disagree, or have sharded the model in another way."""
    own = settings | {"device": trainable(model)[0].device.type}, grid_checks.mesh_ranks(model)
    all_settings, meshes = zip(*job.gather("distribute()", own), strict=True)
    admission.require_alike(job, all_settings)
    grid = grid_checks.read_grid(job, settings["ranks_per_worker"])
    grid_checks.check_meshes(meshes, grid)
    if grid.ranks_per_worker > 1 and trainable(model)[0].is_mps:
        raise UserError("DDP cannot average gradients on MPS: leave `ranks_per_worker` out")
    return grid


def _share(job: ScriptJob, grid: RankGrid, model: nn.Module, strategy: Strategy, options: RunOptions) -> SharedWeights:
    """Connect the ranks, and give the model the first weights. If a part cannot be used, all raise UserError."""
    ranks = WorkerRanks(
        grid,
        job,
        trainable(model)[0].device,
        allows_nccl=options.allows_nccl,
        allows_shared_memory=options.transport == "auto",
    )
    if grid.world > 1:
        saved = {id(one): one for one in model.state_dict(keep_vars=True).values() if isinstance(one, Tensor)}
        take_first_weights(job, ranks, options.first_tensors or list(saved.values()))
    needs = capabilities_of(strategy)
    weights = SharedWeights(
        model, ranks, whole_layers=needs.needs_whole_layers, needs_master=needs.needs_master_weights
    )
    if refusal := next(filter(None, job.gather("distribute()", _refusal_of_part(weights, strategy))), ""):
        ranks.links.close()
        raise UserError(refusal)
    return weights


def _refusal_of_part(weights: SharedWeights, strategy: Strategy) -> str:
    """Why the strategy cannot run on this rank's part of the model; empty if it can."""
    grid = weights.ranks.grid
    if not weights.layout.parameters and grid.ranks_per_worker > 1:
        advice = "do not shard it" if weights.is_sharded else "give a smaller `ranks_per_worker`"
        return f"the model is so small that rank {grid.rank} gets no part of it: {advice}"
    try:
        strategy.check_model(weights.layout)
    except UserError as error:
        return in_script(error)
    return ""


def make_node(
    job: ScriptJob,
    strategy: Strategy,
    weights: SharedWeights,
    optimizer: Optimizer,
    plan: TrainingPlan,
    mean_factor: float,
    options: RunOptions,
) -> ScriptNode:
    """Make the node on which the strategy runs at this rank."""
    grid = weights.ranks.grid
    rank, workers, seed = grid.rank, grid.column, int(options.seed)
    ledger = Ledger(measured_why="the script may use the network, too")
    account, timeline = NodeAccount(ledger=ledger, trace=NodeTrace(limit_for(len(workers)))), Timeline(plan=plan)
    meter = WorkMeter(rank=rank, timeline=timeline, account=account, may_diverge=True)
    storage = ScriptStorage(
        model=weights,
        capabilities=capabilities_of(strategy),
        meter=meter,
        layout=weights.layout,
        initial_weights=absent(torch.empty(len(weights.part), dtype=torch.float32, device="meta"), weights.device),
        offloads=options.offload,
    )
    compressor = Compressor(
        storage=storage,
        meter=meter,
        rank=rank,
        workers=workers,
        seed=seed,
        compression=strategy.compression,
        is_lead=rank == workers[0],
    )
    sampler = Sampler(np.arange(1), 1, seed, rank)  # it only numbers the batches, whose samples the script has
    return ScriptNode(
        strategy=strategy,
        hints=options.hints,
        grid=grid,
        has_epochs=options.length == "epochs",
        links=weights.ranks.links,
        watch=Stopwatch(Meter(Processes(), grid.world)),
        rank=rank,
        role="worker",
        workers=workers,
        servers=range(0),
        coordinators=workers,
        shared=weights,
        batch_size=int(options.batch_size or 0),
        read_rate=partial(checks.rate_of, optimizer),
        on_turn=job.watch,
        seed=seed,
        optimizer=FromTask(),
        setup=NodeSetup(samples_per_worker=[plan.steps_per_epoch] * grid.world),
        timeline=timeline,
        batch_source=BatchSource(timeline=timeline, sampler=sampler),
        storage=storage,
        compressor=compressor,
        weighting=Weighting(storage=storage, factor=mean_factor),
        meter=meter,
    )


def _open(
    job: ScriptJob, node: ScriptNode, optimizer: Optimizer, out: Path | None, options: RunOptions
) -> RunLogger | None:
    """Open the folder at rank 0. If it cannot be used, all ranks raise UserError."""
    logger, refusal = None, ""
    if out is not None and node.rank == 0:
        habits: Json = {"intervals": list(options.intervals)}
        if options.accumulation:
            habits["accumulation"] = options.accumulation
        try:
            logger = RunLogger(out, node, describe(node, optimizer, len(job.trainings) + 1, habits))
        except (UserError, RunError) as error:
            refusal = in_script(error)
    if refusal := job.gather("distribute()", refusal)[0]:
        node.cancel()
        node.links.close()
        raise UserError(refusal)
    return logger
