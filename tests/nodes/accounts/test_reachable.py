"""Counting memory runs none of a strategy's code, takes little time, and charges no worker for another's tensors."""

import weakref
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands.nodes.accounts import reachable
from manyhands.nodes.accounts.reachable import ReferenceWalk
from manyhands.runs.memory import memory_at_peak

NUMBERS = 10_000
STATE: dict[Any, Any] = {}


def fail(*_: object, **__: object) -> Any:
    raise AssertionError("the walk has run the strategy's code")


class Proxy:
    __class__ = property(fail)
    __getattr__ = fail


class LazyList(list):
    __len__ = __iter__ = fail


class WatchedTensor(torch.Tensor):
    __torch_function__ = classmethod(fail)


def test_unusual_objects_are_only_looked_at() -> None:
    watched, hidden = torch.zeros(1).as_subclass(WatchedTensor), LazyList([torch.zeros(2)])
    objects = [Proxy(), weakref.proxy(nn.ReLU()), nn.LazyLinear(3), torch.zeros(2, 2).to_mkldnn(), watched, hidden]
    assert sum(size for _, size in ReferenceWalk().blocks(objects)) == 12


def kept(strategy: mh.Strategy, folder: Path, workers: int = 3, steps: int = 2) -> set[int]:
    """Train, and return the bytes that the workers keep."""
    inputs = torch.ones(workers * steps, 2)
    samples = inputs, torch.arange(len(inputs)) % 2
    task = mh.Task(model=partial(nn.Linear, 2, 2), train=samples, test=samples)
    specification = mh.Specification(strategy=strategy, workers=workers, batch_size=1, epochs=1, evaluate_early=False)
    ledger = mh.RunView.read(mh.train(specification, task=task, out=folder / "run", quiet=True)).ledger
    STATE.clear()
    return {memory_at_peak(node).get("kept", 0) for node in ledger["nodes"] if "memory_in_step" in node}


class Replacing(mh.Strategy):
    async def worker(self, node: Any) -> None:
        async for batch in node.batches():
            STATE[node.rank] = torch.zeros(NUMBERS)
            node.step(await node.mean_gradient(batch))


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "steps", "copies"), [(3, 12, 1), (34, 1, 0)])
def test_a_global_of_other_workers_does_not_count(workers: int, steps: int, copies: int, tmp_path: Path) -> None:
    assert kept(Replacing(), tmp_path, workers, steps) == {4 * NUMBERS * copies}


@pytest.mark.slow
def test_a_dataset_counts_for_all_and_is_not_looked_at_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    STATE["data"] = [(row, 0) for row in torch.zeros(2000, 5)]
    looks, references = Counter[int](), reachable._references
    monkeypatch.setattr(reachable, "_references", lambda value: looks.update([id(value)]) or references(value))
    first = STATE["data"][0]
    assert kept(Replacing(), tmp_path) == {2 * 4 * NUMBERS}
    assert looks[id(first)] == 2


class Evaluating(mh.Strategy):
    async def worker(self, node: Any) -> None:
        async for batch in node.batches():
            scope = {"node": node, "gradient": await node.mean_gradient(batch)}
            exec("node.step(gradient)", scope)
            assert "node" in scope


@pytest.mark.slow
def test_the_variables_of_a_module_stay(tmp_path: Path) -> None:
    assert kept(Evaluating(), tmp_path) == {0}
