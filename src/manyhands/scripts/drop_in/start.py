"""Starts the run behind a `DistributedDataParallel`, or says why there is none."""

import atexit
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache
from math import gcd
from pathlib import Path
from typing import Any, cast

import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from manyhands.clusters.processes.heartbeat import FOREVER
from manyhands.clusters.processes.means.code_exchange import HostGroups, sends_directly
from manyhands.clusters.processes.means.ddp import GradientHook
from manyhands.learner.state import mark
from manyhands.runs.folder import free_path
from manyhands.scripts.distribute.auto.choosing import ALL_REDUCE
from manyhands.scripts.distribute.hints import OWN_LOOP
from manyhands.scripts.distribute.job import ScriptJob, watch_exit
from manyhands.scripts.distribute.safety import all_stay_plain
from manyhands.scripts.distribute.start import checks
from manyhands.scripts.distribute.start.startup import RunOptions, start_run
from manyhands.scripts.distribute.steps.hooks import Arguments, uncompiled
from manyhands.scripts.distribute.torch_private import compiles_ddp_itself, is_ignored_by_ddp
from manyhands.scripts.drop_in.auto import AutoTraining
from manyhands.scripts.drop_in.balance.balancer import Balancer
from manyhands.scripts.drop_in.streaming import StreamingTraining
from manyhands.scripts.drop_in.training import DropInTraining, say_unused
from manyhands.scripts.drop_in.worker import DropInWorker
from manyhands.strategies import Strategy
from manyhands.strategies.auto import AUTO, AutoStrategy, bucket_bytes
from manyhands.strategies.helpers.capabilities import capabilities_of
from manyhands.updates.codes.eden import USUAL_BUCKET, Eden, coded_bucket_bytes
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import trainable
from manyhands.utils.terminal.notices import inform_on_host

TIMEOUT = 120.0
HINTS = replace(
    OWN_LOOP,
    give_shares="run launch with --balance",
    use_mean="",
    accumulate="run all but the last pass of a step under no_sync()",
    calls={"distribute()": "DistributedDataParallel()", "run.finish()": ""},
)
SPECIAL_ARGUMENTS = ("delay_all_reduce_named_params", "mixed_precision")


class NoOptimizer(Optimizer):
    """Stands for the script's optimizers, which step by themselves after the run has counted the step."""

    def __init__(self) -> None:
        super().__init__([{"params": []}], {})


def can_take_over(model: nn.Module, arguments: Mapping[str, Any], strategy: Strategy) -> bool:
    """Whether a run can train this model with these arguments of PyTorch's class. If not, say why."""
    if not dist.is_initialized():  # PyTorch has the error for that
        return False
    if obstacle := _obstacle(model, arguments, strategy):
        say_unused(obstacle)
    return not obstacle


def _obstacle(model: nn.Module, arguments: Mapping[str, Any], strategy: Strategy) -> str:
    group, mesh = arguments.get("process_group"), arguments.get("device_mesh")
    if any(ranks and ranks.size() < dist.get_world_size() for ranks in (group, mesh)):
        return "the model is replicated on only some of the ranks"
    for name in SPECIAL_ARGUMENTS:
        if arguments.get(name) is not None:
            return f"the script gives `{name}`"
    if is_ignored_by_ddp(model):
        return "the script leaves some tensors of the model out of DDP"
    try:
        checks.check_model(model, NoOptimizer(), HINTS)
    except UserError as error:
        return str(error).partition(": ")[0].replace("distribute", "a strategy")
    if isinstance(strategy.compression, Eden):
        return _why_not_compressing(arguments)
    return _why_not_streaming(model) if _streams(strategy) else ""


def _streams(strategy: Strategy) -> bool:
    return capabilities_of(strategy).has_shared_weights


def _why_not_compressing(arguments: Mapping[str, Any]) -> str:
    """The hook needs all buckets."""
    if compiles_ddp_itself():
        return "the script uses the python_reducer of torch.compile"
    return "the script skips unused buckets" if arguments.get("skip_all_reduce_unused_params") else ""


def _why_not_streaming(model: nn.Module) -> str:
    if _buffers_of_observers(model):
        return "the observers of its quantization change the shapes of their buffers"
    addresses = [parameter.data_ptr() for parameter in trainable(model) if parameter.numel()]
    return "two of its parameters share their memory" if len(set(addresses)) < len(addresses) else ""


def _buffers_of_observers(model: nn.Module) -> list[str]:
    observers = [(path, layer) for path, layer in model.named_modules() if hasattr(layer, "calculate_qparams")]
    return [name for path, layer in observers for name, _ in layer.named_buffers(path)]


def start_training(
    arguments: Mapping[str, Any],
    strategy: Strategy,
    out: Path | str | None,
    share_buffers: Callable[[], None],
    balancer: Balancer | None,
) -> DropInTraining:
    """Meet the other ranks, and give all the weights of rank 0.

    ``arguments``: of PyTorch's class, which is made afterwards. ``share_buffers``: a method of the wrapper.
    """
    model, group = arguments["module"], _group_in(arguments)
    checks.check_options(out, None, TIMEOUT, None)
    _watch_end()
    _watch_updates()
    _end_replaced_trainings(model)
    job = ScriptJob.join(TIMEOUT)
    ranks_per_host = gcd(*job.gather(HINTS.call("distribute()"), job.place.local_world))
    if str(strategy) != ALL_REDUCE and all_stay_plain(job):
        strategy = checks.read_strategy(ALL_REDUCE)
    compression = strategy.compression
    is_for_slow_links = isinstance(compression, Eden) or _streams(strategy)
    if ranks_per_host == job.place.world and is_for_slow_links:
        name = compression.name if isinstance(compression, Eden) else strategy.name
        inform_on_host(f"{name} has nothing to send, because all ranks are on one host: DDP trains the model")
        strategy = checks.read_strategy(ALL_REDUCE)
    first_tensors = [*model.parameters(), *_mark_buffers(model, arguments)]
    hints = replace(HINTS, give_shares="") if balancer else HINTS
    if arguments.get("static_graph"):  # PyTorch fails if such a model begins with a pass under no_sync()
        hints = replace(hints, accumulate="")
    options = RunOptions(
        strategy=strategy,
        out=_free_folder(out),
        ranks_per_worker=ranks_per_host,
        weight=1.0,
        timeout=TIMEOUT,
        hints=hints,
        worker_class=DropInWorker,
        first_tensors=first_tensors,
        transport="auto" if str(strategy) in (AUTO, ALL_REDUCE) else "gloo",  # the others are for links
        allows_nccl=dist.get_backend(group) != "gloo",
    )
    worker, logger = start_run(model, NoOptimizer(), options)
    worker.replica_watcher.compares_weights = False  # the guard does, and streaming begins with those of rank 0
    grid, gradient_bytes = worker.node.grid, sum(parameter.nbytes for parameter in trainable(model))
    training: DropInTraining
    if isinstance(strategy, AutoStrategy) and grid.workers > 1:
        training = AutoTraining(worker, logger, share_buffers)
        _prepare_choice(training, arguments, gradient_bytes)
    elif _streams(strategy):
        training = StreamingTraining(worker, logger, share_buffers)
    else:
        training = DropInTraining(worker, logger, share_buffers)
        if isinstance(strategy.compression, Eden):
            training.hook = _hook_for(training, group)
            training.bucket_bytes = coded_bucket_bytes(gradient_bytes)
    training.balancer = balancer
    return training


def _hook_for(training: DropInTraining, group: dist.ProcessGroup) -> GradientHook:
    """Make the hook with connections that outlast the run, as they must under ``join()``. All ranks must call this."""
    node, groups = training.worker.node, HostGroups(group)
    if node.grid.ranks_per_worker > 1:
        backend = None if group is dist.group.WORLD else dist.get_backend(group)
        hosts = [cast(dist.ProcessGroup, dist.new_group(list(row), FOREVER, backend)) for row in node.grid.rows]
        first_ranks = cast(dist.ProcessGroup, dist.new_group(list(node.grid.columns[0]), FOREVER, backend))
        groups = HostGroups(group, hosts[node.place], first_ranks)
    return GradientHook(node, groups, timer=None)


def _group_in(arguments: Mapping[str, Any]) -> dist.ProcessGroup:
    mesh = arguments.get("device_mesh")
    group = mesh.get_group(0) if mesh else arguments.get("process_group") or dist.group.WORLD
    assert isinstance(group, dist.ProcessGroup)
    return group


def _mark_buffers(model: nn.Module, arguments: Mapping[str, Any]) -> list[Tensor]:
    """Mark those that stay local. Returns those that get the values of rank 0 at the start."""
    at_start, in_steps = True, arguments.get("forward_sync_buffers")
    if in_steps is None:
        at_start = in_steps = arguments.get("broadcast_buffers") in (None, True)
    mark(model, dict.fromkeys(_buffers_of_observers(model), False))
    if not in_steps:
        mark(model, dict.fromkeys(dict(model.named_buffers(remove_duplicate=False)), False))
    return list(model.buffers()) if at_start else []


def _prepare_choice(training: AutoTraining, arguments: Mapping[str, Any], gradient_bytes: int) -> None:
    """Tell the chooser what the model and the arguments allow. On a fast link, PyTorch keeps its buckets."""
    model, chooser, link = arguments["module"], training.chooser, training.chooser.link
    assert link
    if _why_not_compressing(arguments):
        chooser.never_compress()
    else:
        grid = training.worker.node.grid
        training.hook = _hook_for(training, _group_in(arguments))
        chooser.bucket_bytes = USUAL_BUCKET
        if megabytes := arguments.get("bucket_cap_mb"):
            chooser.bucket_bytes = megabytes * 2**20
        elif not link.is_fast:
            weights = sum(map(Tensor.numel, trainable(model)))
            latency = 0 if sends_directly(_group_in(arguments), training.worker.weights.device) else link.latency
            training.bucket_bytes = bucket_bytes(weights, gradient_bytes, grid.workers, link.bandwidth, latency)
            chooser.bucket_bytes = training.bucket_bytes


def _free_folder(out: Path | str | None) -> Path | None:
    """Return ``out``, with a number if the script trains other models too."""
    if out is None:
        return None
    taken = {training.worker.out for training in DropInTraining.running}
    return free_path(Path(out).absolute(), lambda folder: folder not in taken)


def _end_replaced_trainings(model: nn.Module) -> None:
    """End those of this model, and those that the script has dropped. All end with their process group."""
    parameters = set(model.parameters())
    has_new_group = any(training.group is not dist.group.WORLD for training in DropInTraining.running)
    for training in DropInTraining.running.copy():
        if has_new_group or training.is_dropped or not parameters.isdisjoint(training.worker.weights.parameters):
            training.end()
    if has_new_group and ScriptJob.current:
        ScriptJob.current.close_if_idle()


@cache
def _watch_end() -> None:
    """A DDP script does not say when it ends."""
    watch_exit()  # first, so that it comes last
    atexit.register(_end_trainings)


@cache
def _watch_updates() -> None:
    """A DDP script does not name its optimizers. The hooks stay, because none can go during a step."""
    register_optimizer_step_post_hook(uncompiled(_after_optimizer))
    register_optimizer_step_pre_hook(uncompiled(_before_optimizer))


def _before_optimizer(optimizer: Optimizer, arguments: tuple[Any, ...], named: dict[str, Any]) -> Arguments:
    for training in DropInTraining.running.copy():
        arguments, named = training.before_optimizer(optimizer, arguments, named) or (arguments, named)
    return arguments, named


def _after_optimizer(optimizer: Optimizer, *_: object) -> None:
    for training in DropInTraining.running.copy():
        training.after_optimizer(optimizer)


def _end_trainings() -> None:
    for training in DropInTraining.running.copy():
        if training.worker.is_running and not training.worker.done:
            inform_on_host("did nothing for a DDP model, because no optimizer has trained it through that wrapper")
        training.end()
