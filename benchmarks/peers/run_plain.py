"""FedAvg and DiLoCo as hand-written PyTorch loops on one thread: python run_plain.py WORK"""

import copy
import sys
from collections.abc import Callable
from timeit import timeit

import torch
from torch import nn

from torch_models import load_tensors, make_model, train_client
from work import OUTER_LR, OUTER_MOMENTUM, WEIGHT_DECAY, WORKS, Work, take_turns


def fedavg(model: nn.Module, work: Work) -> Callable[[], None]:
    inputs, targets = load_tensors()
    local = copy.deepcopy(model)
    optimizer = torch.optim.SGD(local.parameters(), work.lr)

    def one_round() -> None:
        start = model.state_dict()
        total = {key: torch.zeros_like(value) for key, value in start.items()}
        for client in torch.randperm(work.clients)[: work.cohort].tolist():
            local.load_state_dict(start)
            train_client(local, optimizer, inputs[client], targets[client], work)
            for key, value in local.state_dict().items():
                total[key] += value
        model.load_state_dict({key: value / work.cohort for key, value in total.items()})

    return one_round


def diloco(model: nn.Module, work: Work) -> Callable[[], None]:
    inputs, targets = load_tensors()
    workers = [copy.deepcopy(model) for _ in range(work.clients)]
    inner = [torch.optim.AdamW(one.parameters(), work.lr, weight_decay=WEIGHT_DECAY, fused=True) for one in workers]
    outer = torch.optim.SGD(model.parameters(), OUTER_LR, OUTER_MOMENTUM, nesterov=True)

    def one_round() -> None:
        for rank, worker in enumerate(workers):
            worker.load_state_dict(model.state_dict())
            train_client(worker, inner[rank], inputs[rank], targets[rank], work)
        with torch.no_grad():
            for shared, *own in zip(model.parameters(), *(worker.parameters() for worker in workers), strict=True):
                shared.grad = shared - torch.stack(own).mean(0)
        outer.step()

    return one_round


def main(name: str) -> None:
    torch.set_num_threads(1)
    work = WORKS[name]
    one_round = {"fedavg": fedavg, "diloco": diloco}[work.method](make_model(name), work)
    take_turns(lambda rounds: timeit(one_round, number=rounds))


if __name__ == "__main__":
    main(sys.argv[1])
