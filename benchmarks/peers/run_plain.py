"""Hand-written loops in PyTorch, with fused optimizers. They keep freed memory for the next step, as manyhands does."""

import argparse
import copy
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor

from manyhands.utils.machine.machine_memory import keep_freed_memory
from work import CORES, OUTER_LR, OUTER_MOMENTUM, WEIGHT_DECAY, WORKS, Work, repeat_for, take_turns


class Loop:
    """The model, the data and the threads of a training."""

    def __init__(self, work: Work, *, channels_last: bool, threads: str, compiled: bool) -> None:
        self.work, self.compiled = work, compiled
        self.layout = torch.channels_last if channels_last and work.model.has_images else torch.preserve_format
        self.model = work.model.build().to(memory_format=self.layout)
        self.inputs, self.targets = map(torch.from_numpy, work.data())
        torch.set_num_threads(CORES if threads == "torch" else 1)
        self.threads, self.map = 1, map
        if threads == "python":
            self.threads = CORES
            self.map = ThreadPoolExecutor(CORES, initializer=torch.set_num_threads, initargs=(1,)).map


class Worker:
    """A model with its optimizer."""

    def __init__(self, loop: Loop, model: torch.nn.Module) -> None:
        self.loop, self.model, work = loop, model, loop.work
        self.forward = torch.compile(model) if loop.compiled else model
        if work.model.has_texts:
            self.optimizer = torch.optim.AdamW(model.parameters(), work.lr, weight_decay=WEIGHT_DECAY, fused=True)
        else:
            self.optimizer = torch.optim.SGD(model.parameters(), work.lr, work.momentum, fused=True)

    def train(self, rank: int) -> None:
        """Take the steps of a round on the samples of this rank."""
        loop, work = self.loop, self.loop.work
        for rows in torch.randperm(work.samples)[: work.round_samples].split(work.batch):
            logits = self.forward(loop.inputs[rank, rows].to(memory_format=loop.layout))
            F.cross_entropy(logits.flatten(0, -2), loop.targets[rank, rows].flatten()).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()


def single(loop: Loop) -> Callable[[], None]:
    worker = Worker(loop, loop.model)
    worker.train(0)
    return partial(worker.train, 0)


def fedavg(loop: Loop) -> Callable[[], None]:
    work, shared = loop.work, list(loop.model.state_dict().values())
    workers = [Worker(loop, copy.deepcopy(loop.model)) for _ in range(loop.threads)]

    def sum_of_weights(worker: Worker, clients: Tensor) -> list[Tensor]:
        local, total = list(worker.model.state_dict().values()), [torch.zeros_like(tensor) for tensor in shared]
        for client in clients.tolist():
            torch._foreach_copy_(local, shared)
            worker.train(client)
            torch._foreach_add_(total, local)
        return total

    def one_round() -> None:
        clients = torch.randperm(work.workers)[: work.cohort]
        totals = list(loop.map(sum_of_weights, workers, clients.chunk(loop.threads)))
        for tensor, *parts in zip(shared, *totals, strict=True):
            tensor.copy_(sum(parts) / work.cohort)

    one_round()
    return one_round


def diloco(loop: Loop) -> Callable[[], None]:
    workers = [Worker(loop, copy.deepcopy(loop.model)) for _ in range(loop.work.workers)]
    outer = torch.optim.SGD(loop.model.parameters(), OUTER_LR, OUTER_MOMENTUM, nesterov=True, fused=True)

    def train(rank: int) -> None:
        workers[rank].model.load_state_dict(loop.model.state_dict())
        workers[rank].train(rank)

    def one_round() -> None:
        list(loop.map(train, range(len(workers))))
        copies = [worker.model.parameters() for worker in workers]
        with torch.no_grad():
            for shared, *local in zip(loop.model.parameters(), *copies, strict=True):
                shared.grad = shared - torch.stack(local).mean(0)
        outer.step()
        outer.zero_grad()

    train(0)
    return one_round


def main() -> None:
    """Each method takes its first steps before the turns begin, so that no turn has to compile."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("work", choices=WORKS)
    parser.add_argument("--channels-last", action="store_true", help="the layout of images")
    sharing = "torch: the cores share each operation; python: each core trains other workers; one: only one core"
    parser.add_argument("--threads", choices=("torch", "python", "one"), default="torch", help=sharing)
    parser.add_argument("--compiled", action="store_true", help="with torch.compile")
    options = vars(parser.parse_args())
    work = WORKS[options.pop("work")]
    keep_freed_memory()
    one_round = {"single": single, "fedavg": fedavg, "diloco": diloco}[work.method](Loop(work, **options))
    take_turns(partial(repeat_for, one_round))


if __name__ == "__main__":
    main()
