"""What a script calls."""

from collections.abc import Callable, Iterator, Mapping, MutableMapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from manyhands.clusters.emulated_hosts.counters import Meter
from manyhands.clusters.processes.account import Stopwatch
from manyhands.nodes.ledger import Ledger, NodeAccount
from manyhands.nodes.trace import NodeTrace, limit_for
from manyhands.optim.optimizers import FromTask
from manyhands.optim.schedule import TrainingPlan
from manyhands.own_loop import checkpoint, checks, grid_checks
from manyhands.own_loop.grid import RankGrid
from manyhands.own_loop.hooks import LoopHooks, uncompiled
from manyhands.own_loop.job import ScriptJob, in_script, watch_exit
from manyhands.own_loop.node import ScriptNode
from manyhands.own_loop.run_logger import RunLogger, describe
from manyhands.own_loop.shards import is_sharded, local
from manyhands.own_loop.steps import ScriptSteps
from manyhands.own_loop.weights import SharedWeights, crc_of
from manyhands.own_loop.worker import Worker, finite_only
from manyhands.own_loop.worker_ranks import WorkerRanks
from manyhands.strategies import Gossip, Strategy
from manyhands.tasks.sampler import Sampler
from manyhands.trainer.cluster import Processes
from manyhands.updates.compression import Uncompressed
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.system.tensors import trainable


def distribute(
    model: nn.Module,
    optimizer: Optimizer,
    strategy: Strategy | str = "all-reduce",
    *,
    steps: int | None = None,
    epochs: int | None = None,
    steps_per_epoch: int | None = None,
    out: Path | str | None = None,
    scaler: GradScaler | None = None,
    ranks_per_worker: int | Literal["host"] = 1,
    weight: float = 1.0,
    batch_size: int | None = None,
    seed: int = 0,
    timeout: float = 120.0,
) -> "DistributedRun":
    """Train a model in your own loop, together with the other ranks. All ranks begin with the weights of rank 0.

    Call this function on every rank, after the model is on its device. It uses your process group, or creates one under
    torchrun or srun. If you start the script with plain ``python``, there is a single worker.

    ``steps`` is the total number of optimizer steps in the training, including those that your ``scaler`` skips. Most
    strategies do not need this number. If the strategy communicates once per epoch, give ``epochs`` and
    ``steps_per_epoch`` instead of ``steps``.

    Each worker consists of ``ranks_per_worker`` consecutive ranks. With ``ranks_per_worker="host"``, each machine is
    one worker. Within a worker, DDP averages the gradients. If you have sharded the model, FSDP2 averages them instead.
    The strategy handles only the exchange between workers, in which each rank sends its own part of the model. When the
    strategy averages over workers, each worker counts in proportion to its ``weight``.

    Rank 0 writes a run folder to ``out``. If you give the ``batch_size`` of one rank, reports show samples per
    second. ``seed`` is for the strategy's own random choices. A rank counts as lost after ``timeout`` seconds without
    a heartbeat.

    Raises UserError if the strategy or the model cannot be used, or if the ranks disagree. A UserError or RunError
    that you do not catch stops all ranks, and prints one line instead of a traceback.
    """
    watch_exit()
    try:
        chosen = checks.read_strategy(strategy)
        checks.check_model(model, optimizer)
        checks.check_options(out, scaler, timeout)
        grid_checks.check_arguments(ranks_per_worker, weight)
        plan = checks.read_plan(chosen, steps, epochs, steps_per_epoch, checks.rate_of(optimizer))
        has_epochs = epochs is not None
        seed = checks.whole("seed", seed, least=0)
        batch_size = None if batch_size is None else checks.whole("batch_size", batch_size)
        _select_device(trainable(model)[0].device)
        job = ScriptJob.join(timeout)
        settings: Json = {
            "ranks_per_worker": ranks_per_worker if ranks_per_worker == "host" else int(ranks_per_worker),
            "sharded": is_sharded(trainable(model)[0]),
            "strategy": str(chosen),
            "epochs": plan.total if has_epochs else None,
            "steps_per_epoch": plan.steps_per_epoch if has_epochs else None,
            "steps": None if steps is None else plan.steps,
            "seed": seed,
            "scaler": bool(scaler and scaler.is_enabled()),
            "model": checks.describe_tensors(model),
        }
        with job.explaining(), job.off_the_clock():
            grid = _agree(job, settings, model)
            settings |= {"workers": grid.workers, "ranks_per_worker": grid.ranks_per_worker}
            chosen.check(grid.workers)
            grid_checks.check_parts(model, chosen, grid)
            checks.check_sharding(optimizer, chosen, grid)
            all_weights, batch_sizes = zip(*job.gather("distribute()", (float(weight), batch_size or 0)), strict=True)
            mean_factor = grid_checks.read_mean_factor(all_weights, grid, chosen)
            weights = _share(job, grid, model, chosen)
            node = _node(chosen, weights, plan, seed, mean_factor, has_epochs=has_epochs)
            number = len(job.parts) + 1
            logger = _open(job, node, out, lambda: describe(node, model, optimizer, batch_size, number))
    except UserError as error:
        if ScriptJob.current:
            ScriptJob.current.close_if_idle()
        raise type(error)(in_script(str(error))) from None
    script = ScriptSteps(job, node, weights, optimizer, scaler, batch_size or 0)
    if node.rank == 0:
        _warn_of_arguments(script)
    if logger:
        logger.time_steps(node, weights.parameters, optimizer)
    return DistributedRun(Worker(script, settings, logger, batch_sizes), logger)


def _warn_of_arguments(steps: ScriptSteps) -> None:
    node = steps.node
    if lacking := checks.not_optimized(steps.weights.model, steps.optimizer):
        steps.warn(
            f"the optimizer lacks the trainable parameter '{lacking[0]}': freeze it; or if a second optimizer trains "
            "it, let that one step first, and give it to run.save()"
        )
    if len(node.workers) > 1 and checks.meets_only_at_the_end(node.strategy, node.plan):
        steps.warn(
            f"the workers exchange nothing before the last of their {node.plan.steps:,} steps: give a shorter period, "
            f"as in '{node.strategy.name}:period={min(50, node.plan.steps // 2)}'"
        )


def _select_device(device: torch.device) -> None:
    """Events, pinned memory and NCCL use the current GPU, which a script need not have set."""
    if device.type == "cuda":
        torch.cuda.set_device(device)


def _agree(job: ScriptJob, settings: Json, model: nn.Module) -> RankGrid:
    """Form the workers. Raises UserError if the ranks disagree, or have sharded the model in another way."""
    own = settings | {"device": trainable(model)[0].device.type}, grid_checks.mesh_ranks(model)
    all_settings, meshes = zip(*job.gather("distribute()", own), strict=True)
    checks.check_alike(all_settings, [f"rank {rank}" for rank in range(len(meshes))], "all ranks need the same")
    grid = grid_checks.read_grid(job, settings["ranks_per_worker"])
    grid_checks.check_meshes(meshes, grid)
    return grid


def _share(job: ScriptJob, grid: RankGrid, model: nn.Module, strategy: Strategy) -> SharedWeights:
    """Connect the ranks, and give the model the first weights. If a part cannot be used, all raise UserError."""
    taken = {id(one) for part in job.parts if isinstance(part, Worker) for one in part.weights.parameters}
    if any(id(one) in taken for one in model.parameters()):
        raise UserError("another run trains these parameters already: call its finish() first")
    ranks = WorkerRanks(grid, job, trainable(model)[0].device)
    if grid.world > 1:
        _take_first_weights(job, ranks, model)
    whole_layers = bool(grid_checks.needing_whole_layers(strategy))
    weights = SharedWeights(model, ranks, whole_layers=whole_layers, keeps_remainders=_moves_slowly(strategy))
    if refusal := next(filter(None, job.gather("distribute()", _refusal_of_part(weights, strategy))), ""):
        weights.release()
        ranks.links.close()
        raise UserError(refusal)
    return weights


def _take_first_weights(job: ScriptJob, ranks: WorkerRanks, model: nn.Module) -> None:
    """Those of rank 0, or the shards of worker 0. Tensors that are equal already, as with one seed, do not travel."""
    saved = {id(one): one for one in model.state_dict(keep_vars=True).values() if isinstance(one, Tensor)}
    sums, grid = job.gather("distribute()", list(map(crc_of, saved.values()))), ranks.grid
    for tensor, *by_rank in zip(saved.values(), *sums, strict=True):
        if (is_sharded(tensor) or grid.position == 0) and len({by_rank[rank] for rank in grid.column}) > 1:
            ranks.take_from_first_worker(local(tensor))
        if not is_sharded(tensor) and len(set(by_rank)) > 1:
            ranks.spread(tensor, 0)


def _moves_slowly(strategy: Strategy) -> bool:
    """Whether it moves the weights only a small part of the way to those of other workers."""
    if not isinstance(strategy, Gossip):
        return False
    return not isinstance(strategy.compression, Uncompressed) or strategy.consensus_step not in ("auto", 1)


def _refusal_of_part(weights: SharedWeights, strategy: Strategy) -> str:
    """Why the strategy cannot run on this rank's part of the model; empty if it can."""
    grid = weights.ranks.grid
    if not weights.layout.parameters and grid.ranks_per_worker > 1:
        advice = "do not shard it" if weights.is_sharded else "give a smaller `ranks_per_worker`"
        return f"the model is so small that rank {grid.rank} gets no part of it: {advice}"
    try:
        strategy.check_model(weights.layout)
    except UserError as error:
        return str(error)
    return ""


def _node(
    strategy: Strategy, weights: SharedWeights, plan: TrainingPlan, seed: int, mean_factor: float, *, has_epochs: bool
) -> ScriptNode:
    grid = weights.ranks.grid
    rank, workers = grid.rank, grid.column
    ledger = Ledger(measured_why="the script may use the network, too")
    return ScriptNode(
        strategy=strategy,
        grid=grid,
        has_epochs=has_epochs,
        links=weights.ranks.links,
        watch=Stopwatch(Meter(Processes(), grid.world)),
        rank=rank,
        role="worker",
        workers=workers,
        servers=range(0),
        coordinators=workers,
        layout=weights.layout,
        initial_weights=weights.part.clone(),
        _weights=weights.part,
        mean_factor=mean_factor,
        plan=plan,
        seed=seed,
        optimizer=FromTask(),
        compression=strategy.compression,
        sampler=Sampler(np.arange(1), 1, seed, rank),  # it only numbers the batches, whose samples the script has
        samples_per_worker=[plan.steps_per_epoch] * grid.world,
        decay_mask=None,
        account=NodeAccount(ledger=ledger, trace=NodeTrace(limit_for(len(workers)))),
    )


def _open(
    job: ScriptJob, node: ScriptNode, out: Path | str | None, record: Callable[[], dict[str, Any]]
) -> RunLogger | None:
    """The folder at rank 0. If it cannot be used, all ranks raise UserError."""
    logger, refusal = None, ""
    if out is not None and node.rank == 0:
        try:
            logger = RunLogger(Path(out).absolute(), node, record())
        except (UserError, RunError) as error:
            refusal = str(error)
    if refusal := job.gather("distribute()", refusal)[0]:
        node.cancel()
        node.links.close()
        raise UserError(refusal)
    return logger


_before_forward, _after_forward = uncompiled(LoopHooks.before_forward), uncompiled(LoopHooks.after_forward)


class DistributedModel(nn.Module):
    """Tells the strategy when a forward pass begins. Like DistributedDataParallel, it has your model as ``module``."""

    def __init__(self, module: nn.Module, hooks: LoopHooks) -> None:
        super().__init__()
        self.module, self.training = module, module.training
        self.require_backward_grad_sync = True
        self._hooks: LoopHooks | None = hooks

    def forward(self, *inputs: Any, **named: Any) -> Any:
        if not (self._hooks and torch.is_grad_enabled()):
            return self.module(*inputs, **named)
        _before_forward(self._hooks, is_last=self.require_backward_grad_sync)
        outputs = self.module(*inputs, **named)
        _after_forward(self._hooks, outputs)
        return outputs

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """See `DistributedRun.no_sync`."""
        before, self.require_backward_grad_sync = self.require_backward_grad_sync, False
        try:
            yield
        finally:
            self.require_backward_grad_sync = before

    def __getstate__(self) -> dict[str, Any]:
        """A copy, such as one for a moving average, is no part of the run."""
        return vars(self) | {"_hooks": None, "_compiled_call_impl": None}


class DistributedRun:
    """What `distribute` returns. Its calls raise RunError if another rank has failed."""

    def __init__(self, worker: Worker, journal: RunLogger | None) -> None:
        self._worker: Worker | None = worker
        self._logger = journal
        self._hooks = LoopHooks(worker)
        self.model = DistributedModel(worker.weights.model, self._hooks)
        """the wrapped model. During training, call it instead of your original model"""
        self.rank = worker.node.rank
        """the number of this process, from 0"""
        self.workers = worker.node.grid.world
        """the number of processes (the world size), among which you divide the data. It does not depend on
        ``ranks_per_worker``"""

    def _unfinished(self, call: str) -> Worker:
        if not self._worker:
            raise UserError(f"run.{call}() must come before run.finish()")
        return self._worker

    def backward(self, loss: Tensor, *, retain_graph: bool = False) -> None:
        """Call ``loss.backward()``, and record ``train_loss``. The loss need not come from `model`."""
        self._unfinished("backward")
        with self._hooks.announced_pass(is_last=self.model.require_backward_grad_sync, loss=loss):
            torch.autograd.backward(loss, retain_graph=retain_graph)

    def no_sync(self) -> AbstractContextManager[None]:
        """In this block, backward passes only accumulate gradients, as in DDP.

        The last forward and backward pass of a step must be outside of the block.
        """
        return self.model.no_sync()

    def averaged(self) -> AbstractContextManager[None]:
        """In this block, the model has the mean of the workers' weights. The block does not count as training time.

        All ranks must enter it after the same step. At its end, the run writes a row of the history, and each worker
        gets its own weights back.
        """
        return self._worker.averaged() if self._worker else nullcontext()

    def log(self, **values: float | Tensor) -> None:
        """Record numbers. Reports compare runs by ``test_accuracy``, from 0 to 1, or else by ``test_loss``.

        ``train_loss`` and names that begin with ``test_`` or ``validation_`` are recorded for the current step. If you
        log them inside `averaged`, the history gets their mean over the ranks. Otherwise it gets the values of rank 0.
        Values with other names, such as ``lr``, are averaged over the steps between two rows of the history. This call
        never waits for other ranks.
        """
        numbers = {name: checks.logged_number(name, value) for name, value in values.items()}
        columns = [name for name in numbers if name == "train_loss" or name.startswith(("test_", "validation_"))]
        scores = {name: numbers.pop(name) for name in columns}
        if self._worker:
            self._worker.log(scores, numbers)
        elif self._logger:
            self._logger.amend(finite_only(scores), finite_only(numbers))

    def save(self, folder: Path | str, state: MutableMapping[str, Any] | None = None) -> None:
        """Write a checkpoint. All ranks must call it after the same batch; each writes its own file.

        The file has all that `state_dict` has for this rank, the run's history, and the ``state``: objects with a
        ``state_dict``, such as a scheduler or a moving average, and numbers or texts. No weights cross the network. The
        folder keeps the previous checkpoint, too.
        """
        path, state = checks.folder_of("run.save()", folder), {} if state is None else state
        checkpoint.check_objects("run.save()", state)
        self._unfinished("save").save(path, state)

    def load(self, folder: Path | str, state: MutableMapping[str, Any] | None = None) -> int:
        """Load the newest checkpoint that `save` wrote. Call this on all ranks, after loading everything else.

        The number of workers may have changed, and a worker that has no file gets one from another. This loads the
        objects in ``state``, and replaces its numbers and texts. Returns the number of steps that the optimizer had
        taken, or 0 if no rank has a checkpoint.
        """
        path, state = checks.folder_of("run.load()", folder), {} if state is None else state
        checkpoint.check_objects("run.load()", state)
        worker = self._unfinished("load")
        return worker.steps.done if worker.load(path, state) else 0

    def state_dict(self) -> dict[str, Any]:
        """The state to save in a single file. All ranks must call it after the same batch.

        It has a worker's weights, optimizer, scaler, random generators and accumulated gradient, and what the strategy
        keeps. All ranks send theirs to rank 0, so it is enough to save its result. On a slow network, prefer `save`.
        """
        return self._unfinished("state_dict").state()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a `state_dict`. Call this on all ranks, after loading everything else."""
        self._unfinished("load_state_dict").load_state(state)

    def finish(self) -> None:
        """End the training: give the model the mean of the workers' weights, and complete the run's folder.

        All ranks must call it after the same step. You may call it before the planned number of steps.
        """
        if self._worker:
            self._worker.finish()
            self._worker = self.model._hooks = None


def hooks_of(run: DistributedRun) -> LoopHooks:
    """For the integrations, whose libraries say where their passes are instead of calling ``run.model``."""
    return run._hooks
