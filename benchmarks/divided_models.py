"""Compare ``zero`` and ``pipeline`` on 2 processes with torch's own: seconds per step of a small GPT.

usage: python benchmarks/divided_models.py [CASE …] [--steps 20] [--width 128] [--layers 4] [--batch-size 16]

The cases compare `zero` with `torch.distributed.fsdp.fully_shard`, and `pipeline` with `torch.distributed.pipelining`.
In the same two processes, manyhands takes a step, then torch takes the same step on the same batch, and so on, so that
other load on the machine affects both alike. In each step, the slower process counts. Both sides divide the model in
the same places and must have the same losses.
"""

import argparse
import json
from collections.abc import AsyncIterator, Callable
from copy import deepcopy
from functools import partial
from statistics import median, quantiles
from time import perf_counter
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B, ScheduleGPipe

from manyhands import lab
from manyhands.clusters.processes.driver import Driver
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.learner.parallel.splitting import modules_of
from manyhands.optim.optimizers import SGD
from manyhands.plugins.zoo.models.text import gpt
from manyhands.strategies import parse_strategy
from manyhands.tasks.next_token import next_character
from manyhands.tasks.sampler import Batch
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.runtime import Runtime
from manyhands.utils.machine.machine_memory import keep_freed_memory

PROCESSES, LR, CONTEXT, CHARACTERS, MICRO_BATCHES, WARM_UP = 2, 0.1, 64, 65, 8, 3


def mean_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    return next_character(outputs, targets).mean()


class FullySharded:
    """Steps with torch's fully sharded data parallel, which shares the same blocks."""

    def __init__(self, driver: Driver, *, frees: bool) -> None:
        self.model = deepcopy(driver.learner.module)
        mesh = init_device_mesh("cpu", (PROCESSES,))
        for block in (*self.model, self.model):
            fully_shard(block, mesh=mesh, reshard_after_forward=frees)
        self.optimizer = torch.optim.SGD(self.model.parameters(), LR)

    def step(self, inputs: Tensor, targets: Tensor) -> float:
        self.optimizer.zero_grad()
        loss = mean_loss(self.model(inputs), targets)
        loss.backward()
        self.optimizer.step()
        return loss.item() / PROCESSES


class Pipelined:
    """Steps with torch's pipelines, in the stages of our division."""

    def __init__(self, driver: Driver, schedule: Callable[..., Any]) -> None:
        parallel_plan, rank = driver.experiment.placement.parallel_plan, driver.node.rank
        assert parallel_plan
        model = nn.Sequential(*modules_of(parallel_plan.part(driver.learner.module, rank)))
        stage = PipelineStage(model, rank, PROCESSES, torch.device("cpu"))
        self.schedule = schedule(stage, MICRO_BATCHES, loss_fn=mean_loss)
        self.optimizer = torch.optim.SGD(model.parameters(), LR)
        self.first = rank == 0

    def step(self, inputs: Tensor, targets: Tensor) -> float:
        self.optimizer.zero_grad()
        losses: list[Tensor] = []
        if self.first:
            self.schedule.step(inputs)
        else:
            self.schedule.step(target=targets, losses=losses)
        self.optimizer.step()
        return sum(loss.item() for loss in losses) / MICRO_BATCHES


CASES: dict[str, Callable[[Driver], FullySharded | Pipelined]] = {
    "zero:stage=2": partial(FullySharded, frees=False),
    "zero:stage=3": partial(FullySharded, frees=True),
    "pipeline:schedule=gpipe": partial(Pipelined, schedule=ScheduleGPipe),
    "pipeline:schedule=1f1b": partial(Pipelined, schedule=Schedule1F1B),
}


def take_turns(
    place: ProcessRank, case: str, specification: Specification, task: Task, steps: int
) -> tuple[list[tuple[float, float]], list[tuple[float, float]]]:
    """The seconds and the losses of each step, ours and torch's. Runs in each process."""
    keep_freed_memory()
    driver = Driver(
        Runtime(lab.prepare(specification, task)), place.rank, dist.distributed_c10d._get_default_store(), None
    )
    node, account, torchs = driver.node, driver.timer, CASES[case](driver)
    seconds, losses = [], []

    async def batches() -> AsyncIterator[Batch]:
        """Those of the node. After each, torch takes its step."""
        for step in range(WARM_UP + steps):
            batch = node.next_batch(step)
            inputs, targets = driver.learner.loader.inputs(batch, node.place)
            dist.barrier()
            account.start()
            start = perf_counter()
            yield batch
            ours = perf_counter() - start
            account.arithmetic()
            dist.barrier()
            start = perf_counter()
            loss = torchs.step(inputs, targets)
            seconds.append((ours, perf_counter() - start))
            losses.append((node.account.loss_sum / len(batch) / len(node.workers), loss))
            node.account.loss_sum = 0.0

    node.batches = batches  # type: ignore[method-assign]
    driver.watch.start()
    try:
        driver.strategy.worker(node).send(None)
    except StopIteration:
        driver.wire.flush()
    return seconds[WARM_UP:], losses


def spread(values: list[float], digits: int) -> dict[str, float]:
    """The median and the quartiles."""
    first, _, third = quantiles(values, n=4)
    return {"median": round(median(values), digits), "quartiles": [round(first, digits), round(third, digits)]}


def compare(case: str, pool: ProcessPool, options: argparse.Namespace) -> None:
    """Print one JSON line."""
    samples = options.batch_size * PROCESSES
    text = torch.randint(CHARACTERS, (samples, CONTEXT + 1), generator=torch.Generator().manual_seed(0))
    data = text[:, :-1], text[:, 1:]
    model = partial(gpt, CONTEXT, CHARACTERS, layers=options.layers, width=options.width)
    specification = Specification(
        strategy=parse_strategy(case),
        cluster=pool.options,
        workers=PROCESSES,
        batch_size=options.batch_size,
        lr=LR,
        optimizer=SGD(),
        precision="fp32",
    )
    task = Task(model=model, train=data, test=data, loss=next_character, name="random/gpt")
    answers = pool.call(take_turns, case, specification, task, options.steps)
    pairs = [tuple(map(max, zip(*step, strict=True))) for step in zip(*(each[0] for each in answers), strict=True)]
    losses = [tuple(map(sum, zip(*step, strict=True))) for step in zip(*(each[1] for each in answers), strict=True)]
    result = {
        "benchmark": f"divided-models/{case}",
        "n": options.steps,
        "manyhands": spread([ours for ours, _ in pairs], 4),
        "torch": spread([torchs for _, torchs in pairs], 4),
        "ratio": spread([ours / torchs for ours, torchs in pairs], 3),
        "loss": {"first": losses[0], "last": losses[-1]},
    }
    print(json.dumps(result), flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", default=list(CASES), help=", ".join(CASES))
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--width", type=int, default=128)
    parser.add_argument("--batch-size", type=int, default=16, help="texts per worker")
    options = parser.parse_args()
    with ProcessPool(PROCESSES, Processes(threads=1)) as pool:
        for case in options.cases:
            compare(case, pool, options)
