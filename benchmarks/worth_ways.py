"""The ways in which `worth.py` distributes a plain loop. Other libraries get the settings of their own examples."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from unittest.mock import patch

import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

import manyhands
from exchange import with_torchft
from manyhands.scripts.drop_in.training import DropInTraining
from manyhands.strategies import parse_strategy

UNCHANGED = {"unchanged": "auto", **{f"eden:{bits}": f"all-reduce:compression=eden:{bits}" for bits in (1, 2, 4)}}
"""the ways that run the DDP script as `manyhands launch` does, and its --strategy"""
SCRIPT = "script with "
"""makes such a way of any strategy that follows it"""
POWERSGD_START = 2
"""the fewest steps without compression that PyTorch allows"""
_kept_groups: list[dist.ProcessGroup] = []
"""PowerSGD's callbacks hold their group. If one is the last to drop it, Gloo's thread joins itself and aborts"""


@dataclass
class Wrapped:
    """The model that the loop calls. The other fields are known after the training."""

    model: Module
    seconds: float = 0.0
    strategy: str = ""


@contextmanager
def timed(model: Module) -> Iterator[Wrapped]:
    if dist.is_initialized():
        dist.barrier()
    wrapped, start = Wrapped(model), time.perf_counter()
    yield wrapped
    wrapped.seconds = time.perf_counter() - start


def launcher_variables(is_alone: bool = False) -> AbstractContextManager[object]:
    """Accelerate wants the variables of torchrun, although it uses the process group that exists."""
    if is_alone:
        return patch.dict(os.environ)
    rank, world = str(dist.get_rank()), str(dist.get_world_size())
    own_host = {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
    return patch.dict(os.environ, own_host, RANK=rank, WORLD_SIZE=world, MASTER_ADDR="127.0.0.1")


@contextmanager
def launched(way: str) -> Iterator[None]:
    """Replace PyTorch's class in this block, if the way is one of `UNCHANGED`."""
    if way not in UNCHANGED:
        yield
        return
    ours, options = manyhands.DistributedDataParallel, (parse_strategy(UNCHANGED[way]), None)
    with patch("torch.nn.parallel.DistributedDataParallel", ours), patch.object(ours, "launch_options", options):
        yield


def end_launched() -> str:
    """End the run as the exit of the script would, and return its last strategy."""
    (training,) = DropInTraining.running
    training.end()
    training.worker.job.close_if_idle()
    return str(training.worker.node.strategy)


@contextmanager
def unchanged(strategy: str, model: Module, optimizer: Optimizer, steps: int) -> Iterator[Wrapped]:
    with launcher_variables(), timed(model) as wrapped:
        wrapped.model = manyhands.DistributedDataParallel(model, strategy=strategy)
        yield wrapped
        wrapped.strategy = end_launched()


def alone(model: Module, optimizer: Optimizer, steps: int) -> AbstractContextManager[Wrapped]:
    return timed(model)


@contextmanager
def ours(strategy: str, model: Module, optimizer: Optimizer, steps: int) -> Iterator[Wrapped]:
    with timed(model) as wrapped:
        run = manyhands.distribute(model, optimizer, strategy, steps=steps)
        wrapped.model = run.model
        yield wrapped
        run.finish()
        wrapped.strategy = str(run.strategy)


@contextmanager
def ddp(model: Module, optimizer: Optimizer, steps: int) -> Iterator[Wrapped]:
    with timed(model) as wrapped:
        wrapped.model = DistributedDataParallel(model)
        yield wrapped


@contextmanager
def bf16(model: Module, optimizer: Optimizer, steps: int) -> Iterator[Wrapped]:
    """DDP refuses the hook by its name unless it has NCCL, but Gloo can add such numbers too."""
    with ddp(model, optimizer, steps) as wrapped:
        wrapped.model.register_comm_hook(None, lambda group, bucket: bf16_compress_hook(group, bucket))
        yield wrapped


@contextmanager
def powersgd(model: Module, optimizer: Optimizer, steps: int, start: int = 10) -> Iterator[Wrapped]:
    with ddp(model, optimizer, steps) as wrapped:
        _kept_groups.append(dist.group.WORLD)
        state = PowerSGDState(None, matrix_approximation_rank=1, start_powerSGD_iter=start, min_compression_rate=0.5)
        wrapped.model.register_comm_hook(state, powerSGD_hook)
        yield wrapped


@contextmanager
def accelerate(model: Module, optimizer: Optimizer, steps: int) -> Iterator[Wrapped]:
    from accelerate import Accelerator
    from accelerate.local_sgd import LocalSGD

    with launcher_variables(), timed(model) as wrapped:
        accelerator = Accelerator(cpu=True)
        wrapped.model = accelerator.prepare(model)
        with LocalSGD(accelerator, wrapped.model, local_sgd_steps=8) as local_sgd:
            optimizer.register_step_post_hook(lambda *_: local_sgd.step())
            yield wrapped


@contextmanager
def torchft(model: Module, optimizer: Optimizer, steps: int) -> Iterator[Wrapped]:
    """The time excludes the start and the end of its servers."""
    with with_torchft(model, optimizer, period=20), timed(model) as wrapped:
        yield wrapped


WAYS = {way.__name__: way for way in (alone, ddp, bf16, powersgd, accelerate, torchft)}
WAYS |= {way: partial(unchanged, strategy) for way, strategy in UNCHANGED.items()}
WAYS["early-powersgd"] = partial(powersgd, start=POWERSGD_START)


def way_of(name: str) -> Callable[[Module, Optimizer, int], AbstractContextManager[Wrapped]]:
    """One of the `WAYS`, a `SCRIPT`, or else `manyhands.distribute` with this strategy."""
    if name.startswith(SCRIPT):
        return partial(unchanged, name.removeprefix(SCRIPT))
    return WAYS.get(name) or partial(ours, name)
